"""Judges each figure of the soak's windows, and formats the verdicts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from statistics import median

from lib.client import cli
from lib.common.command import Json
from lib.common.markdown import bullets, paragraphs, table
from lib.common.procfs import MIB
from lib.soak import hardship
from lib.soak.verdict import FEWEST_WINDOWS, SHORTEST_S, Outcome, Verdict, judge


@dataclass(frozen=True)
class Resource:
    """A figure of each member."""

    title: str
    field: str
    divisor: int = 1
    # The growth per hour that passes, whatever the bound.
    tolerance: float = 0
    # Reduces the samples of one window to a value.
    summary: Callable[[list[float]], float] = median


RESOURCES = [
    Resource("memory, MiB", "memory", MIB),
    # Disk usage rises and falls by a third within a window, and its median moves with the phase of those cycles.
    Resource("peak disk usage, MiB", "disk", MIB, summary=max),
    Resource("open files and sockets", "open_files", tolerance=10),
    Resource("threads", "threads", tolerance=3),
]
# The location of each in a report of `pontoon bench`.
COSTS = {
    "p50, ms": ("latency_ms", "p50"),
    "p99, ms": ("latency_ms", "p99"),
    "CPU, µs/op": ("servers", "cpu_us_per_op"),
}
# From best to worst: the label in the table, and the advice for a figure that fails the run.
OUTCOMES = {
    Outcome.STEADY: ("steady", ""),
    Outcome.NOISY: ("hidden by noise", ""),
    Outcome.UNCERTAIN: ("hidden by noise", "the slope exceeds the bound, but may be noise; increase --duration"),
    Outcome.UNSETTLED: ("no steady state", "growth did not clearly level off in time; increase --warmup or --duration"),
    Outcome.TOO_SHORT: ("too short", f"a steady state needs {SHORTEST_S // 60} minutes and {FEWEST_WINDOWS} windows"),
    Outcome.GROWS: ("**grows**", "still rising at the end of the run, faster than the bound"),
}


@dataclass(frozen=True)
class Trend:
    """A figure's values in each window and their verdict, for each member or for the whole cluster."""

    title: str
    series: list[list[float]]
    verdicts: list[Verdict]
    is_cost: bool

    @property
    def outcome(self) -> Outcome:
        return max((verdict.outcome for verdict in self.verdicts), key=list(OUTCOMES).index)

    @property
    def passes(self) -> bool:
        # Latency and CPU time vary with the machine's load, so only a clear drift fails the run.
        return self.outcome.passes or (self.is_cost and self.outcome is Outcome.UNCERTAIN)

    def cells(self) -> list[str]:
        sixth = max(1, len(self.series[0]) // 6)
        slopes = [verdict.slope for verdict in self.verdicts if verdict.slope]
        digits = 2 if self.is_cost else 0
        return [
            self.title,
            " · ".join(f"{median(values[:sixth]):,.{digits}f}" for values in self.series),
            " · ".join(f"{median(values[-sixth:]):,.{digits}f}" for values in self.series),
            " · ".join(f"{slope.estimate:+.1f}" for slope in slopes),
            " · ".join(f"{slope.low:+.1f} to {slope.high:+.1f}" for slope in slopes),
            OUTCOMES[self.outcome][0],
        ]


def machine_speeds(windows: list[Json]) -> list[float]:
    """The machine's speed in each window, relative to the run's median. Each window has a new client process that does
    the same work, so its CPU time varies with the machine, and not with the age of the members."""
    costs = [window["report"]["client_cpu_us_per_op"] for window in windows]
    return [median(costs) / cost for cost in costs]


def usage(resource: Resource, member: str, window: Json) -> float:
    return resource.summary([sample[member][resource.field] for sample in window["samples"]]) / resource.divisor


def trends(windows: list[Json], bounds: dict[str, float]) -> Iterator[Trend]:
    times_s = [window["at_s"] for window in windows]
    members = list(windows[0]["samples"][0])
    for resource in RESOURCES:
        series = [[usage(resource, member, window) for window in windows] for member in members]
        verdicts = [judge(list(zip(times_s, values)), bounds["grows"], resource.tolerance) for values in series]
        yield Trend(resource.title, series, verdicts, is_cost=False)
    speeds = machine_speeds(windows)
    for title, (group, field) in COSTS.items():
        values = [window["report"][group][field] * speed for window, speed in zip(windows, speeds)]
        verdict = judge(list(zip(times_s, values)), bounds["drifts"], blocks=False)
        yield Trend(title, [values], [verdict], is_cost=True)


def failures(windows: list[Json]) -> Iterator[str]:
    for window in windows:
        # Requests to a killed member are expected to fail.
        problems = [] if window.get("killed") else list(cli.problems(window["report"]))
        if "alarms" in window:
            problems += hardship.problems(window)
        yield from (f"the window until {window['at_s']:.0f} s: {problem}" for problem in problems)


def progress(window: Json) -> str:
    report, members = window["report"], window["samples"][-1].values()
    memory = " · ".join(f"{member['memory'] / MIB:.0f}" for member in members)
    errors = sum(report["errors"].values())
    return f"{report['ops_per_s']:,.0f}/s, p99 {report['latency_ms']['p99']:.1f} ms, memory {memory} MiB, {errors} errors"


def render(windows: list[Json], bounds: dict[str, float]) -> tuple[str, bool]:
    """Returns the text, and whether the run passed."""
    found = list(trends(windows, bounds))
    problems = [f"{trend.title}: {OUTCOMES[trend.outcome][1]}" for trend in found if not trend.passes]
    problems += failures(windows)
    requests = sum(window["report"]["operations"] for window in windows)
    slowest_ms = max(window["report"]["latency_ms"]["max"] for window in windows)
    heads = ["figure", "first sixth", "last sixth", "steady-state slope, % per hour", "95% interval", "verdict"]
    text = paragraphs(
        f"{requests:,} requests in {windows[-1]['at_s'] / 60:.0f} minutes. The slowest took {slowest_ms:,.1f} ms.",
        hardship.summary(windows) if "alarms" in windows[0] else "",
        table(heads, [trend.cells() for trend in found]),
        "Latency and CPU time are corrected for the machine's speed.",
        bullets(problems),
    )
    return text, not problems
