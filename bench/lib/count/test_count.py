"""How `count` reads a profile, and when it reports a regression."""

import unittest

from lib.common.scripts import load

count = load("count")

PROFILE = """\
fn=one
cfn=mi_malloc_aligned
calls=3 0
0 120
cfn=tokio::runtime::task::raw::poll
calls=2 0
0 500

fn=mi_malloc_aligned
cfn=mi_theap_malloc_aligned
calls=3 0
0 100

fn=other
cfn=mi_realloc_aligned
calls=4 0
0 300

totals: 1000
"""


class Counts(unittest.TestCase):
    def test_calls_are_summed_over_callers(self):
        self.assertEqual(count.parse_profile(PROFILE), {"instructions": 1000, "allocations": 7, "wake-ups": 2})

    def test_renamed_function_is_an_error_instead_of_zero(self):
        with self.assertRaisesRegex(SystemExit, "no wake-ups"):
            count.parse_profile(PROFILE.replace("raw::poll", "raw::run"))

    def test_two_percent_is_a_regression(self):
        counts = {str(value): {"instructions": value} for value in (900, 1019, 1020)}
        baseline = {name: {"instructions": 1000} for name in counts}
        self.assertEqual(count.regressions(counts, baseline), ["1020"])
