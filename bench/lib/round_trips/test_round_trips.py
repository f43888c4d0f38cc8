"""The pure parts of `round_trips.py`. `python3 -m unittest discover bench` runs these."""

import argparse
import unittest
from itertools import islice

from round_trips import Result, is_renewed, pauses, positive_list, table


def first_pauses(seed, round_trip_s):
    return list(islice(pauses(seed, round_trip_s), 1000))


class RoundTrips(unittest.TestCase):
    def test_table_divides_each_latency_by_its_own_round_trip(self):
        columns = {
            "2 ms": {"put, leader": [Result(0.003, 0.002), Result(0.003, 0.003)]},
            "60 ms": {"put, leader": [Result(0.066, 0.06), Result(0.12, 0.06)]},
        }
        expected = [
            "| | 2 ms | 60 ms |",
            "|---|---|---|",
            "| put, leader | 1.50 (1.00) | 1.10 (2.00) |",
            "| measured round trip | 2.50 ms | 60.00 ms |",
        ]
        self.assertEqual(table(columns).splitlines(), expected)

    def test_seed_determines_pauses(self):
        self.assertEqual(first_pauses("1/0", 0.06), first_pauses("1/0", 0.06))
        self.assertNotEqual(first_pauses("1/0", 0.06), first_pauses("1/1", 0.06))

    def test_pauses_span_two_round_trips_or_20_ms(self):
        self.assertAlmostEqual(max(first_pauses("1/0", 0.06)), 0.12, delta=0.001)
        self.assertAlmostEqual(max(first_pauses("1/0", 0.002)), 0.02, delta=0.001)

    def test_renewal_needs_a_positive_ttl(self):
        self.assertTrue(is_renewed(b'{"result":{"ID":"1","TTL":"60"}}\n'))
        for body in (b"", b'{"result":{"ID":"1"}}\n', b'{"error":{"message":"no leader"}}'):
            self.assertFalse(is_renewed(body), body)

    def test_round_trips_must_be_positive_numbers(self):
        self.assertEqual(positive_list("0.5,60"), [0.5, 60])
        for text in ("", "2,", "0", "-1", "nan", "inf", "2ms"):
            with self.subTest(text), self.assertRaises(argparse.ArgumentTypeError):
                positive_list(text)
