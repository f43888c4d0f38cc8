"""Tests of the encoding and the statistics in `overload.py`."""

import unittest

from overload import Sample, latency
from lib.overload.floods import field


class OverloadTest(unittest.TestCase):
    def test_fields_are_encoded_as_protobuf(self):
        self.assertEqual(field(3, field(1, 150)), b"\x1a\x03\x08\x96\x01")

    def test_latency_includes_failures_and_separates_nospace(self):
        samples = [Sample(0.002, None)] * 97
        self.assertEqual(latency(samples), "2")
        samples += [Sample(5, "timed out")] * 2 + [Sample(0.001, "etcdserver: mvcc: database space exceeded")]
        self.assertEqual(latency(samples), "5,000 (2.0% failed) (1.0% NOSPACE)")
