"""What `compare` says of its runs. `python3 -m unittest discover bench` runs these."""

import importlib.machinery
import importlib.util
import sys
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))


def load(name):
    """A script without a suffix, as a module."""
    loader = importlib.machinery.SourceFileLoader(name, str(HERE / name))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader(name, loader))
    loader.exec_module(module)
    return module


compare = load("compare")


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


if __name__ == "__main__":
    unittest.main()
