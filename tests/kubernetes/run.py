#!/usr/bin/env python3
"""Tests the Helm chart on the cluster of cluster.py, under the restricted Pod Security Standard."""

from __future__ import annotations

import argparse
import functools
import sys
import time
from collections.abc import Callable

import scenarios
from cluster import LOGS
from commands import Failure
from random_steps import random_steps_lose_no_write
from release import create_namespace, save_diagnostics


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="selects the random steps")
    parser.add_argument("--filter", default="", help="runs only the tests whose names contain this string")
    options = parser.parse_args()
    fixed = [
        scenarios.api_server_accepts_every_option,
        scenarios.secured_store_is_archived_and_restored,
        scenarios.peer_port_refuses_a_certificate_for_another_name,
        scenarios.data_survives_a_stop_and_a_reinstall,
        scenarios.members_restart_without_the_api_server,
        scenarios.chart_adopts_the_volumes_of_the_old_manifests,
    ]
    tests: dict[str, Callable[[], None]] = {
        random_steps_lose_no_write.__name__: functools.partial(random_steps_lose_no_write, options.seed),
        **{test.__name__: test for test in fixed},
    }
    selected = [name for name in tests if options.filter in name]
    if not selected:
        parser.error(f"--filter matches none of: {', '.join(tests)}")

    print(f"seed {options.seed}")
    create_namespace()
    for name in selected:
        print(name, flush=True)
        started = time.monotonic()
        try:
            tests[name]()
        except Failure as failure:
            save_diagnostics()
            print(f"\nFAILED: {failure}\nSee the logs in {LOGS}. To repeat: just test-kubernetes {options.seed} {name}")
            return 1
        print(f"  passed in {time.monotonic() - started:.0f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
