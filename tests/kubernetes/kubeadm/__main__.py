"""Takes three kubeadm machines through the guide, while a client writes through the API server.

    sandbox.py python3 -m kubeadm PONTOON PREVIOUS_PONTOON

Each step needs the earlier ones. The logs are written to target/kubeadm.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from commands import Failure, expect
from kubeadm import balancer, chart, control_plane, guide, install, namespace
from kubeadm.client import Client
from kubeadm.machines import LOGS, start_machines

STEPS = [
    control_plane.upgrade,
    control_plane.back_to_etcd,
    control_plane.migrate_from_etcd,
    control_plane.reset_and_join,
    control_plane.renew_certificates,
    control_plane.crash_each_machine,
    namespace.restore_a_deleted_namespace,
    control_plane.restore_from_the_archive,
    chart.drain_a_node,
    chart.crash_all_machines,
]


def timed(name: str, step: Callable[[], object]) -> None:
    print(name, flush=True)
    started = time.monotonic()
    step()
    print(f"  passed in {time.monotonic() - started:.0f} s", flush=True)


def prepare(pontoon: Path, previous: Path) -> None:
    install.set_environment(pontoon)
    start_machines()
    balancer.start()
    install.import_kubernetes()
    install.import_pontoon(pontoon, guide.VERSION)
    install.import_pontoon(previous, control_plane.PREVIOUS_VERSION)


def run_with_client(step: Callable[[Client], None], client: Client) -> None:
    client.longest_gap = 0
    step(client)
    client.check()
    print(f"  all {len(client.acknowledged)} acknowledged writes exist; longest gap {client.longest_gap:.0f} s")


def main(pontoon: Path, previous: Path) -> None:
    timed("prepare", lambda: prepare(pontoon, previous))
    for init in [control_plane.init_on_this_release, control_plane.init_on_the_previous_release]:
        timed(init.__name__, init)
    client = Client()
    for step in STEPS:
        timed(step.__name__, lambda: run_with_client(step, client))
    expect(guide.unused, set(), "the guide's blocks that did not run")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pontoon", type=Path)
    parser.add_argument("previous", type=Path)
    options = parser.parse_args()
    if os.getppid() != 1:
        parser.error("this must run in sandbox.py")
    try:
        main(options.pontoon.resolve(), options.previous.resolve())
    except Failure as failure:
        sys.exit(f"FAILED: {failure}\nSee the logs in {LOGS}")
