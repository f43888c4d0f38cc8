"""The arithmetic and the cgroup settings of `scaling.py`. `python3 -m unittest discover bench` runs these."""

import unittest
from pathlib import Path

from lib.common.cgroups import find_cpu_controller, limit_files
from lib.common.clusters import Failed
from lib.scaling.analysis import Run, Sample, other_bottlenecks, ratio, run_between, share_used, spread, table


def report(**fields):
    defaults = {"operations": 100, "errors": {}, "missed": 0, "not_started": 0}
    return defaults | {"ops_per_s": 1000, "client_cpu_us_per_op": 10} | fields


def problems(**fields):
    return list(Run([], 1, [report(**fields)]).problems())


class Runs(unittest.TestCase):
    def test_cpu_and_idle_time_cover_only_the_window(self):
        run = run_between(Sample(10, [5, 1], 1000, 4000), Sample(12, [6, 1.5], 1100, 4400), [])
        self.assertEqual((run.cores, run.idle), ([0.5, 0.25], 0.25))

    def test_rate_sums_the_generators_and_skips_the_first_second(self):
        counts = [(999, 10, 30), (0, 100, 100)]
        reports = [report(seconds=[{"operations": count} for count in seconds]) for seconds in counts]
        self.assertEqual(Run([], 1, reports).rate, 120)

    def test_every_watcher_must_receive_every_put(self):
        watch = {"writes": {"operations": 20}, "settings": {"watchers": 5}}
        self.assertEqual(problems(**watch, operations=95, events_missing=0), [])
        self.assertEqual(problems(**watch, events_missing=1), ["watchers received 99 of 100 events"])

    def test_unsent_puts_are_compared_with_puts_and_not_with_events(self):
        watch = {"writes": {"operations": 10}, "settings": {"watchers": 1000}, "events_missing": 0}
        self.assertEqual(problems(**watch, not_started=10), ["only 10 of 20 scheduled puts were sent"])
        self.assertEqual(problems(not_started=1), [])

    def test_saturated_machine_is_a_problem(self):
        self.assertEqual(list(Run([], 0.02, []).problems()), ["the machine was only 2% idle"])

    def test_errors_and_missing_keys_are_problems(self):
        found = problems(errors={"Unavailable": 2}, missed=3)
        self.assertEqual(found, ["2 requests failed with Unavailable", "3 reads found no key"])


class Bottlenecks(unittest.TestCase):
    def test_each_store_needs_one_saturated_member(self):
        run = Run([0.5, 0.1, 0.1, 0.2, 0.4, 0.2], 1, [])
        self.assertAlmostEqual(share_used(run, 0.5, store_size=3), 0.8)
        self.assertAlmostEqual(share_used(run, 0.5, store_size=1), 0.2)

    def test_each_other_bottleneck_is_reported(self):
        def found(cores=0.5, generator_us=10):
            run = Run([cores], 1, [report(), report(client_cpu_us_per_op=generator_us)])
            return list(other_bottlenecks([run], 0.5, 1))

        self.assertEqual(found(), [])
        self.assertEqual(found(cores=0.4), ["the busiest node of a store used only 80% of its CPU share"])
        self.assertEqual(found(generator_us=900), ["a single-threaded load generator used 90% of a core"])


class Markdown(unittest.TestCase):
    def test_cells_use_medians(self):
        self.assertEqual(spread([9000, 1000, 2000], 0), "2,000 (1,000–9,000)")
        self.assertEqual(ratio([3, 3, 90], [1, 2, 2]), "1.50×")

    def test_table_has_a_separator_for_each_column(self):
        self.assertEqual(table(["a", "b"], [[1, "x"]]), "| a | b |\n|---|---|\n| 1 | x |")


class Cgroups(unittest.TestCase):
    def test_v1_cpu_controller_wins_on_a_hybrid_machine(self):
        unified = "cgroup2 /cg/unified cgroup2 rw 0 0\ncgroup /cg/cpuset cgroup rw,cpuset 0 0\n"
        hybrid = unified + "cgroup /cg/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n"
        self.assertEqual(find_cpu_controller(hybrid), (Path("/cg/cpu,cpuacct"), 1))
        self.assertEqual(find_cpu_controller(unified), (Path("/cg/unified"), 2))
        with self.assertRaises(Failed):
            find_cpu_controller("proc /proc proc rw 0 0\n")

    def test_quota_is_the_share_of_the_period(self):
        v1 = {"cpu.cfs_period_us": "40000", "cpu.cfs_quota_us": "5000"}
        self.assertEqual(limit_files(1, 0.125, 40_000), v1)
        self.assertEqual(limit_files(2, 0.125, 40_000), {"cpu.max": "5000 40000"})


if __name__ == "__main__":
    unittest.main()
