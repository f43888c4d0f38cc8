"""Measures one row on one system."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from lib.cluster.processes import Processes
from lib.common.procfs import MIB

# The start of `Result.failure` if the member exceeded the memory limit of its cgroup.
OOM_KILLED = "OOM-killed"


@dataclass
class Result:
    # The wall time, or the disk usage.
    value: float | None = None
    unit: str = "s"
    cpu_s: float | None = None
    rss_mib: float | None = None
    client_cpu_s: float | None = None
    # The latency of the row's puts.
    p50_ms: float | None = None
    p99_ms: float | None = None
    note: str = ""
    # Must be equal for all systems.
    digest: str = ""
    # Must be equal for all builds of Pontoon. etcd computes a different hash.
    hashkv: int | None = None
    # Why there are no figures.
    failure: str = ""


class Meter:
    def __init__(self, processes: Processes) -> None:
        self.processes = processes
        self.result = Result()

    @contextlib.contextmanager
    def timed(self, settle: bool = False) -> Iterator[None]:
        """With `settle`, the CPU time and memory include the background work that follows."""
        self.processes.reset_rss()
        cpu_s = self.processes.cpu_s()
        client_cpu_s = time.process_time()
        began = time.perf_counter()
        yield
        self.result.value = time.perf_counter() - began
        self.result.client_cpu_s = time.process_time() - client_cpu_s
        if settle:
            self.processes.settle()
        self.result.cpu_s = self.processes.cpu_s() - cpu_s
        self.result.rss_mib = self.processes.sample_rss() / MIB

    def record_puts(self, latencies_s: Sequence[float]) -> None:
        ordered = sorted(latencies_s)
        self.result.p50_ms = ordered[len(ordered) // 2] * 1e3
        self.result.p99_ms = ordered[len(ordered) * 99 // 100] * 1e3
        self.result.note = f"{len(ordered):,} puts"
