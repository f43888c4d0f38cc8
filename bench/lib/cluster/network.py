"""Puts each member in its own network namespace, so that a benchmark can drop its peer traffic.

The script moves into a new namespace, which routes between those of the members and has no other link. Peer traffic is
forwarded there and client traffic is not, so a rule in the forward chain affects only the peers. The namespaces have no
names, so the kernel removes them with their last process, however the script exits.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from pathlib import Path

from lib.cluster.cluster import Cluster
from lib.cluster.dns import NameServer
from lib.cluster.processes import LIBC
from lib.common.command import Failed, check_output

CLIENT_PORT = 2379
PEER_PORT = 2380
# An address of the router, which all members can reach.
NAME_SERVER = "10.0.0.1"
CLONE_NEWNET = 0x40000000


def host(member: int) -> str:
    """The address of a member, by its position in the cluster."""
    return f"10.0.{member}.2"


def enter_new_namespace(stack: contextlib.ExitStack) -> str:
    """Moves this thread into a new network namespace, and returns a path to it that is valid until `stack` closes."""
    if LIBC.unshare(CLONE_NEWNET) != 0:
        raise Failed(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}; run as root")
    handle = stack.enter_context(open("/proc/thread-self/ns/net", "rb"))
    return f"/proc/{os.getpid()}/fd/{handle.fileno()}"


def isolate(cluster: Cluster) -> None:
    """Leaves this thread in the router's namespace for good."""
    namespaces = [enter_new_namespace(cluster.cleanup) for _ in cluster.members]
    enter_new_namespace(cluster.cleanup)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    check_output("ip", "link", "set", "lo", "up")
    for number, (member, namespace) in enumerate(zip(cluster.members, namespaces, strict=True)):
        member.host, member.port, member.peer_port = host(number), CLIENT_PORT, PEER_PORT
        member.wrapper = ["nsenter", f"--net={namespace}"]
        link, gateway = f"member{number}", f"10.0.{number}.1"
        outside = [
            f"link add {link} type veth peer name eth0 netns {namespace}",
            f"address add {gateway}/24 dev {link}",
            f"link set {link} up",
        ]
        inside = [
            "link set lo up",
            f"address add {member.host}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {gateway}",
        ]
        check_output("ip", "-batch", "-", stdin="\n".join(outside))
        check_output(*member.wrapper, "ip", "-batch", "-", stdin="\n".join(inside))
    check_output("nft", "add table ip faults; add chain ip faults peers { type filter hook forward priority 0; }")


def use_host_names(cluster: Cluster) -> NameServer:
    """Makes the members of an isolated cluster look up their peers, with a private /etc/resolv.conf."""
    resolver = cluster.directory / "resolv.conf"
    resolver.write_text(f"nameserver {NAME_SERVER}\n")
    script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
    hosts = {}
    for member in cluster.members:
        name = f"{member.name}.pontoon.test"
        hosts[name] = member.host
        member.peer_address = (name, PEER_PORT)
        member.wrapper += ["unshare", "--mount", "--propagation=private", "sh", "-c", script, str(resolver)]
    return NameServer(cluster.cleanup, NAME_SERVER, hosts)


def add_rules(*rules: str) -> None:
    check_output("nft", "; ".join(f"add rule ip faults peers {rule}" for rule in rules))


def remove_rules() -> None:
    check_output("nft", "flush chain ip faults peers")
