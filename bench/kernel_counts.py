#!/usr/bin/env python3
"""Counts system calls and context switches per operation on three real members, which bench/count leaves out.

Needs root and `perf`. Timing decides the sizes of batches, so these counts vary between runs.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
from pathlib import Path

from lib.common import clusters

KEYS = 100_000
VALUE_BYTES = 256
EVENTS = {"raw_syscalls:sys_enter": "system calls", "context-switches": "context switches"}
WORKLOADS = {
    "put, 1": ["put", "--clients=1"],
    "put, 3,000/s": ["put", "--clients=256", "--rate=3000"],
    "put, 128": ["put", "--clients=128"],
    "compare-and-swap, 128": ["txn", "--clients=128"],
    "linearizable get, 128": ["get", "--clients=128"],
    "90/10 mixed, 128": ["mixed", "--clients=128"],
    "watch event, 1,000 watchers": ["watch", "--watchers=1000"],
}


def count(load: list[str], pids: str, output: Path) -> list[float]:
    """Runs a load, and returns the members' count of each event per operation."""
    perf = ["perf", "stat", "-x,", f"--output={output}", f"--event={','.join(EVENTS)}", f"--pid={pids}", "--"]
    operations = json.loads(subprocess.check_output(perf + load))["operations"]
    rows = [line.split(",") for line in output.read_text().splitlines() if line and not line.startswith("#")]
    totals = {row[2]: int(row[0]) for row in rows}
    return [totals[event] / operations for event in EVENTS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pontoon", help="binary to measure [a release build]")
    parser.add_argument("--duration", default="5s", help="of each workload [5s]")
    options = parser.parse_args()
    clusters.end_with_signals()
    binary = clusters.find_pontoon(options.pontoon)
    directory = clusters.data_directory("kernel-counts-")
    client = clusters.Client(binary)
    cluster = clusters.Cluster("pontoon", "", [binary, "serve"], directory)
    common = [f"--key-space={KEYS}", f"--value-size={VALUE_BYTES}", f"--duration={options.duration}"]
    common += ["--preload=none", "--warmup=0s", "-w", "json"]
    try:
        client.await_ready(cluster)
        client.preload(cluster, KEYS, VALUE_BYTES)
        print(f"| workload | {' | '.join(EVENTS.values())} |\n|---|---|---|")
        for name, workload in WORKLOADS.items():
            counts = count(client.command(cluster, "bench", *workload, *common), cluster.pids(), directory / "perf")
            print(f"| {name} | {' | '.join(f'{value:.2f}' for value in counts)} |", flush=True)
    finally:
        cluster.kill()
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
