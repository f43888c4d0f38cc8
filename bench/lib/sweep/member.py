"""A member on loopback, with default settings except for its quota."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass

from lib.common.clusters import free_ports
from lib.sweep.api import MAINTENANCE, revision_of
from lib.sweep.grpc import HOST, CallFailed, Connection
from lib.sweep.protobuf import Message, decode, fields
from lib.sweep.system import ETCD, Process, System

QUOTA = 8 << 30
# The ports of members that have not started yet look free.
assigned_ports: set[int] = set()


def new_port() -> int:
    while (port := int(free_ports(1)[0])) in assigned_ports:
        pass
    assigned_ports.add(port)
    return port


@dataclass
class Tls:
    server_flags: list[str]
    client: ssl.SSLContext


class Member:
    def __init__(self, system: System, tls: Tls | None = None) -> None:
        self.system = system
        self.tls = tls
        self.port = new_port()
        self.name = f"m{self.port}"
        scheme = "https" if tls else "http"
        self.url = f"{scheme}://{HOST}:{self.port}"
        self.peer_url = f"{scheme}://{HOST}:{new_port()}"
        self.dir = system.root / self.name
        self.log = self.dir.with_suffix(".log")
        self.peers = [self]
        self.process: Process | None = None

    def identity(self) -> list[str]:
        return [
            f"--name={self.name}",
            f"--data-dir={self.dir}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{peer.name}={peer.peer_url}" for peer in self.peers),
        ]

    def start(self, *extra: str, wrapper: Sequence[str] = ()) -> None:
        flags = [
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-peer-urls={self.peer_url}",
            f"--quota-backend-bytes={QUOTA}",
            *(self.tls.server_flags if self.tls else []),
        ]
        command = [*wrapper, *self.system.command("etcd"), *self.identity(), *flags, *extra]
        self.process = self.system.spawn(command, self.log, is_server=True)

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        if self.process:
            self.system.stop([self.process], how)
            self.process = None

    def remove(self) -> None:
        self.stop()
        shutil.rmtree(self.dir)

    def crash_report(self) -> str | None:
        """Describes the exit of a member that should be running."""
        if self.process is None or self.process.returncode is not None:
            return None
        status = os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if status is None:
            return None
        cause = "status" if status.si_code == os.CLD_EXITED else "signal"
        log = self.log.read_text(errors="replace").strip().splitlines()[-2:]
        return f"{self.name} exited with {cause} {status.si_status}; its log ends with: {' '.join(log)}"

    def connect(self, buffer: memoryview | None = None) -> Connection:
        return Connection(self.port, self.tls.client if self.tls else None, buffer)

    def retry(self, path: str, request: bytes = b"", revision: int = 0) -> Message:
        """Repeats a call until it succeeds, with at least this revision."""
        while not self.crash_report():
            with contextlib.suppress(OSError, CallFailed), self.connect() as connection:
                response = connection.call(path, request)
                if revision_of(response) >= revision:
                    return response
            time.sleep(0.005)
        raise CallFailed(self.crash_report())

    def is_leader(self) -> bool:
        status = decode(self.retry(MAINTENANCE + "Status"))
        return bool(dict(fields(status[1]))[2] == status.get(4))

    def evict(self) -> None:
        """Evicts this member's files from the page cache. Pages that a process has mapped stay."""
        for place, _, names in os.walk(self.dir):
            for name in names:
                with contextlib.suppress(FileNotFoundError), open(os.path.join(place, name), "rb") as file:
                    # Dirty pages would stay too.
                    os.fsync(file.fileno())
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def lose_power(self) -> None:
        """Kills the member, evicts its files, and makes Pontoon recover as it does after a reboot."""
        self.stop()
        if self.system.name != ETCD:
            (self.dir / "member/pontoon/running").write_text("another boot")
        self.evict()
