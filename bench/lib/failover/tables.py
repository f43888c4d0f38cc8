"""Formats the trials of `bench/faults failover`."""

from __future__ import annotations

import statistics

from lib.common.command import Json
from lib.common.markdown import table
from lib.failover.analysis import Trial


def duration(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else f"{seconds:.2f} s"


def progress(trial: Trial) -> str:
    errors = ", ".join(f"{count} × {kind}" for kind, count in trial.errors.items()) or "none"
    parts = [
        f"gap {duration(trial.gap_s)}" if trial.recovered else "no recovery",
        f"errors: {errors}, and {trial.own_errors} on the faulty member",
    ]
    if trial.throughput_share is not None:
        parts.append(f"throughput {trial.throughput_share:.0%}")
    return "; ".join([*parts, *trial.remarks])


def gap(trials: list[Json]) -> tuple[float | None, str]:
    """The median gap and its label. Without a recovery, a gap is only the length of the trial, so there is no median."""
    if not trials:
        return None, "not measured"
    if failed := sum(not trial["recovered"] for trial in trials):
        return None, "no recovery" if failed == len(trials) else f"no recovery in {failed} of {len(trials)} trials"
    median = statistics.median(trial["gap_s"] for trial in trials)
    return median, duration(median)


def render(results: Json) -> str:
    reference, pontoon = results["versions"]
    rows = []
    for title, by_build in results["faults"].items():
        gaps = [f"**{label}**" if median is None else label for median, label in map(gap, by_build.values())]
        errors = [sum(sum(trial["errors"].values()) for trial in trials) for trials in by_build.values()]
        counts = " and ".join(dict.fromkeys(str(len(trials)) for trials in by_build.values()))
        rows.append([title, *gaps, *(f"{total:,}" for total in errors), counts])
    return table(["fault", f"gap: {reference}", pontoon, f"failed requests: {reference}", pontoon, "trials"], rows)
