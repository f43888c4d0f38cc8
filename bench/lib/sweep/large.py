"""Measures recovery times, memory and garbage collection of a large store under 2,000 writes per second.

    bench/sweep large small             50 million keys with 64-byte values
    bench/sweep large values            16 GiB of 4 KiB values
    bench/sweep large small --scale 0.1

It fills a cluster, overwrites enough keys at random to make a garbage collection due, and compacts every five minutes.
Clients use all members but the last, which is restarted, rebuilt and replaced. Exits with 1 if a target is missed.

--members 2 needs half the disk space. The last member is then a learner, which leaves before the backups.
"""

from __future__ import annotations

import argparse
import base64
import os
import random
import shutil
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lib.client.cli import Client
from lib.cluster import builds
from lib.cluster.cluster import Cluster, disk_directory
from lib.cluster.member import Member, free_port
from lib.cluster.processes import Processes
from lib.common import markdown, procfs
from lib.common.command import Failed, positive
from lib.common.procfs import MIB

GIB = 1 << 30
# The number of keys, and the size of a value.
DATA_SETS = {"small": (50_000_000, 64), "values": (4 << 20, 4096)}
# As in `pontoon bench`.
KEY_FORMAT = b"/bench/%025d"
KEY_BYTES = 32
PUTS_PER_TXN = 128
# A version's metadata on disk.
OVERHEAD_BYTES = 45
# A collection starts when a quarter of all versions is dead.
OVERWRITTEN_SHARE = 0.34
WRITES_PER_S = 2000
LOAD = [f"--rate={WRITES_PER_S}", "--clients=2000", "--threads=1"]
COMPACTION_INTERVAL_S = 300
# Long enough for the caches to fill, and for the allocator to return the memory of a burst of writes.
SETTLE_S = 20
TIMEOUT_S = 3600
MAX_PUT_MS = 1000
MAX_MEMORY_RATIO = 1.5
MAX_AMPLIFICATION = 5
COLUMNS = [
    "phase",
    "seconds",
    "peak MiB",
    "last member's peak MiB",
    "slowest put, ms",
    "failed",
    "elections",
    "puts/s",
    "leader's disk, GiB",
]


@dataclass
class Load:
    """The results of the background writes during one phase."""

    puts: int = 0
    failed: int = 0
    slowest_ms: float = 0


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"timed out waiting for {what}")
        time.sleep(0.2)


def read_rate(member: Member) -> float:
    """The disk's sequential read rate, in bytes per second."""
    member.evict()
    started = time.monotonic()
    size = sum(len(file.read_bytes()) for file in sorted(member.dir.glob("**/values/*.values"))[:16])
    return size / (time.monotonic() - started)


def persisted_bytes(pid: int) -> int:
    """The bytes written by the thread that persists the state and collects its garbage."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text() == "save\n":
                return int(dict(line.split(": ") for line in (task / "io").read_text().splitlines())["wchar"])
    raise Failed("the member has no persist thread")


class Benchmark:
    def __init__(self, cluster: Cluster, keys: int, value_bytes: int) -> None:
        self.cluster = cluster
        self.directory = cluster.directory
        self.keys = keys
        self.value_bytes = value_bytes
        self.first, self.last = cluster.members[0], cluster.members[-1]
        self.client = Client(cluster.build.binary, cluster, ("--command-timeout=60s",))
        self.others = self.client.of(*cluster.members[:-1])
        self.metrics_url = f"http://127.0.0.1:{free_port()}"
        self.last.flags.append(f"--listen-metrics-urls={self.metrics_url}")
        self.longest_probe_failure_s = 0.0
        self.compacted_at = time.monotonic()
        self.compacted_revision = 0
        self.steady_memory = 0
        self.findings: list[str] = []
        self.misses: list[str] = []

    def status(self, member: Member) -> Any:
        return self.client.of(member).json("endpoint", "status")[0]["Status"]

    def metric(self, name: str) -> int:
        with urllib.request.urlopen(f"{self.first.url}/metrics") as response:
            lines = response.read().decode().splitlines()
        return next(int(float(line.split()[1])) for line in lines if line.startswith(f"{name} "))

    def rss(self) -> int:
        return max(procfs.memory(process.pid) for process in self.cluster.processes.running)

    def snapshots_sent(self) -> int:
        return self.first.log.read_text().count("sending a snapshot")

    def check(self, is_met: bool, miss: str) -> None:
        if not is_met:
            self.misses.append(miss)

    def compact(self) -> None:
        self.compacted_at = time.monotonic()
        revision = self.status(self.first)["header"]["revision"]
        if revision > self.compacted_revision:
            self.others.run("compaction", str(revision))
            self.compacted_revision = revision

    def put(self, *options: str) -> Any:
        keys = [f"--key-space={self.keys}", f"--value-size={self.value_bytes}", "--warmup=0s"]
        report = self.others.json("bench", "put", *keys, *options)
        if time.monotonic() - self.compacted_at > COMPACTION_INTERVAL_S:
            self.compact()
        return report

    def write_until(self, stop: threading.Event) -> Load:
        load = Load()
        while not stop.is_set():
            report = self.put(*LOAD, "--duration=3s")
            load.puts += report["operations"]
            load.failed += sum(report["errors"].values())
            load.slowest_ms = max(load.slowest_ms, report["latency_ms"]["max"])
        return load

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Runs its body under load, with a cold page cache, and prints a row."""
        for member in self.cluster.members:
            member.evict()
        self.cluster.processes.reset_rss()
        term = self.status(self.first)["raftTerm"]
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            writes = pool.submit(self.write_until, stop)
            started = time.monotonic()
            try:
                yield
            finally:
                seconds = time.monotonic() - started
                stop.set()
        loaded_s = time.monotonic() - started
        load = writes.result()
        peak = self.cluster.processes.sample_rss()
        elections = self.status(self.first)["raftTerm"] - term
        self.steady_memory = self.steady_memory or self.rss()
        last_peak = procfs.memory(self.cluster.processes.running[-1].pid, "VmHWM")
        cells = [name, f"{seconds:.1f}", peak // MIB, last_peak // MIB, f"{load.slowest_ms:.0f}", load.failed, elections]
        cells += [round(load.puts / loaded_s), f"{procfs.on_disk(self.first.dir) / GIB:.1f}"]
        print(markdown.row(cells), flush=True)
        self.check(elections == 0 and load.failed == 0, f"{name}: an election or a failed request")
        self.check(load.slowest_ms <= MAX_PUT_MS, f"{name}: a slow put")
        self.check(peak <= MAX_MEMORY_RATIO * self.steady_memory, f"{name}: peak memory")

    def fill(self) -> None:
        self.put("--preload=all", "--total=1", "--target=all")
        size, memory = self.status(self.first)["dbSize"] / GIB, self.rss() // MIB
        print(f"{self.keys:,} keys: dbSize {size:.2f} GiB, memory {memory} MiB", flush=True)
        print(f"sequential reads: {read_rate(self.first) / MIB:.0f} MiB/s", flush=True)
        print("\n" + markdown.table(COLUMNS, []), flush=True)

    def overwrite(self) -> None:
        """Writes until a collection is due."""
        pair_bytes = KEY_BYTES + self.value_bytes
        missing = int(self.keys * (1 + OVERWRITTEN_SHARE)) - self.status(self.first)["dbSizeInUse"] // pair_bytes
        value = base64.b64encode(os.urandom(self.value_bytes))

        def put_random_keys(seed: int) -> None:
            numbers = random.Random(seed).sample(range(self.keys), PUTS_PER_TXN)
            keys = (base64.b64encode(KEY_FORMAT % number) for number in numbers)
            puts = b",".join(b'{"request_put":{"key":"%s","value":"%s"}}' % (key, value) for key in keys)
            with urllib.request.urlopen(f"{self.first.url}/v3/kv/txn", b'{"success":[%s]}' % puts) as response:
                response.read()

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(put_random_keys, range(missing // PUTS_PER_TXN)))

    def make_first_the_leader(self) -> None:
        if not self.first.is_leader():
            self.client.run("move-leader", f"{self.status(self.first)['header']['member_id']:x}")

    def has_caught_up(self) -> bool:
        """Whether the last member is less than a second behind. A learner serves no linearizable reads."""
        with suppress(Failed):
            revision = self.status(self.last)["header"]["revision"]
            return bool(self.status(self.first)["header"]["revision"] - revision < WRITES_PER_S)
        return False

    def start_last(self) -> None:
        self.last.start()
        live_at = time.monotonic()

        def is_ready() -> bool:
            nonlocal live_at
            self.longest_probe_failure_s = max(self.longest_probe_failure_s, time.monotonic() - live_at)
            if self.passes("livez"):
                live_at = time.monotonic()
            return self.passes("readyz/serializable_read") and self.has_caught_up()

        wait_until("the member to catch up", is_ready)

    def passes(self, probe: str) -> bool:
        with suppress(OSError), urllib.request.urlopen(f"{self.metrics_url}/{probe}", timeout=1):
            return True
        return False

    def remove_last(self) -> None:
        self.others.run("member", "remove", f"{self.status(self.last)['header']['member_id']:x}")
        self.last.wipe()

    def measure_three_voters(self) -> None:
        self.fill()
        self.overwrite()
        self.measure_steady_state()
        with self.collection():
            self.measure_restarts()
            self.last.wipe()
            with self.phase("new member"):
                self.start_last()
            self.measure_backups()

    def measure_voter_and_learner(self) -> None:
        self.remove_last()
        self.fill()
        self.measure_steady_state()
        self.last.flags.append("--initial-cluster-state=existing")
        with self.phase("new member"):
            self.others.run("member", "add", self.last.name, "--learner", f"--peer-urls={self.last.peer_url}")
            self.start_last()
        self.overwrite()
        self.measure_steady_state()
        with self.collection():
            self.measure_restarts()
        self.remove_last()
        self.measure_backups()

    def measure_steady_state(self) -> None:
        """Sets the memory that the peaks of later phases are compared with."""
        self.make_first_the_leader()
        self.compacted_at = time.monotonic()
        self.put(*LOAD, f"--duration={SETTLE_S}s")
        self.steady_memory = 0
        with self.phase("steady state"):
            time.sleep(5)

    def measure_restarts(self) -> None:
        snapshots_sent = self.snapshots_sent()
        with self.phase("restart"):
            self.last.stop()
            self.start_last()
        with self.phase("rebuild"):
            self.last.lose_power()
            self.start_last()
        self.check(self.snapshots_sent() == snapshots_sent, "a restart needed a snapshot")

    def measure_backups(self) -> None:
        """A backup has all retained versions, so each one follows a compaction."""
        self.compact()
        with self.phase("backup"):
            self.others.run("snapshot", "save", str(self.directory / "backup.db"))
        (self.directory / "backup.db").unlink()
        self.compact()
        with self.phase("archive base"):
            self.take_base()
        shutil.rmtree(self.directory / "archive")

    @contextmanager
    def collection(self) -> Iterator[None]:
        """Starts a garbage collection, which runs in the background of the body, and then waits for it."""
        pid = self.first.pid
        written_before, revision_before = persisted_bytes(pid), self.status(self.first)["header"]["revision"]
        self.compact()
        yield
        with self.phase("rest of the collection"):
            wait_until("the collection", lambda: self.is_collected(revision_before))
        stored_bytes = KEY_BYTES + self.value_bytes + OVERHEAD_BYTES
        puts = self.status(self.first)["header"]["revision"] - revision_before
        written = persisted_bytes(pid) - written_before - puts * stored_bytes
        reclaimed = self.metric("etcd_debugging_mvcc_db_compaction_keys_total") * stored_bytes
        self.findings.append(f"garbage collection wrote {written // MIB} MiB to reclaim {reclaimed // MIB} MiB")
        self.check(written <= MAX_AMPLIFICATION * reclaimed, "write amplification")

    def is_collected(self, revision: int) -> bool:
        """Whether the first member has only one version of each key from before a revision."""
        status = self.status(self.first)
        versions = self.keys + status["header"]["revision"] - revision
        return bool(status["dbSizeInUse"] <= 1.002 * versions * (KEY_BYTES + self.value_bytes))

    def take_base(self) -> None:
        log = self.directory / "archiver.log"
        command = self.others.command("archive", "run", str(self.directory / "archive"))
        # The archiver's memory does not count as that of a member.
        archiver = Processes().spawn(command, log)
        try:
            wait_until("a base", lambda: "stored a base" in log.read_text() or archiver.poll() is not None)
            self.check(archiver.poll() is None, "the archiver exited")
        finally:
            archiver.kill()
            archiver.wait()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data_set", choices=DATA_SETS)
    parser.add_argument("--scale", type=positive, default=1, help="share of the full number of keys [1]")
    parser.add_argument("--members", type=int, choices=[2, 3], default=3, help="[3]")
    builds.add_pontoon_arguments(parser)


def run(options: argparse.Namespace) -> int:
    keys, value_bytes = DATA_SETS[options.data_set]
    keys = int(keys * options.scale)
    # Twice the data for each member, and with three of them, two copies of a backup at the same time.
    needed = {2: 4, 3: 8}[options.members] * keys * (KEY_BYTES + value_bytes + OVERHEAD_BYTES)
    if shutil.disk_usage(disk_directory()).free < needed:
        raise Failed(f"this needs {needed // GIB} GiB of free disk space: lower --scale")
    with Cluster(builds.pontoon(options), options.members, quota=-1) as cluster:
        benchmark = Benchmark(cluster, keys, value_bytes)
        cluster.start()
        benchmark.client.await_ready()
        benchmark.make_first_the_leader()
        if options.members == 3:
            benchmark.measure_three_voters()
        else:
            benchmark.measure_voter_and_learner()
        print("", *benchmark.findings, sep="\n")
        print(f"/livez failed for at most {benchmark.longest_probe_failure_s:.0f} s in a row during a start")
        for miss in benchmark.misses:
            print(f"missed: {miss}")
        if benchmark.misses:
            cluster.keep_logs(disk_directory() / "large-logs")
    return 1 if benchmark.misses else 0
