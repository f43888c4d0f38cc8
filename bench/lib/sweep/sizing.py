"""Fills a member in a cgroup until it raises NOSPACE, and then takes the full store through every long operation.

    sudo bench/sweep sizing small 512
    sudo bench/sweep sizing kubernetes 4096

Keys are written in random order. A small key has 24 bytes and a value of 64. A key like Kubernetes's has 57 bytes and a
value of 256. Exits with 1 if a member dies or loses a key.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import threading
import time
from collections.abc import Iterator

from lib.cluster import builds
from lib.cluster.cluster import Cluster
from lib.common.command import Failed, count
from lib.cluster.limits import memory_limit
from lib.common.procfs import MIB, on_disk
from lib.client.api import (
    COMPACT,
    COUNT_ONLY,
    DELETE,
    MAINTENANCE,
    MEMBER,
    PUT,
    RANGE,
    SERIALIZABLE,
    TXN,
    put,
    revision_of,
    under,
)
from lib.client.grpc import CallFailed
from lib.cluster.member import Member
from lib.client.protobuf import blob, decode, fields, num

GROUPS = 200
PUTS_PER_TXN = 128
# An option of a CompactionRequest.
PHYSICAL = num(2, 1)
# The prefix of a group, the rest of a key, and the size of a value.
SHAPES = {
    "small": (b"/key/%03d/", b"%010x%05x", 64),
    "kubernetes": (b"/registry/pods/team-%03d/", b"checkout-service-%010x-%05x", 256),
}


class Benchmark:
    def __init__(self, cluster: Cluster, mib: int, shape: str) -> None:
        self.cluster = cluster
        self.wrapper = memory_limit(cluster.cleanup, mib)
        self.prefix, self.name, self.value_bytes = SHAPES[shape]
        self.member = cluster.add_member()
        self.keys = 0

    def start(self, member: Member, *flags: str) -> None:
        member.wrapper = self.wrapper
        member.start(*flags)

    def count(self, member: Member, revision: int = 0) -> int:
        return int(decode(member.retry(RANGE, under(b"/") + COUNT_ONLY + SERIALIZABLE, revision)).get(4, 0))

    def check_keys(self, member: Member, revision: int) -> None:
        if (found := self.count(member, revision)) != self.keys:
            raise Failed(f"{member.name} has {found} of {self.keys} keys")

    def status(self) -> dict[int, int]:
        return decode(self.member.retry(MAINTENANCE + "Status"))

    def revision(self) -> int:
        return revision_of(self.member.retry(MAINTENANCE + "Status"))

    @contextlib.contextmanager
    def phase(self, name: str, member: Member | None = None) -> Iterator[None]:
        """Prints the time of its body, the peak RSS of any member, and the peak disk space of this one."""
        directory, disk, done = (member or self.member).dir, 0, threading.Event()

        def sample() -> None:
            nonlocal disk
            while not done.wait(0.2):
                disk = max(disk, on_disk(directory))

        sampler = threading.Thread(target=sample, daemon=True)
        self.cluster.processes.reset_rss()
        started = time.monotonic()
        sampler.start()
        yield
        seconds = time.monotonic() - started
        done.set()
        sampler.join()
        print(f"| {name} | {seconds:.1f} | {self.cluster.processes.sample_rss() // MIB} | {disk // MIB} |", flush=True)

    def transactions(self) -> Iterator[bytes]:
        rng, key = random.Random(1), self.prefix + self.name
        # All puts have the same length, so they differ only in the key.
        sample = key % (0, 0, 0)
        before, after = blob(2, blob(2, put(sample, b"v" * self.value_bytes))).split(sample)
        while True:
            numbers = (rng.getrandbits(80) for _ in range(PUTS_PER_TXN))
            keys = (key % ((number >> 60) % GROUPS, number >> 20 & 0xFFFFFFFFFF, number & 0xFFFFF) for number in numbers)
            yield before + (after + before).join(keys) + after

    def fill(self) -> None:
        self.start(self.member)
        self.revision()
        requests = self.transactions()
        with self.phase("fill"):
            # The field lists the alarms.
            while 8 not in self.status():
                with contextlib.suppress(CallFailed), self.member.connect() as connection:
                    connection.calls(TXN, requests, in_flight=16)
        self.keys = self.count(self.member)

    def restart(self) -> None:
        revision = self.revision()
        self.member.stop()
        self.member.evict()
        with self.phase("restart"):
            self.start(self.member)
            self.check_keys(self.member, revision)
        self.member.lose_power()
        with self.phase("rebuild"):
            self.start(self.member)
            self.check_keys(self.member, revision)

    def add_member(self) -> None:
        member = self.cluster.add_member()
        with self.phase("new member", member), self.member.connect() as connection:
            added = connection.call(MEMBER + "Add", blob(1, member.peer_url.encode()) + num(2, 1))
            self.start(member, "--initial-cluster-state=existing")
            self.check_keys(member, self.revision())
        with self.member.connect() as connection:
            connection.call(MEMBER + "Remove", num(1, dict(fields(decode(added)[2]))[1]))
        member.remove()

    def back_up(self) -> None:
        backup = self.cluster.directory / "backup.db"
        with self.phase("backup"):
            self.cluster.run_tool("etcdctl", "snapshot", "save", str(backup), f"--endpoints={self.member.url}")
        backup.unlink()

    def compact(self) -> None:
        """Deletes a fifth of the keys, and waits until the member accepts writes again."""
        with self.phase("delete and compaction"), self.member.connect() as connection:
            for group in range(GROUPS // 5):
                self.keys -= decode(connection.call(DELETE, under(self.prefix % group)))[2]
            connection.call(COMPACT, num(1, self.revision()) + PHYSICAL)
            self.member.retry(PUT, put(b"writable", b"again"))
        self.check_keys(self.member, self.revision())
        with self.phase("defragmentation"), self.member.connect() as connection:
            connection.call(MAINTENANCE + "Defragment")

    def run(self) -> None:
        print("| operation | seconds | peak RSS, MiB | peak disk, MiB |\n|---|---|---|---|", flush=True)
        self.fill()
        summary = f"\n{self.keys:,} keys, dbSize {self.status()[3] // MIB} MiB"
        try:
            self.restart()
            self.add_member()
            self.back_up()
            self.compact()
        finally:
            print(summary)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("shape", choices=SHAPES)
    parser.add_argument("mib", type=count, help="the memory of each member's cgroup")
    builds.add_pontoon_arguments(parser)


def run(options: argparse.Namespace) -> int:
    with Cluster(builds.pontoon(options), quota=-1) as cluster:
        try:
            Benchmark(cluster, options.mib, options.shape).run()
        except (CallFailed, OSError) as error:
            raise Failed("; ".join(cluster.crash_reports()) or str(error)) from error
    return 0
