"""Turns what the clients recorded into the result of a trial. Nothing here does I/O or reads a clock.

All times are seconds on one monotonic clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from lib.client.gateway import Claim
from lib.common.markdown import plural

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
