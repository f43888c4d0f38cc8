#!/usr/bin/env python3
"""Measures read replicas and independent stores on this machine, and prints Markdown tables.

  watchers  the voters' CPU time with and without watchers, on the voters and on two read replicas
  leader    the leader's CPU time with 0, 1, 2 and 4 read replicas
  faults    put latency while a read replica is paused or killed
  nodes     read and write throughput, with a CPU limit for each member (needs root, for cgroups)

Without a subcommand, it measures all four, which takes about five minutes. It exits with 1 if a measurement
fails or has a warning. It needs Linux and Python 3.10. bench/README.md describes the method.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import NamedTuple

from lib.common.cgroups import CpuLimits
from lib.common.clusters import Failed, data_directory, end_with_signals, find_pontoon, say
from lib.scaling.analysis import Run, other_bottlenecks, ratio, share_used, spread, table
from lib.scaling.load import Load, measure
from lib.scaling.store import VOTERS, Member, Store

KEYS = 10_000
WATCHERS = 10_000
WATCH_STREAMS = 100
# Nine nodes take 1.125 cores, which leaves enough of two cores for the generators and the kernel.
SHARE = 0.125
PERIOD_US = 40_000


@dataclass
class Benchmark:
    """The options of a table, and the warnings that its runs have produced."""

    binary: str
    directory: Path
    repetitions: int
    seconds: int
    watch_rate: int
    put_rate: int
    clients_per_node: int
    warnings: list[str] = field(default_factory=list)

    @contextlib.contextmanager
    def store(self, name: str) -> Iterator[Store]:
        with Store(self.binary, self.directory, name) as store:
            term = store.term()
            yield store
            if store.term() != term:
                self.warnings.append(f"{name}: an election occurred")

    def run(
        self,
        label: str,
        loads: Sequence[Load],
        pids: Sequence[int],
        at_start: Callable[[], object] = lambda: None,
    ) -> Run:
        run = measure(self.binary, loads, pids, self.seconds, at_start)
        cpu = " ".join(f"{cores:.1%}" for cores in run.cores)
        say(f"  {label}: {run.rate:,.0f}/s, p99 {run.latency_ms('p99'):.1f} ms, CPU {cpu}")
        self.warnings += [f"{label}: {problem}" for problem in run.problems()]
        return run

    def steady_puts(self, leader: Member) -> Load:
        return Load(f"put --key-space={KEYS} --clients=64 --rate={self.put_rate}", [leader])

    def saturating(self, workload: str, members: Sequence[Member]) -> Load:
        """A throttled node pauses for most of each period, so it needs more than a period's worth of requests
        in flight to use its share."""
        clients = self.clients_per_node * len(members)
        return Load(f"{workload} --key-space={KEYS} --clients={clients}", members)


def leader_first(store: Store) -> list[int]:
    """The process IDs of the leader, the followers and the replicas, in this order."""
    leader = store.leader()
    return [store.pid(member) for member in sorted(store.members, key=lambda member: member != leader)]


def cpu_ms(runs: Sequence[Run], members: slice) -> list[float]:
    """For each run, the total CPU time of some members of `leader_first`, in milliseconds per second."""
    return [1000 * sum(run.cores[members]) for run in runs]


LEADER, ALL_VOTERS, ALL_REPLICAS = slice(1), slice(VOTERS), slice(VOTERS, None)


class WatchCase(NamedTuple):
    replicas: int
    watchers: int
    # `pontoon bench watch` sends its puts to the members that serve its watchers.
    target: str


NO_REPLICAS, IDLE_REPLICAS = WatchCase(0, 0, "leader"), WatchCase(2, 0, "leader")
WATCH_CASES = [
    NO_REPLICAS,
    WatchCase(0, WATCHERS, "voters"),
    IDLE_REPLICAS,
    WatchCase(2, 0, "replicas"),
    WatchCase(2, WATCHERS, "replicas"),
]


def watchers_table(benchmark: Benchmark) -> str:
    results: dict[WatchCase, list[Run]] = defaultdict(list)
    for _ in range(benchmark.repetitions):
        with benchmark.store("watchers") as store:
            for case in WATCH_CASES:
                store.grow_to(case.replicas)
                targets = {"leader": [store.leader()], "voters": store.voters, "replicas": store.replicas}
                watch = f"watch --watchers={case.watchers} --streams={WATCH_STREAMS}"
                puts = f"--key-space=1 --clients=4 --rate={benchmark.watch_rate}"
                load = Load(f"{watch if case.watchers else 'put'} {puts}", targets[case.target])
                label = f"{case.replicas} replicas, {case.watchers:,} watchers, clients on the {case.target}"
                results[case].append(benchmark.run(label, [load], leader_first(store)))

    def row(case: WatchCase, runs: list[Run]) -> list[object]:
        voters = cpu_ms(runs, ALL_VOTERS)
        received, expected = (sum(counts) for counts in zip(*(run.events() for run in runs)))
        return [
            case.replicas,
            f"{case.watchers:,}",
            case.target,
            spread(voters, 1),
            ratio(voters, cpu_ms(results[NO_REPLICAS], ALL_VOTERS)),
            ratio(voters, cpu_ms(results[IDLE_REPLICAS], ALL_VOTERS)) if case.replicas else "",
            f"{median(cpu_ms(runs, ALL_REPLICAS)):.1f}" if case.replicas else "",
            f"{received:,} of {expected:,}" if case.watchers else "",
        ]

    header = ["replicas", "watchers", "clients connect to", "voters' CPU, ms/s", "ratio to no replicas"]
    header += ["ratio to idle replicas", "replicas' CPU, ms/s", "events received"]
    return table(header, (row(case, runs) for case, runs in results.items()))


def leader_table(benchmark: Benchmark) -> str:
    results: dict[int, list[Run]] = defaultdict(list)
    for _ in range(benchmark.repetitions):
        with benchmark.store("leader") as store:
            for replicas in (0, 1, 2, 4):
                store.grow_to(replicas)
                load = benchmark.steady_puts(store.leader())
                results[replicas].append(benchmark.run(f"{replicas} replicas", [load], leader_first(store)))

    def row(replicas: int, runs: list[Run]) -> list[object]:
        cells: list[object] = [replicas]
        for members in (LEADER, ALL_VOTERS):
            used = cpu_ms(runs, members)
            cells += [spread(used, 0), ratio(used, cpu_ms(results[0], members))]
        return cells

    header = ["replicas", "leader's CPU, ms/s", "ratio", "voters' CPU, ms/s", "ratio"]
    return table(header, (row(replicas, runs) for replicas, runs in results.items()))


def faults_table(benchmark: Benchmark) -> str:
    with benchmark.store("faults") as store:
        store.grow_to(2)
        victim = store.replicas[0]
        healthy = "both running"
        faults: dict[str, Callable[[], contextlib.AbstractContextManager[None]]] = {
            healthy: contextlib.nullcontext,
            "one paused with SIGSTOP": lambda: store.paused(victim),
            "one killed": lambda: store.killed(victim),
        }
        names = list(faults)
        results: dict[str, list[Run]] = {name: [] for name in names}
        for repetition in range(benchmark.repetitions):
            # The order rotates, so that no case always runs first, or always after the same recovery.
            shift = repetition % len(names)
            for name in names[shift:] + names[:shift]:
                load, pids = benchmark.steady_puts(store.leader()), leader_first(store)[ALL_VOTERS]
                with contextlib.ExitStack() as fault:
                    run = benchmark.run(name, [load], pids, lambda: fault.enter_context(faults[name]()))
                results[name].append(run)
                store.await_ready()

    def latencies(runs: list[Run], statistic: str) -> list[float]:
        return [run.latency_ms(statistic) for run in runs]

    def row(name: str, runs: list[Run]) -> list[object]:
        p99s = latencies(runs, "p99")
        return [
            name,
            f"{median(latencies(runs, 'p50')):.2f}",
            f"{median(p99s):.2f}",
            ratio(p99s, latencies(results[healthy], "p99")),
            " · ".join(f"{p99:.1f}" for p99 in p99s),
            f"{max(latencies(runs, 'max')):.0f}",
        ]

    header = ["replicas", "put p50, ms", "put p99, ms", "ratio", "p99 of each run, ms", "slowest put, ms"]
    return table(header, (row(name, runs) for name, runs in results.items()))


class NodeCase(NamedTuple):
    workload: str
    stores: int
    replicas: int

    def __str__(self) -> str:
        return f"{self.workload}, stores={self.stores}, replicas={self.replicas}"


def limited_reads(benchmark: Benchmark, limits: CpuLimits) -> Iterator[tuple[NodeCase, Run]]:
    with benchmark.store("reads") as store:
        store.preload(KEYS)
        for replicas in (0, 2, 4):
            store.grow_to(replicas)
            pids = leader_first(store)
            for pid in pids:
                limits.limit(pid)
            for _ in range(benchmark.repetitions):
                for consistency in ("linearizable", "serializable"):
                    # Each node has its own clients, so that the leader does not set the pace for all.
                    workload = f"get --consistency={consistency[0]}"
                    loads = [benchmark.saturating(workload, [member]) for member in store.members]
                    case = NodeCase(f"{consistency} get", 1, replicas)
                    yield case, benchmark.run(str(case), loads, pids)


def limited_writes(benchmark: Benchmark, limits: CpuLimits) -> Iterator[tuple[NodeCase, Run]]:
    with contextlib.ExitStack() as stack:
        loads: list[Load] = []
        pids: list[int] = []
        for stores in (1, 2, 3):
            store = stack.enter_context(benchmark.store(f"writes{stores}"))
            store.preload(KEYS)
            loads.append(benchmark.saturating("put", store.members))
            pids += leader_first(store)
            for pid in pids:
                limits.limit(pid)
            case = NodeCase("put", stores, 0)
            for _ in range(benchmark.repetitions):
                yield case, benchmark.run(str(case), loads, pids)


def nodes_table(benchmark: Benchmark) -> str:
    results: dict[NodeCase, list[Run]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        limits = CpuLimits(stack, SHARE, PERIOD_US)
        for workload in (limited_reads, limited_writes):
            for case, run in workload(benchmark, limits):
                results[case].append(run)

    rows = []
    for case, runs in sorted(results.items(), key=lambda item: (item[0].workload == "put", item[0])):
        store_size = VOTERS + case.replicas
        benchmark.warnings += [f"{case}: {sign}" for sign in other_bottlenecks(runs, SHARE, store_size)]
        rates = [run.rate for run in runs]
        rows.append(
            [
                *case,
                case.stores * VOTERS + case.replicas,
                spread(rates, 0),
                ratio(rates, (run.rate for run in results[NodeCase(case.workload, 1, 0)])),
                f"{median(share_used(run, SHARE, store_size) for run in runs):.0%}",
                f"{median(max(run.generator_cores) for run in runs):.0%}",
                f"{median(run.idle for run in runs):.0%}",
            ]
        )
    header = ["workload", "stores", "replicas", "nodes", "throughput, ops/s", "ratio", "CPU share used"]
    header += ["busiest generator, % of a core", "machine idle"]
    verdict = "" if benchmark.warnings else " That share, and not a load generator, limited every row."
    note = f"Each node has {SHARE:.1%} of a core, per {PERIOD_US // 1000} ms, with cgroup v{limits.version}."
    return f"{table(header, rows)}\n\n{note}{verdict}"


class Subcommand(NamedTuple):
    measure: Callable[[Benchmark], str]
    repetitions: int
    seconds: int


SUBCOMMANDS = {
    "watchers": Subcommand(watchers_table, repetitions=3, seconds=3),
    "leader": Subcommand(leader_table, repetitions=3, seconds=2),
    "faults": Subcommand(faults_table, repetitions=5, seconds=3),
    "nodes": Subcommand(nodes_table, repetitions=3, seconds=3),
}


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    option = parser.add_argument
    option("table", nargs="?", default="all", choices=[*SUBCOMMANDS, "all"], help="[all]")
    option("--pontoon", metavar="FILE", help="the binary [built with --release]")
    option("--repetitions", type=positive, metavar="N", help="runs per row [3; faults: 5]")
    option("--seconds", type=positive, metavar="N", help="measured seconds per run [3; leader: 2]")
    option("--watch-rate", type=positive, default=20, metavar="N", help="puts/s for watchers [20]")
    option("--put-rate", type=positive, default=500, metavar="N", help="puts/s for leader and faults [500]")
    option("--clients", type=positive, default=1024, metavar="N", help="clients per node for nodes [1024]")
    return parser.parse_args()


def main() -> None:
    given = parse_arguments()
    end_with_signals()
    binary, directory = find_pontoon(given.pontoon), data_directory("scaling-")
    has_problems = False
    try:
        for name in SUBCOMMANDS if given.table == "all" else [given.table]:
            subcommand, began = SUBCOMMANDS[name], time.monotonic()
            repetitions = given.repetitions or subcommand.repetitions
            seconds = given.seconds or subcommand.seconds
            benchmark = Benchmark(
                binary, directory, repetitions, seconds, given.watch_rate, given.put_rate, given.clients
            )
            print(f"### {name}\n", flush=True)
            try:
                print(subcommand.measure(benchmark), end="\n\n", flush=True)
            except Failed as failure:
                benchmark.warnings.append(f"the measurement failed: {failure}")
            for warning in benchmark.warnings:
                print(f"Warning: {warning}\n", flush=True)
            has_problems |= bool(benchmark.warnings)
            say(f"{name} took {time.monotonic() - began:.0f} s")
    finally:
        if not has_problems:
            shutil.rmtree(directory, ignore_errors=True)
    if has_problems:
        raise Failed(f"see the warnings above; the members' logs are in {directory}")


if __name__ == "__main__":
    main()
