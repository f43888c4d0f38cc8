"""What `compare` says of its runs. `python3 -m unittest discover bench` runs these."""

import unittest

from lib.common.scripts import load

compare = load("compare")
parse = compare.compare_etcdctl.parse


class Shortages(unittest.TestCase):
    def notes(self, etcd, pontoon):
        systems = {"etcd": etcd, "pontoon": pontoon}
        runs = {name: [{"stolen_percent": share} for share in shares] for name, shares in systems.items()}
        return list(compare.shortages({"put, 1": runs}))

    def test_cores_that_were_not_there_are_told(self):
        (note,) = self.notes([1, 0, 2], [4, 9, 30])
        self.assertIn("put, 1", note)
        self.assertIn("etcd 1 %, pontoon 9 %", note)

    def test_one_bad_run_of_three_moves_no_median(self):
        self.assertEqual(self.notes([0, 1, 0], [0, 30, 1]), [])


class Tables(unittest.TestCase):
    def test_row_has_both_medians_and_their_ratio(self) -> None:
        rates = {"etcd": [900, 1000, 5000], "pontoon": [3290]}
        systems = {name: [{"ops_per_s": rate} for rate in runs] for name, runs in rates.items()}
        lines = compare.markdown({"put, 1": systems}, [compare.THROUGHPUT]).splitlines()
        self.assertEqual(lines[0], "| workload | throughput, ops/s: etcd | pontoon | ratio |")
        self.assertEqual(lines[2], "| put, 1 | 1,000 | 3,290 | **3.29×** |")

    def test_rate_that_was_not_sustained_is_reported(self) -> None:
        report = {"operations": 1000, "errors": {}, "missed": 0, "not_started": 0}
        systems = {"etcd": [{**report, "not_started": 200}], "pontoon": [report]}
        (problem,) = compare.problems("latency", {"put": systems})
        self.assertIn("put, etcd: did not sustain the rate", problem)


class CheckPerf(unittest.TestCase):
    PASSED = "PASS: Throughput is 14901 writes/s\nPASS: Slowest request took 0.250000s\nPASS: Stddev is 0.015625s\nPASS\n"
    FAILED = (
        " 60 / 60 Boooom! 100.00% 1m0s\nFAIL: too many errors\nFAIL: ERROR(etcdserver: too many requests) -> 12\n"
        "FAIL: Throughput too low: 4210 writes/s\nSlowest request took too long: 1.500000s\n"
        "Stddev too high: 0.125000s\nFAIL\n"
    )

    def test_passed_check_is_parsed(self) -> None:
        expected = {"ops_per_s": 14901, "latency_ms": {"max": 250, "stddev": 15.625}, "errors": {}}
        self.assertEqual(parse(self.PASSED), expected)

    def test_failed_check_is_a_result(self) -> None:
        report = parse(self.FAILED)
        self.assertEqual((report["ops_per_s"], report["latency_ms"]), (4210, {"max": 1500, "stddev": 125}))
        self.assertEqual(report["errors"], {"etcdserver: too many requests": 12})

    def test_output_without_a_result_fails(self) -> None:
        with self.assertRaisesRegex(compare.Failed, "context deadline exceeded"):
            parse("Error: context deadline exceeded")

    def test_errors_and_the_rate_limit_are_reported(self) -> None:
        systems = {"etcd": [parse(self.FAILED)], "pontoon": [parse(self.PASSED)]}
        errors, limit = compare.problems("third-party", {"perf": systems})
        self.assertEqual(errors, "perf, etcd: 12 × etcdserver: too many requests")
        self.assertIn("pontoon: reached etcdctl's rate limit", limit)


if __name__ == "__main__":
    unittest.main()
