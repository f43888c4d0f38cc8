"""Tests of the tables of `bench/compare`."""

import unittest

from lib.compare import tables


def results(etcd, pontoon):
    def reports(runs):
        good = {"operations": 1000, "errors": {}, "missed": 0, "not_started": 0, "steal_percent": 0}
        return [{**good, **run} for run in runs]

    runs = {"etcd": reports(etcd), "Pontoon": reports(pontoon)}
    return {"suite": "quiet", "versions": {"etcd": "3.5", "Pontoon": "1"}, "workloads": {"put": runs}}


class Tables(unittest.TestCase):
    def test_row_has_both_medians_and_their_ratio(self):
        etcd = [{"cpu_ms_per_s": cpu} for cpu in (900, 1000, 5000)]
        lines = tables.workload_table(results(etcd, [{"cpu_ms_per_s": 250}])).splitlines()
        self.assertEqual(lines[0], "| workload | CPU, ms/s: etcd | Pontoon | ratio |")
        self.assertEqual(lines[2], "| put | 1,000.0 | 250.0 | 0.25× |")

    def test_rate_that_was_not_sustained_is_reported(self):
        (problem,) = tables.problems(results([{"not_started": 200}], [{}]))
        self.assertIn("put, etcd: the rate was not sustained", problem)

    def test_steal_time_is_reported_only_if_it_affects_the_median(self):
        etcd, pontoon = ([{"steal_percent": share} for share in shares] for shares in ([0, 30, 1], [4, 9, 30]))
        self.assertEqual(list(tables.problems(results(etcd, pontoon))), ["put, Pontoon: 9% steal time"])
