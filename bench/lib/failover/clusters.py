"""The clusters that `failover.py` breaks: processes in network namespaces, or the containers of
docker-compose.yml.

The script moves into a new network namespace, which routes between one namespace per member and has no other
link. Peer traffic is forwarded there and client traffic is not, so a rule in the forward chain affects only
the peers, and drops packets as a network would, unnoticed by the sender. The namespaces have no names: the
kernel removes them with their last process, however the script exits.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from lib.common.clusters import QUOTA, ROOT, Cluster, Failed, free_ports
from lib.failover.dns import NameServer
from lib.failover.load import Address

CLIENT_PORT = 2379
PEER_PORT = 2380
# An address of the router, which all members reach.
NAME_SERVER = "10.0.0.1"
CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Store:
    name: str
    version: str
    command: list[str]


@dataclass(frozen=True)
class Setup:
    members: int = 3
    flags: tuple[str, ...] = ()
    # Whether `delay_syncs` works.
    slow_disks: bool = False
    # Whether peer URLs contain host names instead of addresses.
    dns: bool = False


def run(*command: str, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failed(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


def enter_new_namespace(stack: contextlib.ExitStack) -> str:
    """Moves this thread into a new network namespace, and returns a path to it that is valid until `stack`
    closes."""
    if LIBC.unshare(CLONE_NEWNET) != 0:
        raise Failed(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}; run as root")
    handle = stack.enter_context(open("/proc/thread-self/ns/net", "rb"))
    return f"/proc/{os.getpid()}/fd/{handle.fileno()}"


def host(member: int) -> str:
    return f"10.0.{member}.2"


def host_name(member: int) -> str:
    return f"m{member}.pontoon.test"


def with_resolver(file: Path) -> list[str]:
    """A command prefix that replaces /etc/resolv.conf with `file`, in a private mount namespace."""
    script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
    return ["unshare", "--mount", "--propagation=private", "sh", "-c", script, str(file)]


def create_network(stack: contextlib.ExitStack, members: int) -> list[str]:
    """Returns the members' namespaces, and leaves this thread in that of the router."""
    namespaces = [enter_new_namespace(stack) for _ in range(members)]
    enter_new_namespace(stack)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    for member, namespace in enumerate(namespaces):
        link, gateway = f"member{member}", f"10.0.{member}.1"
        outside = [f"link add {link} type veth peer name eth0 netns {namespace}"]
        outside += [f"address add {gateway}/24 dev {link}", f"link set {link} up"]
        inside = ["link set lo up", f"address add {host(member)}/24 dev eth0", "link set eth0 up"]
        inside += [f"route add default via {gateway}"]
        run("ip", "-batch", "-", stdin="\n".join(outside))
        run("nsenter", f"--net={namespace}", "ip", "-batch", "-", stdin="\n".join(inside))
    run("nft", "add table ip faults; add chain ip faults peers { type filter hook forward priority 0; }")
    return namespaces


def add_rules(*rules: str) -> None:
    run("nft", "; ".join(f"add rule ip faults peers {rule}" for rule in rules))


def remove_rules() -> None:
    run("nft", "flush chain ip faults peers")


class NamespaceCluster:
    """Members with default settings, except for the quota and the flags of `setup`. Closing `stack` kills
    them and deletes their data."""

    def __init__(
        self, stack: contextlib.ExitStack, store: Store, setup: Setup, logs: Path, directory: Path
    ) -> None:
        members = setup.members
        # Closes after the members have exited.
        self.cleanup = stack.enter_context(contextlib.ExitStack())
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        self.addresses: list[Address] = [(host(member), CLIENT_PORT) for member in range(members)]
        self.endpoints = ",".join(f"http://{address}:{port}" for address, port in self.addresses)
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.commands: list[list[str]] = []
        self.logs = logs
        logs.mkdir(parents=True, exist_ok=True)
        wrapper = directory / "delay_syncs"
        if setup.slow_disks and not wrapper.exists():
            run("cc", "-O2", "-pthread", "-o", str(wrapper), str(ROOT / "bench/lib/failover/delay_syncs.c"))
        namespaces = create_network(stack, members)
        resolver = self.directory / "resolv.conf"
        if setup.dns:
            resolver.write_text(f"nameserver {NAME_SERVER}\n")
            hosts = {host_name(member): host(member) for member in range(members)}
            self.name_server = NameServer(stack, NAME_SERVER, hosts)
        peer_host = host_name if setup.dns else host
        peer_urls = [f"http://{peer_host(member)}:{PEER_PORT}" for member in range(members)]
        everyone = ",".join(f"m{member}={url}" for member, url in enumerate(peer_urls))
        for member, namespace in enumerate(namespaces):
            client, peer = (f"http://{host(member)}:{port}" for port in (CLIENT_PORT, PEER_PORT))
            self.commands.append(
                [
                    *["nsenter", f"--net={namespace}"],
                    *(with_resolver(resolver) if setup.dns else []),
                    *([str(wrapper), str(self.delay_file(member))] if setup.slow_disks else []),
                    *store.command,
                    *setup.flags,
                    f"--name=m{member}",
                    f"--data-dir={self.directory / f'm{member}'}",
                    f"--listen-client-urls={client}",
                    f"--advertise-client-urls={client}",
                    f"--listen-peer-urls={peer}",
                    f"--initial-advertise-peer-urls={peer_urls[member]}",
                    f"--initial-cluster={everyone}",
                    f"--quota-backend-bytes={QUOTA}",
                ]
            )
        for member in range(members):
            stack.callback(self.kill, member)
            self.start(member)

    def start(self, member: int) -> None:
        """Call this on the main thread only: a member is killed when the thread that started it exits."""
        self.processes[member] = Cluster.started(self.commands[member], self.logs / f"m{member}.log")

    def kill(self, member: int) -> None:
        if process := self.processes.get(member):
            process.kill()
            process.wait()

    def delay_file(self, member: int) -> Path:
        return self.directory / f"m{member}.delay"

    def delay_syncs(self, member: int, seconds: float, path_pattern: str = "/") -> None:
        self.delay_file(member).write_text(f"{seconds * 1000:.0f} {path_pattern}")


@contextlib.contextmanager
def image_of(binary: str, name: str) -> Iterator[str]:
    """An image with only the binary and its shared libraries, which needs neither a registry nor a build."""
    libraries = subprocess.run(["ldd", binary], capture_output=True, text=True, check=False).stdout
    with tempfile.TemporaryDirectory() as temporary:
        root, archive = Path(temporary) / "root", f"{temporary}/root.tar"
        files = {library: library for library in re.findall(r"(/\S+) \(0x", libraries)} | {"/pontoon": binary}
        for target, source in files.items():
            copy = root / target.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
        run("tar", "-C", str(root), "-cf", archive, ".")
        run("docker", "import", "--change", 'ENTRYPOINT ["/pontoon", "serve"]', archive, name)
    try:
        yield name
    finally:
        subprocess.run(["docker", "rmi", "-f", name], capture_output=True, check=False)


class ComposeCluster:
    """The members of docker-compose.yml, published on free loopback ports. Closing `stack` removes
    everything."""

    def __init__(self, stack: contextlib.ExitStack, binary: str, logs: Path, directory: Path) -> None:
        project = f"pontoon-failover-{os.getpid()}"
        image = stack.enter_context(image_of(binary, project))
        self.addresses: list[Address] = [("127.0.0.1", port) for port in free_ports(3)]
        published = iter(f'"{address}:{port}:{CLIENT_PORT}"' for address, port in self.addresses)
        original = (ROOT / "docker-compose.yml").read_text()
        text, replaced = re.subn(rf'"\S+:{CLIENT_PORT}"', lambda _: next(published), original, count=3)
        if replaced != 3:
            raise Failed(f"docker-compose.yml publishes {replaced} client ports instead of 3")
        file = directory / "docker-compose.yml"
        file.write_text(text)
        # Docker would otherwise forward look-ups of the killed member's name to the machine's name server.
        local_dns = directory / "local-dns.json"
        local_dns.write_text(
            json.dumps({"services": {f"node{number}": {"dns": "127.0.0.1"} for number in (1, 2, 3)}})
        )
        has_plugin = (
            subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode == 0
        )
        self.compose = [
            "env",
            f"PONTOON_IMAGE={image}",
            *(["docker", "compose"] if has_plugin else ["docker-compose"]),
        ]
        self.compose += ["-p", project, "-f", str(file), "-f", str(local_dns)]
        stack.callback(run, *self.compose, "down", "--volumes", "--timeout", "0")
        logs.mkdir(parents=True, exist_ok=True)
        stack.callback(lambda: (logs / "members.log").write_text(run(*self.compose, "logs", "--no-color")))
        run(*self.compose, "up", "--detach", "--no-build")
        self.containers = {}
        for container in run(*self.compose, "ps", "--quiet").split():
            self.containers[run("docker", "inspect", "-f", "{{.Config.Hostname}}", container).strip()] = (
                container
            )

    def start(self, member: int) -> None:
        run("docker", "start", self.containers[f"node{member + 1}"])

    def kill(self, member: int) -> None:
        run(*self.compose, "kill", f"node{member + 1}")
