"""The sections of docs/benchmarks.md: the command that measures each one, and how its results are shown."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from lib.common.command import Json
from lib.compare import round_trips
from lib.compare import tables as compare
from lib.failover import tables as failover
from lib.overload import measure as overload
from lib.report import charts, large_stores


@dataclass(frozen=True)
class Section:
    command: str
    # The additional arguments for `bench/report --quick`.
    quick: str
    render: Callable[[Json], str]
    chart: Callable[[Json], charts.Chart] | None = None
    needs_root: bool = False


BRIEFLY = "--scale 0.01 --duration 1s --warmup 0s --repetitions 1"

SECTIONS = {
    "throughput": Section("bench/compare throughput", BRIEFLY, compare.render, charts.throughput),
    "memory": Section("bench/compare memory", BRIEFLY, compare.render),
    "latency": Section("bench/compare latency", BRIEFLY, compare.render, charts.latency),
    "quiet": Section("bench/compare quiet", BRIEFLY, compare.render),
    "million": Section("bench/compare million", BRIEFLY, compare.render),
    "large-stores": Section("bench/sweep", "--scale 0.005", large_stores.render, needs_root=True),
    "round-trips": Section("bench/compare round-trips", "--round-trips 2 --seconds 0.1", round_trips.render),
    "overload": Section("bench/faults overload", "--only lists --seconds 1", overload.render, needs_root=True),
    "failover": Section(
        "bench/faults failover", "--only kill --trials 1", failover.render, charts.failover, needs_root=True
    ),
}
