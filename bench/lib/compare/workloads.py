"""The workloads of `bench/compare`, and the figures that it reports for each suite of them."""

from __future__ import annotations

from dataclasses import dataclass

from lib.common.procfs import MIB


@dataclass(frozen=True)
class Figure:
    title: str
    # The location in a report of `pontoon bench`, separated by dots.
    path: str
    digits: int
    divisor: int = 1


THROUGHPUT = Figure("ops/s", "ops_per_s", 0)
CPU = Figure("CPU, µs/op", "servers.cpu_us_per_op", 1)
CPU_RATE = Figure("CPU, ms/s", "cpu_ms_per_s", 1)
P50 = Figure("p50, ms", "latency_ms.p50", 2)
P99 = Figure("p99, ms", "latency_ms.p99", 1)
P99_9 = Figure("p99.9, ms", "latency_ms.p99_9", 1)
# Of the largest member, at the end of the run.
RSS = Figure("RSS, MiB", "servers.resident_bytes", 0, MIB)
WATCH_P99 = Figure("watch event p99, ms", "watch_events.latency_ms.p99", 1)
LIST_P50 = Figure("list p50, ms", "lists.latency_ms.p50", 0)


@dataclass(frozen=True)
class Workload:
    name: str
    # For `pontoon bench`. Without any, the cluster stays idle.
    arguments: str
    # The number of requests, if the run does not last for a fixed time.
    total: int | None = None


@dataclass(frozen=True)
class Suite:
    workloads: list[Workload]
    figures: list[Figure]
    keys: int = 100_000
    value_size: int = 256
    duration_s: int = 4
    repetitions: int = 3
    # Whether all members are killed at the end, to time their restart.
    restarts: bool = False


def closed_loop(name: str, arguments: str, *clients: int) -> list[Workload]:
    return [Workload(f"{name}, {count}", f"{arguments} --clients {count}") for count in clients]


def fixed_rate(name: str, arguments: str, *rates: int) -> list[Workload]:
    """There are enough clients that a request waits for a free one only during a stall."""
    return [Workload(f"{name}, {rate:,}/s", f"{arguments} --rate {rate} --clients 256") for rate in rates]


SUITES = {
    "throughput": Suite(
        [
            *closed_loop("put", "put", 1, 128, 512),
            *closed_loop("txn compare-and-swap", "txn", 128, 512),
            *closed_loop("linearizable get", "get", 128, 512),
            *closed_loop("serializable get", "get --consistency s", 128, 512),
            *closed_loop("90/10 mixed", "mixed", 128, 512),
            *closed_loop("range of 1,000 keys", "range --keys 1000", 16),
            Workload("watch fan-out, 1 writer, 1,000 watchers", "watch --watchers 1000"),
            Workload("watch fan-out, 1 writer, 1,000 watchers on 10 streams", "watch --watchers 1000 --streams 10"),
            *closed_loop("lease keep-alive", "lease-keep-alive", 128),
        ],
        [THROUGHPUT, CPU, P99],
    ),
    "memory": Suite(
        [
            Workload("After 100,000 puts", "put --clients 128", total=100_000),
            Workload("After 300,000 more", "put --clients 128", total=300_000),
        ],
        [RSS],
        repetitions=1,
    ),
    "latency": Suite(
        [*fixed_rate("put", "put", 1000, 3000), *fixed_rate("linearizable get", "get", 5000)],
        [P50, P99, P99_9, CPU],
    ),
    "quiet": Suite(
        [Workload("idle", ""), Workload("put, 50/s", "put --rate 50 --clients 8 --preload none")],
        [CPU_RATE],
        keys=1000,
        value_size=1024,
        duration_s=10,
    ),
    "million": Suite(
        [*closed_loop("put", "put", 128), *closed_loop("linearizable get", "get", 128)],
        [THROUGHPUT, CPU, P99, RSS],
        keys=1_000_000,
        duration_s=10,
        repetitions=1,
        restarts=True,
    ),
    "kubernetes": Suite(
        closed_loop("Kubernetes", "kubernetes", 64),
        [THROUGHPUT, CPU, P99, WATCH_P99, LIST_P50, RSS],
        keys=10_000,
        duration_s=10,
    ),
}
