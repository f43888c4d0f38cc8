"""Starts a cluster of Pontoon or etcd. Every benchmark uses this launcher.

A new member has free loopback ports, default settings except for its quota, and a directory below target/. A benchmark
changes what it needs before it starts the members:

    with Cluster(build, size=3) as cluster:
        cluster.enable_tls()
        for member in cluster.members:
            member.wrapper = memory_limit(cluster.cleanup, 512)
        cluster.start()

`limits.py` provides cgroups and small volumes, and `network.py` provides network namespaces. Leaving the block kills the
members and removes their data. If it ends with an error, the logs stay in target/.
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from lib.cluster.builds import Build
from lib.cluster.member import Member
from lib.cluster.processes import Processes
from lib.cluster.tls import Certificates
from lib.common.command import ROOT, Failed, check_output, say

# No run may fill the store between two compactions.
QUOTA = 16 << 30


def disk_directory() -> Path:
    """Returns target/, because the temporary directory may be in memory, where an fsync costs nothing."""
    target = ROOT / "target"
    target.mkdir(exist_ok=True)
    if check_output("stat", "-f", "-c", "%T", target).strip() in ("tmpfs", "ramfs"):
        raise Failed(f"{target} is in memory, but the members must write to a real disk")
    return target


class Cluster:
    directory: Path

    def __init__(
        self, build: Build, size: int = 0, flags: Sequence[str] = (), quota: int = QUOTA, parent: Path | None = None
    ) -> None:
        self.build = build
        self.initial_size = size
        self.flags = [f"--quota-backend-bytes={quota}", *flags]
        self.parent = parent
        self.scheme = "http"
        self.certificates: Certificates | None = None
        self.members: list[Member] = []
        self.numbers = itertools.count(1)
        self.processes = Processes()
        # Closes after the members have exited, and before their directory is removed.
        self.cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self.directory = Path(tempfile.mkdtemp(prefix="bench-", dir=self.parent or disk_directory())).resolve()
        self.cleanup.callback(shutil.rmtree, self.directory, ignore_errors=True)
        for _ in range(self.initial_size):
            self.add_member()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        with self.cleanup:
            self.stop()
            if isinstance(error, Exception):
                self.keep_logs(Path(tempfile.mkdtemp(prefix="failed-bench-", dir=disk_directory())))

    @property
    def endpoints(self) -> str:
        return ",".join(member.url for member in self.members)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        return [(member.host, member.port) for member in self.members]

    def add_member(self) -> Member:
        """Neither starts the member nor changes the membership of a running cluster."""
        member = Member(self, f"m{next(self.numbers)}")
        self.members.append(member)
        return member

    def enable_tls(self) -> None:
        """Requires mutual TLS from clients and peers."""
        self.certificates = Certificates(self.directory)
        self.flags += self.certificates.server_flags
        self.scheme = "https"

    def start(self) -> None:
        for member in self.members:
            member.start()

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        """Stops all members and tools at once."""
        self.processes.stop(self.processes.running, how)

    def crash_reports(self) -> list[str]:
        return [report for member in self.members if (report := member.crash_report())]

    def run_tool(self, program: str, *arguments: str) -> bytes:
        """Runs the build's `etcdctl` or `etcdutl`, whose CPU time and memory count as the cluster's."""
        log = self.directory / "tool.log"
        log.unlink(missing_ok=True)
        process = self.processes.spawn([*self.build.tool(program), *arguments], log, is_short=True)
        if self.processes.reap(process) != 0:
            raise Failed(f"{program} failed: {log.read_text()}")
        return log.read_bytes()

    def keep_logs(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for log in self.directory.glob("*.log"):
            shutil.copy(log, directory)
        say(f"the logs of {self.build.name} are in {directory}")
