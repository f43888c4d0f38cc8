"""Turns what the clients of `failover.py` recorded into its table. Nothing here does I/O or reads a clock.

All times are seconds on one monotonic clock.
"""

from __future__ import annotations

import json
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

Interval = tuple[float, float]


@dataclass
class Record:
    """What the clients of one member observed."""

    # When a write of any kind was acknowledged, in ascending order.
    acknowledged: list[float] = field(default_factory=list)
    # The same without the probes, whose rate says nothing about throughput.
    completed: list[float] = field(default_factory=list)
    # When a request failed, and why.
    errors: list[tuple[float, str]] = field(default_factory=list)


@dataclass(frozen=True)
class Timeline:
    # Throughput before the fault, which is injected at the end of this interval.
    before: Interval
    # Throughput while the fault lasts.
    during: Interval
    end: float

    @property
    def fault(self) -> float:
        return self.before[1]


@dataclass(frozen=True)
class Trial:
    # Of the healthy member with the longest gap.
    gap_s: float
    # Whether every healthy member acknowledged a write in the interval `during`.
    recovered: bool
    errors: Counter[str]
    # None if no write completed before the fault.
    throughput_share: float | None
    remarks: tuple[str, ...] = ()
    # The failed requests of the clients of the faulty member, which `errors` omits.
    own_errors: int = 0


@dataclass(frozen=True)
class Claim:
    """A member reported that it is the leader."""

    at: float
    member: int
    term: int


def longest_gap(acknowledged: Sequence[float], start: float, end: float) -> float:
    """The longest time without an acknowledgement that overlaps the interval. A gap still open at `end`
    counts."""
    first = max((at for at in acknowledged if at <= start), default=start)
    times = [first, *(at for at in acknowledged if start < at < end), end]
    return max(later - earlier for earlier, later in pairwise(times))


def rate(times: Sequence[float], interval: Interval) -> float:
    start, end = interval
    return sum(start <= at < end for at in times) / (end - start)


def analyze(
    records: Sequence[Record], timeline: Timeline, remarks: Sequence[str] = (), faulty: Record | None = None
) -> Trial:
    completed = [at for record in records for at in record.completed]
    before = rate(completed, timeline.before)
    return Trial(
        gap_s=max(longest_gap(record.acknowledged, timeline.fault, timeline.end) for record in records),
        recovered=all(rate(record.acknowledged, timeline.during) > 0 for record in records),
        errors=Counter(kind for record in records for at, kind in record.errors if at >= timeline.fault),
        throughput_share=rate(completed, timeline.during) / before if before else None,
        remarks=tuple(remarks),
        own_errors=sum(at >= timeline.fault for at, _ in faulty.errors) if faulty else 0,
    )


def elections(claims: Sequence[Claim], term: int) -> list[Claim]:
    """The first claim of each leader after `term`. A deposed leader may still claim an earlier term."""
    found = []
    for claim in sorted(claims, key=lambda claim: claim.at):
        if claim.term > term:
            found.append(claim)
            term = claim.term
    return found


def describe_new_leader(elected: Sequence[Claim], fault: float, leads_at_end: bool) -> str:
    if not elected:
        return "no leader"
    if len(elected) > 1:
        outcome = f"then {plural(len(elected) - 1, 'more election')}"
    else:
        outcome = "stayed" if leads_at_end else "then lost"
    return f"leader after {elected[0].at - fault:.1f} s, {outcome}"


def describe_leader_changes(elected: Sequence[Claim], first: Claim, fault: float) -> str:
    """`first` is the leader before the fault. Polling can miss a short-lived leader, but not its term."""
    changes = plural(len(elected), "leader change")
    if not elected:
        return changes
    terms = plural(elected[-1].term - first.term, "new term")
    return f"{changes} and {terms}, the first after {elected[0].at - fault:.1f} s"


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def duration(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else f"{seconds:.2f} s"


def gap_cell(trials: Sequence[Trial]) -> str:
    failed = [trial for trial in trials if not trial.recovered]
    if len(trials) == 1:
        return "**no recovery**" if failed else duration(trials[0].gap_s)
    if failed:
        return f"**no recovery** in {len(failed)} of {len(trials)} trials"
    gaps = [trial.gap_s for trial in trials]
    return f"{duration(statistics.median(gaps))}, worst {duration(max(gaps))} of {len(trials)}"


def cells(trials: Sequence[Trial]) -> list[str]:
    """The gap, the errors of all trials on the healthy members and on the faulty one, the median throughput
    share, and the remarks."""
    shares = [trial.throughput_share for trial in trials if trial.throughput_share is not None]
    remarks = Counter(remark for trial in trials for remark in trial.remarks)
    return [
        gap_cell(trials),
        f"{sum(trial.errors.total() for trial in trials):,}",
        f"{sum(trial.own_errors for trial in trials):,}",
        f"{statistics.median(shares):.0%}" if shares else "n/a",
        "; ".join(text if len(trials) == 1 else f"{text} ({count}×)" for text, count in remarks.items()),
    ]


def table(stores: Sequence[str], rows: Sequence[tuple[str, Sequence[Sequence[Trial]]]]) -> str:
    """Each row has a title and the trials of each store. No trials means that the measurement failed. The
    remarks follow as a list."""
    figure_names = ("longest gap", "failed requests", "failed on the faulty member", "throughput")
    columns = [f"{figure}: {store}" for figure in figure_names for store in stores]
    lines = [["fault", *columns], ["---", *["---:"] * len(columns)]]
    notes = []
    for title, results in rows:
        figures = (cells(trials) if trials else ["not measured", "n/a", "n/a", "n/a", ""] for trials in results)
        gaps, errors, own_errors, shares, remarks = zip(*figures, strict=True)
        lines.append([title, *gaps, *errors, *own_errors, *shares])
        notes += [f"- {title}, {store}: {text}." for store, text in zip(stores, remarks, strict=True) if text]
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return "\n".join([text, "", *notes]) if notes else text


def as_json(versions: dict[str, str], rows: Sequence[tuple[str, Sequence[Sequence[Trial]]]]) -> str:
    """The rows of `table` with every trial, for `bar_charts.py`. `versions` has the stores in their order."""
    faults = {
        title: {
            store: [vars(trial) for trial in trials] for store, trials in zip(versions, results, strict=True)
        }
        for title, results in rows
    }
    return json.dumps({"versions": versions, "faults": faults}, indent=1)
