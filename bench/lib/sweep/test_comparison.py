"""Tests of the sweep's marks and tables."""

import unittest

from lib.sweep import tables
from lib.sweep.comparison import Comparison
from lib.sweep.meter import Result
from lib.cluster.builds import BASELINE, ETCD, PONTOON


def row(etcd, baseline, pontoon):
    return Comparison("row", {ETCD: [etcd], BASELINE: [baseline], PONTOON: [pontoon]})


class ComparisonTest(unittest.TestCase):
    def test_any_loss_to_etcd_is_marked(self):
        self.assertEqual(row(Result(1.0), Result(2.0), Result(1.01)).marks(), ["LOSS"])
        self.assertEqual(row(Result(2.0, cpu_s=1.0), Result(1.0), Result(1.0, cpu_s=2.0)).marks(), ["CPU LOSS"])

    def test_baseline_has_a_tolerance_of_five_percent(self):
        self.assertEqual(row(Result(2.0), Result(1.0), Result(1.04)).marks(), [])
        self.assertEqual(row(Result(2.0), Result(1.0), Result(1.06)).marks(), ["SLOWER"])

    def test_different_digests_and_hashes_are_errors(self):
        self.assertEqual(row(Result(digest="1"), Result(digest="2"), Result(digest="2")).errors(), ["RESULTS DIFFER"])
        self.assertEqual(row(Result(), Result(hashkv=0), Result(hashkv=1)).errors(), ["HASHKV DIFFERS"])
        self.assertEqual(row(Result(), Result(hashkv=1), Result(hashkv=1)).errors(), [])

    def test_only_a_failure_of_pontoon_is_an_error(self):
        survived = row(
            Result(failure="OOM-killed during the list"), Result(failure="timed out"), Result(1.0, digest="1")
        )
        self.assertEqual(survived.errors(), [])
        self.assertEqual(survived.marks(), ["etcd OOM-killed", "baseline failed"])
        self.assertEqual(row(Result(1.0), Result(1.0), Result(failure="timed out")).errors(), ["FAILED"])

    def test_repetitions_give_the_median_unless_one_failed(self):
        runs = [Result(1.0), Result(9.0), Result(2.0)]
        self.assertEqual(Comparison("row", {PONTOON: runs}).figure(PONTOON, "value"), 2.0)
        self.assertIsNone(Comparison("row", {PONTOON: [*runs, Result(failure="crash")]}).figure(PONTOON, "value"))

    def test_table_shows_a_row_with_a_missing_system(self):
        partial = Comparison("row", {ETCD: [Result(2.0)], PONTOON: [Result(1.0)]})
        line = tables.tables([partial], [ETCD, BASELINE, PONTOON]).splitlines()[2]
        self.assertEqual(line.split()[:6], ["row", "2.000", "-", "1.000", "0.50×", "-"])
