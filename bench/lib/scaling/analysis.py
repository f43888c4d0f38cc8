"""The arithmetic and the Markdown of `scaling.py`. Nothing here starts a process or reads a clock."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

# A run with a fixed rate is invalid if a larger share of its operations never started.
MAX_NOT_STARTED = 0.05
# On a saturated machine, members wait for cores and batch more, which distorts latency and CPU time.
MIN_IDLE = 0.1
# A throughput counts as limited by the CPU share only within these two bounds.
MIN_SHARE_USED = 0.9
MAX_GENERATOR_CORES = 0.8


@dataclass(frozen=True)
class Sample:
    """Counters at one instant."""

    at_s: float
    # The CPU time of each measured member.
    cpu_s: list[float]
    # The ticks of all cores of the machine.
    idle_ticks: int
    total_ticks: int


@dataclass(frozen=True)
class Run:
    """One measured window."""

    # The number of cores that each measured member kept busy.
    cores: list[float]
    # The share of the machine's CPU time that was idle.
    idle: float
    # The JSON report of each load generator.
    reports: list[dict[str, Any]]

    @property
    def rate(self) -> float:
        """Operations per second of all generators, without the first second."""
        windows = [report["seconds"][1:] for report in self.reports]
        return sum(sum(int(second["operations"]) for second in window) / len(window) for window in windows)

    @property
    def generator_cores(self) -> list[float]:
        return [report["client_cpu_us_per_op"] * report["ops_per_s"] / 1e6 for report in self.reports]

    def latency_ms(self, statistic: str) -> float:
        """The value of the slowest generator."""
        return max(float(report["latency_ms"][statistic]) for report in self.reports)

    def events(self) -> tuple[int, int]:
        """The number of watch events received, and the number that the acknowledged puts should cause."""
        watches = [report for report in self.reports if "writes" in report]
        expected = sum(report["writes"]["operations"] * report["settings"]["watchers"] for report in watches)
        # `operations` omits the events that arrive just after the measured interval.
        return expected - sum(report["events_missing"] for report in watches), expected

    def problems(self) -> Iterator[str]:
        """The reasons why this run did not measure what it should."""
        if self.idle < MIN_IDLE:
            yield f"the machine was only {self.idle:.0%} idle"
        for report in self.reports:
            for code, count in report["errors"].items():
                yield f"{count:,} requests failed with {code}"
            if report["missed"]:
                yield f"{report['missed']:,} reads found no key"
            started = report.get("writes", report)["operations"]
            due = started + report["not_started"]
            if report["not_started"] > MAX_NOT_STARTED * due:
                yield f"only {started:,} of {due:,} scheduled puts were sent"
        received, expected = self.events()
        if received != expected:
            yield f"watchers received {received:,} of {expected:,} events"


def run_between(first: Sample, last: Sample, reports: list[dict[str, Any]]) -> Run:
    elapsed_s = last.at_s - first.at_s
    cores = [(after - before) / elapsed_s for before, after in zip(first.cpu_s, last.cpu_s, strict=True)]
    return Run(cores, (last.idle_ticks - first.idle_ticks) / (last.total_ticks - first.total_ticks), reports)


def share_used(run: Run, share: float, store_size: int) -> float:
    """How much of its CPU share the busiest member of a store uses, for the store where that is lowest.

    Clients use all members in turn, so the busiest member limits a store's throughput. A store without a
    saturated member is limited by something else, such as latency or the disk.
    """
    stores = [run.cores[start : start + store_size] for start in range(0, len(run.cores), store_size)]
    return min(max(store) for store in stores) / share


def other_bottlenecks(runs: Sequence[Run], share: float, store_size: int) -> Iterator[str]:
    """The signs that something other than the CPU share limited the median throughput."""
    used = median(share_used(run, share, store_size) for run in runs)
    if used < MIN_SHARE_USED:
        yield f"the busiest node of a store used only {used:.0%} of its CPU share"
    generator = median(max(run.generator_cores) for run in runs)
    if generator > MAX_GENERATOR_CORES:
        yield f"a single-threaded load generator used {generator:.0%} of a core"


def spread(values: Iterable[float], digits: int) -> str:
    """The median, with the range in parentheses."""
    ordered = sorted(values)
    middle, low, high = (f"{value:,.{digits}f}" for value in (median(ordered), ordered[0], ordered[-1]))
    return f"{middle} ({low}–{high})"


def ratio(values: Iterable[float], baseline: Iterable[float]) -> str:
    """The ratio of the medians."""
    return f"{median(values) / median(baseline):.2f}×"


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = ["| " + " | ".join(map(str, cells)) + " |" for cells in [header, *rows]]
    return "\n".join([lines[0], "|" + "---|" * len(header), *lines[1:]])
