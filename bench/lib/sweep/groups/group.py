"""The base class of all groups."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from lib.client.api import RANGE, revision_of
from lib.sweep.digests import range_digest
from lib.client.grpc import Connection
from lib.cluster.member import Member
from lib.sweep.meter import Meter
from lib.client.protobuf import Message, blob
from lib.sweep.steady_puts import steady_puts
from lib.cluster.cluster import Cluster

IN_FLIGHT = 64

Digest = Callable[[Iterable[Message]], object]


@dataclass(frozen=True)
class Row:
    name: str
    # Returns a digest of the responses, which must be equal for all systems.
    action: Callable[[Meter], object]
    # Whether all later rows depend on this one.
    is_set_up: bool = False
    # Another earlier row that this one depends on.
    needs: Row | None = None


@dataclass(frozen=True)
class Settings:
    scale: float
    # Receives the responses. Connections share it, so only one can use it at a time.
    buffer: memoryview
    # Whether to request HashKV outside the timed rows.
    compares_hashes: bool = False


class Group:
    """Rows that run in order on one system."""

    needs_root = False
    # The member that the client uses.
    member: Member

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self.cluster = cluster
        self.settings = settings
        # Those of the cluster's members that last longer than one row.
        self.members: list[Member] = []

    def rows(self) -> list[Row]:
        raise NotImplementedError

    def recover(self) -> None:
        """Restarts the members after a failed row, which may have left them stopped or busy."""
        self.cluster.stop()
        for member in self.members:
            member.start()
        for member in self.members:
            member.retry(RANGE, blob(1, b"none"))
        self.use_leader()

    def use_leader(self) -> None:
        self.cluster.processes.settle()
        self.member = next(member for member in self.members if member.is_leader())

    def scaled(self, count: int) -> int:
        return max(1, int(count * self.settings.scale))

    def connect(self) -> Connection:
        return self.member.connect(self.settings.buffer)

    def revision(self) -> int:
        return revision_of(self.member.retry(RANGE, blob(1, b"none")))

    def read(
        self,
        meter: Meter,
        requests: Sequence[bytes],
        in_flight: int = 1,
        has_puts: bool = False,
        digest: Digest = range_digest,
    ) -> object:
        puts = steady_puts(self.member, meter, 100) if has_puts else contextlib.nullcontext()
        with self.connect() as connection, puts, meter.timed():
            responses = connection.calls(RANGE, requests, in_flight)
        return digest(responses)

    def write(self, meter: Meter, path: str, requests: Iterable[bytes], in_flight: int = 1) -> object:
        """Returns the number of revisions that the requests created."""
        with self.connect() as connection:
            before = revision_of(connection.call(RANGE, blob(1, b"none")))
            with meter.timed(settle=True):
                connection.calls(path, requests, in_flight)
        return self.revision() - before
