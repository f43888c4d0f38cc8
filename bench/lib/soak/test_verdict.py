"""The soak's verdict on synthetic runs. `python3 -m unittest discover bench` runs these."""

import math
import random
import unittest
from collections.abc import Callable

from lib.soak.verdict import Outcome, judge, theil_sen

# The value of a figure at each minute of a run.
Shape = Callable[[float], float]

LEVEL = 200.0
LIMIT = 5.0
# In percent of LEVEL per hour.
LEAKS = (6, 10, 25, 100, 1000)
# In minutes. Compactions need not coincide with windows.
PERIODS = (2, 2.5, 3, 4, 5.5, 7.3)
# One-minute windows turn this period into a beat of 21 minutes, which no block cancels.
BEAT = 2.1


def leak(percent_per_hour: float) -> Shape:
    return lambda minute: LEVEL * percent_per_hour / 100 * minute / 60


def cache(full_at: float) -> Shape:
    return lambda minute: -LEVEL / 2 * max(0, 1 - minute / full_at)


def slowing_cache(minute: float) -> float:
    return -LEVEL / 2 * math.exp(-minute / 5)


def sawtooth(period: float, phase: float = 0) -> Shape:
    return lambda minute: LEVEL / 5 * ((minute / period + phase) % 1 - 0.5)


def noise(deviation: float, seed: int) -> Shape:
    generator = random.Random(seed)
    return lambda _: generator.gauss(0, deviation)


def outcome(*shapes: Shape, minutes: int = 60, window: int = 1, tolerance: float = 0) -> Outcome:
    """The outcome for the sum of LEVEL and the shapes."""
    ends = range(window, minutes + 1, window)
    points = [(60.0 * minute, LEVEL + sum(shape(minute) for shape in shapes)) for minute in ends]
    return judge(points, LIMIT, tolerance).outcome


class SteadyRuns(unittest.TestCase):
    def test_constant_and_falling_figures_pass(self) -> None:
        self.assertIs(outcome(), Outcome.STEADY)
        self.assertIs(outcome(leak(-50)), Outcome.STEADY)
        self.assertIs(outcome(lambda _: -LEVEL), Outcome.STEADY)

    def test_growth_within_the_limit_or_the_tolerance_passes(self) -> None:
        self.assertIs(outcome(leak(4.9)), Outcome.STEADY)
        self.assertIs(outcome(leak(10), tolerance=21), Outcome.STEADY)

    def test_caches_that_fill_and_level_off_pass(self) -> None:
        for minutes, full_at in ((30, 10), (60, 10), (60, 20)):
            for seed in range(20):
                with self.subTest(minutes=minutes, full_at=full_at, seed=seed):
                    self.assertTrue(outcome(cache(full_at), noise(0.5, seed), minutes=minutes).passes)
        self.assertIs(outcome(slowing_cache), Outcome.STEADY)

    def test_sawtooth_passes(self) -> None:
        for period in PERIODS:
            for phase in (0, 0.25, 0.5, 0.75):
                with self.subTest(period=period, phase=phase):
                    self.assertTrue(outcome(sawtooth(period, phase)).passes)
                    self.assertTrue(outcome(sawtooth(period, phase), cache(15)).passes)

    def test_slow_beat_is_not_reported_as_a_leak(self) -> None:
        for phase in (0, 0.25, 0.5, 0.75):
            with self.subTest(phase=phase):
                self.assertTrue(outcome(sawtooth(BEAT, phase)).passes)
                self.assertIsNot(outcome(sawtooth(BEAT, phase), cache(15)), Outcome.GROWS)


class Leaks(unittest.TestCase):
    def test_steady_leaks_fail(self) -> None:
        for size in (5.2, *LEAKS):
            for minutes in (30, 60):
                with self.subTest(size=size, minutes=minutes):
                    self.assertIs(outcome(leak(size), minutes=minutes), Outcome.GROWS)

    def test_leaks_under_a_warmup_fail(self) -> None:
        for size in LEAKS:
            for warmup in (cache(10), cache(20), slowing_cache):
                with self.subTest(size=size):
                    self.assertIs(outcome(leak(size), warmup), Outcome.GROWS)

    def test_leaks_under_a_sawtooth_fail(self) -> None:
        for size in LEAKS[1:]:
            for period in (*PERIODS, BEAT):
                for phase in (0, 0.25, 0.5, 0.75):
                    with self.subTest(size=size, period=period, phase=phase):
                        self.assertFalse(outcome(leak(size), sawtooth(period, phase)).passes)
                        self.assertFalse(outcome(leak(size), sawtooth(period, phase), cache(15)).passes)

    def test_small_leak_under_a_regular_sawtooth_fails(self) -> None:
        for period in (2, 3, 4, 8):
            with self.subTest(period=period):
                self.assertIs(outcome(leak(6), sawtooth(period)), Outcome.GROWS)

    def test_noise_is_not_mistaken_for_leveling_off(self) -> None:
        for seed in range(100):
            with self.subTest(seed=seed):
                self.assertFalse(outcome(leak(7), noise(1, seed)).passes)

    def test_leak_that_starts_halfway_fails(self) -> None:
        self.assertIs(outcome(lambda minute: leak(20)(max(0, minute - 30))), Outcome.GROWS)


class RunsWithoutSteadyState(unittest.TestCase):
    def test_short_run_does_not_pass(self) -> None:
        for minutes in (1, 10, 29):
            self.assertIs(outcome(minutes=minutes), Outcome.TOO_SHORT)
        self.assertFalse(Outcome.TOO_SHORT.passes)

    def test_run_with_few_windows_does_not_pass(self) -> None:
        self.assertIs(outcome(window=10), Outcome.TOO_SHORT)

    def test_cache_that_fills_late_does_not_pass(self) -> None:
        self.assertIs(outcome(cache(40)), Outcome.UNSETTLED)
        self.assertFalse(Outcome.UNSETTLED.passes)

    def test_cache_that_never_fills_counts_as_a_leak(self) -> None:
        self.assertIs(outcome(cache(90)), Outcome.GROWS)


class Slopes(unittest.TestCase):
    def test_outliers_and_noise_do_not_move_the_slope_far(self) -> None:
        generator = random.Random(7)
        values = [100 + 6 * minute / 60 + generator.gauss(0, 2) for minute in range(60)]
        for minute in (3, 31, 50, 51, 58):
            values[minute] *= 20
        slope = theil_sen([(60 * minute, value) for minute, value in enumerate(values)])
        self.assertAlmostEqual(slope.estimate, 6, delta=2)
        self.assertTrue(slope.low < 6 < slope.high)

    def test_interval_contains_the_true_slope_in_95_percent_of_runs(self) -> None:
        generator, misses = random.Random(7), 0
        for _ in range(400):
            slope = theil_sen([(60 * minute, 100 + 6 * minute / 60 + generator.gauss(0, 5)) for minute in range(60)])
            misses += not slope.low <= 6 <= slope.high
        self.assertTrue(8 <= misses <= 36, misses)
