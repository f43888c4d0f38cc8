#!/usr/bin/env python3
"""Tests the Helm chart on the cluster of cluster.py, under the restricted Pod Security Standard."""

from __future__ import annotations

import argparse
import functools
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import disasters
import manual
import scenarios
from cluster import LOGS
from commands import Failure
from random_steps import random_steps_lose_no_write
from release import create_namespace, save_diagnostics

# The fixed scenarios mostly wait for pods, and each has its own releases. The pods of a third would saturate two cores.
CONCURRENT_TESTS = 2


def failure_of(name: str, test: Callable[[], None], seed: int) -> str | None:
    """Runs a test. If it fails, returns its name and the cause in one line."""
    started = time.monotonic()
    try:
        test()
    except Failure as failure:
        print(f"\n{name} FAILED: {failure}\nSee the logs in {LOGS}. To repeat: just test-kubernetes {seed} {name}")
        save_diagnostics()
        return f"{name}: {' '.join(str(failure).split())}"
    print(f"{name} passed in {time.monotonic() - started:.0f} s", flush=True)
    return None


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
        disasters.kept_volumes_survive_the_loss_of_the_last_voter,
        disasters.lost_majority_is_recovered_once,
        disasters.clone_waits_until_it_is_adopted,
        disasters.release_of_the_previous_chart_upgrades,
        manual.running_release_is_drilled_and_restored,
    ]
    tests: dict[str, Callable[[], None]] = {
        random_steps_lose_no_write.__name__: functools.partial(random_steps_lose_no_write, options.seed),
        **{test.__name__: test for test in fixed},
    }
    selected = [name for name in tests if options.filter in name]
    if not selected:
        parser.error(f"--filter matches none of: {', '.join(tests)}")

    print(f"seed {options.seed}")
    # Polling with kubectl must not take CPU time from the pods.
    os.nice(5)
    create_namespace()
    # The random steps run alone, because they expect every read to succeed at the first attempt. So do the manual's
    # commands, which need a release name that another test uses.
    exclusive = [random_steps_lose_no_write.__name__, manual.running_release_is_drilled_and_restored.__name__]
    alone = [[name] for name in exclusive if name in selected]
    results: list[str | None] = []
    for names in [[name for name in selected if name not in exclusive], *alone]:
        with ThreadPoolExecutor(CONCURRENT_TESTS) as pool:
            results += pool.map(lambda name: failure_of(name, tests[name], options.seed), names)
    failures = [result for result in results if result]
    for failure in failures:
        print(f"failed: {failure}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
