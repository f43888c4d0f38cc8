"""One member of a cluster. Changes to its attributes take effect at its next start."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import socket
import time
from typing import TYPE_CHECKING

from lib.client.api import MAINTENANCE, revision_of
from lib.client.grpc import HOST, CallFailed, Connection
from lib.client.protobuf import Message, decode, fields
from lib.cluster.processes import Process

if TYPE_CHECKING:
    from lib.cluster.cluster import Cluster

# These are below the ephemeral ports, so that no client takes the port of a member that is down.
PORTS = range(10_000, 32_000)
# The ports of members that have not started yet look free.
assigned_ports: set[int] = set()


def free_port() -> int:
    while True:
        port = random.choice(PORTS)
        if port not in assigned_ports:
            assigned_ports.add(port)
            with contextlib.suppress(OSError), socket.create_server((HOST, port)):
                return port


class Member:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.host = HOST
        self.port = free_port()
        self.peer_port = free_port()
        # Where the other members connect, if they use a proxy or a host name.
        self.peer_address: tuple[str, int] | None = None
        # The members in --initial-cluster.
        self.peers = cluster.members
        self.dir = cluster.directory / name
        self.log = cluster.directory / f"{name}.log"
        # A command that executes its arguments in a cgroup or a namespace, for example.
        self.wrapper: list[str] = []
        self.flags: list[str] = []
        self.process: Process | None = None

    @property
    def url(self) -> str:
        return f"{self.cluster.scheme}://{self.host}:{self.port}"

    @property
    def peer_url(self) -> str:
        host, port = self.peer_address or (self.host, self.peer_port)
        return f"{self.cluster.scheme}://{host}:{port}"

    @property
    def pid(self) -> int:
        assert self.process, f"{self.name} has not been started"
        return self.process.pid

    def identity(self) -> list[str]:
        """The flags that a restore needs as well."""
        return [
            f"--name={self.name}",
            f"--data-dir={self.dir}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{peer.name}={peer.peer_url}" for peer in self.peers),
        ]

    def start(self, *flags: str) -> None:
        """Call this on the main thread, because a member is killed when the thread that started it exits."""
        command = [
            *self.wrapper,
            *self.cluster.build.server(),
            *self.identity(),
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-peer-urls={self.cluster.scheme}://{self.host}:{self.peer_port}",
            *self.cluster.flags,
            *self.flags,
            *flags,
        ]
        self.process = self.cluster.processes.spawn(command, self.log)

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        if self.process:
            self.cluster.processes.stop([self.process], how)

    def pause(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def wipe(self) -> None:
        self.stop()
        shutil.rmtree(self.dir, ignore_errors=True)

    def remove(self) -> None:
        self.wipe()
        self.cluster.members.remove(self)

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
        if not self.cluster.build.is_etcd:
            (self.dir / "member/pontoon/running").write_text("another boot")
        self.evict()

    def crash_report(self) -> str | None:
        """Describes the exit of a member that should be running."""
        if self.process is None or self.process.returncode is not None:
            return None
        status = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if status is None:
            return None
        cause = "status" if status.si_code == os.CLD_EXITED else "signal"
        log = self.log.read_text(errors="replace").strip().splitlines()[-2:]
        return f"{self.name} exited with {cause} {status.si_status}; its log ends with: {' '.join(log)}"

    def connect(self, buffer: memoryview | None = None) -> Connection:
        """Opens a gRPC connection to a member on loopback."""
        certificates = self.cluster.certificates
        return Connection(self.port, certificates.context if certificates else None, buffer)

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
