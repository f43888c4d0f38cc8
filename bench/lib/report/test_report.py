"""Tests of how `bench/report` rewrites docs/benchmarks.md."""

import unittest
from pathlib import Path

from lib.cluster.builds import PONTOON, Build
from lib.cluster.cluster import Cluster
from lib.common.command import ROOT, Failed
from lib.report import large_stores
from lib.report.page import replace_section
from lib.report.sections import SECTIONS
from lib.sweep.groups.group import Settings
from lib.sweep.operations import GROUPS


class Page(unittest.TestCase):
    def test_only_the_named_section_changes(self):
        page = "top\n<!-- begin a -->\nold\n<!-- end a -->\n<!-- begin b -->\nkept\n<!-- end b -->\n"
        self.assertEqual(replace_section(page, "a", "new"), page.replace("\nold\n", "\n\nnew\n\n"))

    def test_missing_or_swapped_markers_fail(self):
        for page in ("", "<!-- begin a -->", "<!-- end a --><!-- begin a -->"):
            with self.subTest(page), self.assertRaises(Failed):
                replace_section(page, "a", "new")

    def test_every_table_of_the_manual_is_generated(self):
        page = (ROOT / "docs/benchmarks.md").read_text()
        for name in SECTIONS:
            page = replace_section(page, name, "")
        self.assertNotIn("|---", page)


class LargeStores(unittest.TestCase):
    def test_selected_rows_exist_in_the_sweep(self):
        cluster, settings = Cluster(Build(PONTOON, Path())), Settings(1.0, memoryview(b""))
        names = {f"{label}: {row.name}" for label, group in GROUPS.items() for row in group(cluster, settings).rows()}
        self.assertEqual(set(large_stores.TITLES) - names, set())

    def test_slower_operation_is_listed_even_if_it_is_not_selected(self):
        def row(name, ours):
            result = {"unit": "s", "failure": "", "cpu_s": 1.0}
            return {"name": name, "medians": {"etcd": {**result, "value": 2.0}, PONTOON: {**result, "value": ours}}}

        rows = [*(row(name, 1.0) for name in large_stores.TITLES), row("logins", 3.0)]
        slower = large_stores.render({"rows": rows}).split("\n\n")[-1].splitlines()[2:]
        self.assertEqual(slower, ["| logins | 2.00 | 3.00 | 1.50× | 1.00× |"])
