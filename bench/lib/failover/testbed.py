"""A cluster in network namespaces, whose name server and disks can fail too."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from lib.cluster import network
from lib.cluster.cluster import Cluster
from lib.cluster.dns import NameServer
from lib.cluster.member import Member
from lib.common.command import check_output


@dataclass(frozen=True)
class Setup:
    members: int = 3
    # Whether `delay_syncs` works.
    slow_disks: bool = False
    # Whether peer URLs contain host names instead of addresses.
    dns: bool = False


def prepare(cluster: Cluster, setup: Setup) -> NameServer | None:
    """Call this before the members start."""
    network.isolate(cluster)
    name_server = network.use_host_names(cluster) if setup.dns else None
    if setup.slow_disks:
        wrapper = cluster.directory / "delay_syncs"
        check_output("cc", "-O2", "-pthread", "-o", wrapper, Path(__file__).with_name("delay_syncs.c"))
        for member in cluster.members:
            member.wrapper += [str(wrapper), str(delay_file(member))]
    return name_server


def delay_file(member: Member) -> Path:
    return member.dir.with_suffix(".delay")


def delay_syncs(member: Member, seconds: float, path_pattern: str = "/") -> None:
    delay_file(member).write_text(f"{seconds * 1000:.0f} {path_pattern}")
