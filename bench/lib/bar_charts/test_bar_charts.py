"""The charts of `bar_charts.py`. `python3 -m unittest discover bench` runs these."""

import json
import unittest
from collections import Counter
from typing import Any
from xml.etree import ElementTree

from bar_charts import LONGEST_BAR, Bar, Chart, chart_of, draw
from lib.failover.analysis import Trial, as_json


def compared(table: str, etcd: dict[str, float], pontoon: dict[str, float]) -> dict[str, Any]:
    return {
        "table": table,
        "setup": "3 members each.",
        "versions": {"etcd": "3.5.30", "pontoon": "0.1.0"},
        "workloads": {"put": {"etcd": {"medians": etcd}, "pontoon": {"medians": pontoon}}},
    }


def trial(gap_s: float, recovered: bool = True) -> Trial:
    return Trial(gap_s, recovered, Counter(timeout=1), 1.0)


class Charts(unittest.TestCase):
    def test_throughput_is_relative_to_the_reference(self) -> None:
        chart = chart_of(compared("throughput", {"throughput": 4000}, {"throughput": 14000}))
        self.assertEqual(chart.systems, ["etcd 3.5.30", "Pontoon 0.1.0"])
        self.assertEqual(chart.rows, {"put": [Bar(1, "4,000"), Bar(3.5, "14,000 (3.5×)")]})

    def test_latency_has_a_row_per_percentile(self) -> None:
        etcd, pontoon = {"p50": 2, "p99": 20, "p99.9": 40.0}, {"p50": 1, "p99": 5, "p99.9": 9.0}
        chart = chart_of(compared("latency", etcd, pontoon))
        self.assertEqual(list(chart.rows), ["put: p50", "put: p99", "put: p99.9"])
        self.assertEqual(chart.rows["put: p99"], [Bar(20, "20.0 ms"), Bar(5, "5.0 ms")])

    def test_failover_draws_no_bar_without_recovery(self) -> None:
        rows = [
            ("`kill`", [[trial(1), trial(9), trial(1.5)], [trial(0.03)]]),
            ("Loss", [[trial(7, recovered=False)], []]),
        ]
        chart = chart_of(json.loads(as_json({"etcd": "3.5.30", "Pontoon": "0.1.0"}, rows)))
        self.assertEqual(chart.rows["kill"], [Bar(1.5, "1.50 s"), Bar(0.03, "30 ms")])
        self.assertEqual(chart.rows["Loss"], [Bar(None, "no recovery"), Bar(None, "not measured")])

    def test_all_bars_share_one_scale(self) -> None:
        rows = {"a < b": [Bar(4, "4"), Bar(1, "1")], "c": [Bar(None, "none"), Bar(2, "2")]}
        svg = ElementTree.fromstring(draw(Chart("title", "caption", [], rows)))
        widths = [float(part.attrib["width"]) for part in svg if part.get("class", "").startswith("bar")]
        self.assertEqual(widths, [LONGEST_BAR, LONGEST_BAR / 4, LONGEST_BAR / 2])


if __name__ == "__main__":
    unittest.main()
