"""Tests of which runs the soak passes."""

import random
import unittest

from lib.soak import tables


def window(minute, mib=200.0, files=70, disk=(500, 500, 500), p99=4.0, cpu=55.0, slowness=1.0):
    """The last of its three memory samples is an outlier. `slowness` is the machine's, and multiplies every duration."""
    samples = [
        {"m1": {"memory": mib * factor * 2**20, "disk": disk_mib * 2**20, "open_files": files, "threads": 12}}
        for factor, disk_mib in zip((1, 1, 7), disk)
    ]
    report = {
        "operations": 600_000,
        "missed": 0,
        "not_started": 0,
        "errors": {},
        "latency_ms": {"p50": 1.25 * slowness, "p99": p99 * slowness, "max": 30.0},
        "servers": {"cpu_us_per_op": cpu * slowness},
        "client_cpu_us_per_op": 8.0 * slowness,
    }
    return {"at_s": 60.0 * minute, "samples": samples, "report": report}


def hour(**figures):
    """Sixty windows. Each figure is a function of the hours that have passed."""
    return [window(minute, **{name: at(minute / 60) for name, at in figures.items()}) for minute in range(1, 61)]


def problems(windows):
    text, passed = tables.render(windows, {"grows": 5, "drifts": 10})
    found = [line.removeprefix("- ") for line in text.splitlines() if line.startswith("- ")]
    assert passed == (not found)
    return found


def failing(windows):
    return [problem.partition(":")[0] for problem in problems(windows)]


class Verdicts(unittest.TestCase):
    def test_hour_without_change_passes(self):
        self.assertEqual(failing(hour()), [])

    def test_memory_leak_fails(self):
        self.assertEqual(failing(hour(mib=lambda hours: 200 + 20 * hours)), ["memory, MiB"])

    def test_only_many_more_files_fail(self):
        self.assertEqual(failing(hour(files=lambda hours: 70 + 60 * hours)), ["open files and sockets"])
        self.assertEqual(failing(hour(files=lambda hours: 70 + 9 * hours)), [])

    def test_disk_usage_is_judged_by_its_peak(self):
        self.assertEqual(failing(hour(disk=lambda hours: (200, 220 + 40 * hours, 280))), [])
        self.assertEqual(failing(hour(disk=lambda hours: (200, 240, 280 + 16 * hours))), ["peak disk usage, MiB"])

    def test_machine_that_slows_down_passes(self):
        self.assertEqual(failing(hour(slowness=lambda hours: 1 + 0.3 * hours)), [])

    def test_drift_fails_even_if_the_machine_speeds_up(self):
        windows = hour(cpu=lambda hours: 55 * (1 + 0.12 * hours), slowness=lambda hours: 1 - 0.3 * hours)
        self.assertEqual(failing(windows), ["CPU, µs/op"])

    def test_noisy_latency_passes(self):
        runs = [random.Random(seed) for seed in range(20)]
        # A 95% interval is wrong in one of 20 runs.
        self.assertLessEqual(sum(bool(failing(hour(p99=lambda _: 4 + run.uniform(0, 9)))) for run in runs), 1)

    def test_short_run_fails(self):
        self.assertIn("a steady state needs 30 minutes", problems(hour()[:20])[0])

    def test_failed_requests_fail_unless_a_member_was_killed(self):
        windows = hour()
        windows[-1]["report"]["errors"] = {"Unavailable": 7}
        self.assertEqual(problems(windows), ["the window until 3600 s: 7 × Unavailable"])
        windows[-1]["killed"] = "m1"
        self.assertEqual(problems(windows), [])

    def test_only_a_killed_leader_excuses_an_election(self):
        windows = hour()
        windows[-1].update(failed=[], killed="m1", killed_leader=False, elections=1, alarms=[])
        self.assertIn("although no leader was killed", problems(windows)[0])
        windows[-1].update(killed_leader=True, alarms=["NOSPACE"])
        self.assertEqual(problems(windows), ["the window until 3600 s: alarm NOSPACE"])
