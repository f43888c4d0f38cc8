"""Formats the results of a suite of `bench/compare`. Ratios are Pontoon's figure divided by that of the reference."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import Any

from lib.client import cli
from lib.common.command import Json
from lib.common.markdown import bullets, paragraphs, ratio, table
from lib.compare.workloads import RSS, SUITES, Figure

# With more steal time, the latencies are partly the hypervisor's.
MAX_STEAL_PERCENT = 2


def value(report: Json, figure: Figure) -> float:
    found: Any = report
    for name in figure.path.split("."):
        found = found[name]
    return float(found / figure.divisor)


def medians(runs: dict[str, list[Json]], figure: Figure) -> tuple[float, float]:
    """Of the reference and of Pontoon, given the reports of one workload by build."""
    theirs, ours = (statistics.median(value(report, figure) for report in reports) for reports in runs.values())
    return theirs, ours


def cells(theirs: float, ours: float, digits: int) -> list[str]:
    return [f"{theirs:,.{digits}f}", f"{ours:,.{digits}f}", ratio(ours, theirs)]


def workload_table(results: Json) -> str:
    reference, pontoon = results["versions"]
    figures = SUITES[results["suite"]].figures
    heads = ["workload"]
    for figure in figures:
        heads += [f"{figure.title}: {reference}", pontoon, "ratio"]
    rows = []
    if results["suite"] == "memory":
        rows.append(["Idle", *cells(results["idle_mib"][reference], results["idle_mib"][pontoon], 0)])
    for name, runs in results["workloads"].items():
        rows.append([name, *(cell for figure in figures for cell in cells(*medians(runs, figure), figure.digits))])
    return table(heads, rows)


def restart_table(results: Json) -> str:
    theirs, ours = results["restart"].values()
    rows = [
        ["Largest data directory, MiB", *cells(theirs["disk_mib"], ours["disk_mib"], 0)],
        ["First read after all members are killed, s", *cells(theirs["first_read_s"], ours["first_read_s"], 2)],
    ]
    return table(["", *results["versions"], "ratio"], rows)


def memory_range(results: Json) -> str:
    ratios = [ours / theirs for theirs, ours in (medians(runs, RSS) for runs in results["workloads"].values())]
    return f"During these workloads, the ratio of the largest members' RSS is {min(ratios):.2f}× to {max(ratios):.2f}×."


def problems(results: Json) -> Iterator[str]:
    """Failed requests, and runs whose figures are distorted."""
    for workload, runs in results["workloads"].items():
        for build, reports in runs.items():
            for report in reports:
                yield from (f"{workload}, {build}: {problem}" for problem in cli.problems(report))
            steal = statistics.median(report["steal_percent"] for report in reports)
            if steal > MAX_STEAL_PERCENT:
                yield f"{workload}, {build}: {steal:.0f}% steal time"


def render(results: Json) -> str:
    return paragraphs(
        workload_table(results),
        restart_table(results) if results["restart"] else "",
        memory_range(results) if results["suite"] == "throughput" else "",
        bullets(problems(results)),
        results["setup"],
    )
