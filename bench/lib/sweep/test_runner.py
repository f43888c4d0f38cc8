"""Tests of the sweep's row selection and failure handling, with groups that start no members."""

import time
import unittest
from pathlib import Path

from lib.cluster.builds import PONTOON, Build
from lib.cluster.cluster import Cluster
from lib.sweep import runner
from lib.sweep.groups.group import Group, Row, Settings
from lib.sweep.operations import GROUPS

CLUSTER = Cluster(Build(PONTOON, Path()))
SETTINGS = Settings(1.0, memoryview(b""))


class Stub(Group):
    restarts = 0

    def recover(self):
        self.restarts += 1


def fail(_):
    raise OSError("reset")


class RunnerTest(unittest.TestCase):
    def failures(self, *rows):
        self.group = Stub(CLUSTER, SETTINGS)
        return [result.failure for _, result in runner.run(self.group, rows, timeout_s=0.5)]

    def test_plan_adds_set_up_and_indirect_dependencies(self):
        compact = Row("compact", id)
        defrag = Row("defrag", id, needs=compact)
        rows = [Row("load", id, is_set_up=True), Row("list", id), compact, defrag, Row("save", id, needs=defrag)]
        planned = runner.plan([*rows, Row("later", id, is_set_up=True)], lambda row: row.name == "save")
        self.assertEqual([row.name for row in planned], ["load", "compact", "defrag", "save"])

    def test_failed_row_skips_only_its_dependents(self):
        save = Row("save", fail)
        failures = self.failures(save, Row("restore", id, needs=save), Row("list", id))
        self.assertEqual(failures, ["OSError: reset", "skipped: a row that it needs failed", ""])
        self.assertEqual(self.group.restarts, 1)

    def test_failed_set_up_skips_the_group(self):
        failures = self.failures(Row("load", fail, is_set_up=True), Row("list", id))
        self.assertEqual(failures, ["OSError: reset", "skipped: the set-up failed"])

    def test_timeout_interrupts_a_blocked_row(self):
        failures = self.failures(Row("stall", lambda _: time.sleep(60)), Row("list", id))
        self.assertEqual(failures, ["timed out after 0.5 s", ""])

    def test_rows_have_unique_names_and_follow_their_dependencies(self):
        for group in GROUPS.values():
            rows = group(CLUSTER, SETTINGS).rows()
            self.assertEqual(len({row.name for row in rows}), len(rows))
            for index, row in enumerate(rows):
                self.assertIn(row.needs, [None, *rows[:index]])
