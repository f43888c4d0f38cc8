"""Decides whether a figure of the soak is steady or grows. Nothing here does I/O or reads a clock.

A slope over the whole run has two faults: caches that fill look like a leak, and a sawtooth hides one. Therefore the
first third of the run is left for the figure to settle, and the limit applies to the rest, the steady state. Its windows
are averaged in blocks, which cancels a sawtooth whose period is close to the block size.

Growth that lasts until the end of the run counts as a leak, because the figures cannot show that it would stop.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections.abc import Sequence
from statistics import fmean, median
from typing import NamedTuple

# A time in seconds, and the figure's value.
Point = tuple[float, float]

HOUR_S = 3600
# This leaves a steady state of 20 minutes, in which 5% per hour is less than 2%: any less would be lost in the noise.
SHORTEST_S = 1800
# The fewest points that give a slope a 95% confidence interval.
FEWEST_BLOCKS = 5
# Each third of the run needs a slope of its own.
FEWEST_WINDOWS = 3 * FEWEST_BLOCKS
# 95% of a normal distribution is within this many standard deviations of its mean.
CONFIDENCE = 1.96


class Outcome(enum.Enum):
    # The slope's whole confidence interval is within the limit.
    STEADY = enum.auto()
    # The slope of the steady state or of the whole run is within the limit, but the interval is not.
    NOISY = enum.auto()
    # The slope exceeds the limit, but its interval includes zero.
    UNCERTAIN = enum.auto()
    # The figure leveled off too late, or not clearly.
    UNSETTLED = enum.auto()
    TOO_SHORT = enum.auto()
    GROWS = enum.auto()

    @property
    def passes(self) -> bool:
        return self in (Outcome.STEADY, Outcome.NOISY)


class Slope(NamedTuple):
    """Growth per hour, with its 95% confidence interval."""

    estimate: float
    low: float
    high: float

    def exceeds(self, limit: float) -> bool:
        """Whether the growth is above the limit, and is not noise."""
        return self.estimate > limit and self.low > 0


class Verdict(NamedTuple):
    outcome: Outcome
    # Of the steady state, in percent of the run's median. A run that is too short has none.
    slope: Slope | None


def judge(points: Sequence[Point], limit_percent: float, tolerance: float = 0, *, blocks: bool = True) -> Verdict:
    """Judges a figure by its value in each window. It may grow by `limit_percent` of its median per hour, or by
    `tolerance` in its own unit, whichever is more. Turn off `blocks` for a figure with much random noise: some block
    size would give it a narrow interval by chance."""
    if len(points) < FEWEST_WINDOWS or points[-1][0] < SHORTEST_S:
        return Verdict(Outcome.TOO_SHORT, None)
    one_percent = median(value for _, value in points) / 100
    limit = max(limit_percent * one_percent, tolerance)
    third = len(points) // 3
    fit = block_slope if blocks else theil_sen
    whole, steady = theil_sen(points), fit(points[third:])

    if steady.exceeds(limit):
        end = fit(points[-third:])
        leveled_off_late = end.high <= limit and end.high < steady.low
        outcome = Outcome.UNSETTLED if leveled_off_late else Outcome.GROWS
    elif steady.estimate > limit:
        # The whole run has more windows, and filling caches only add to its slope.
        outcome = Outcome.UNCERTAIN if max(whole.estimate, fit(points).estimate) > limit else Outcome.NOISY
    elif steady.high <= limit:
        outcome = Outcome.STEADY
    else:
        # Noise can flatten a part of a leak. So if the whole run grows, the growth must clearly have slowed.
        slowed = steady.high < fit(points[:third]).estimate
        outcome = Outcome.UNSETTLED if whole.exceeds(limit) and not slowed else Outcome.NOISY
    return Verdict(outcome, Slope(*(hourly / one_percent if one_percent else 0.0 for hourly in steady)))


def block_slope(points: Sequence[Point]) -> Slope:
    """The slope of block averages. The block size with the narrowest interval cancels a sawtooth best."""
    sizes = range(1, len(points) // FEWEST_BLOCKS + 1)
    return min((theil_sen(averages(points, size)) for size in sizes), key=lambda slope: slope.high - slope.low)


def averages(points: Sequence[Point], size: int) -> list[Point]:
    """The average of each block of `size` points. The last block ends with the last point."""
    blocks = (points[start : start + size] for start in range(len(points) % size, len(points), size))
    return [(fmean(at_s for at_s, _ in block), fmean(value for _, value in block)) for block in blocks]


def theil_sen(points: Sequence[Point]) -> Slope:
    """The median of the slopes between all pairs of points, which outliers do not move. The interval follows from
    Kendall's variance of the number of rising pairs (Sen 1968, section 6; without ties)."""
    pairs = itertools.combinations(points, 2)
    slopes = sorted(HOUR_S * (y2 - y1) / (x2 - x1) for (x1, y1), (x2, y2) in pairs)
    count = len(points)
    within = CONFIDENCE * math.sqrt(count * (count - 1) * (2 * count + 5) / 18)
    outside = max(0, math.floor((len(slopes) - within) / 2))
    return Slope(median(slopes), slopes[outside], slopes[-1 - outside])
