#!/usr/bin/env python3
"""Runs two Kubernetes control planes concurrently, one on etcd and one on Pontoon, with the same load and faults.

Each runs in its own network namespace, and they begin every phase together. After the pods have started, the other
phases repeat until the time is up. The logs and each phase's figures stay in target/control-plane-*.

Needs root, loop devices, two idle cores, 6 GiB of memory, and the Kubernetes programs that `just setup` installs.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import signal
import subprocess
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from lib.common import clusters
from lib.common.processes import MIB, on_disk
from lib.control_plane.load import NAMESPACES, Applications, Kubelets
from lib.control_plane.processes import ControlPlane, Store, metric_sum, wait_for
from lib.failover.clusters import enter_new_namespace


class Figure(NamedTuple):
    title: str
    field: str
    # Combines the values of several phases.
    combine: Callable[[Iterable[float]], float]
    digits: int = 0


FIGURES = [
    Figure("writes", "writes", sum),
    Figure("CPU time, s", "cpu_s", sum, 1),
    Figure("peak RSS, MiB", "peak_rss_mib", max),
    Figure("data directory, MiB", "disk_mib", max),
    Figure("written, MiB", "written_mib", sum),
    Figure("flushes", "flushes", sum),
    Figure("store errors", "store_errors", sum),
    Figure("controller restarts", "controller_exits", sum),
    Figure("slowest renewal, s", "slowest_renewal_s", max, 1),
]


class Run:
    """One control plane and its load."""

    def __init__(self, plane: ControlPlane, nodes: int) -> None:
        self.plane = plane
        self.store = plane.store
        self.kubelets = Kubelets(plane.api, nodes)
        self.applications = Applications(self.kubelets)
        # The number of pods in a Deployment, and of large Secrets.
        self.size = nodes // 3
        # The errors that earlier API servers counted.
        self.earlier_errors = 0.0
        self.before = self.counters()

    def phases(self) -> Iterator[tuple[str, Callable[[], None]]]:
        yield "no nodes", lambda: time.sleep(40)
        yield "nodes and pods start", self.start_pods
        repeated: dict[str, Callable[[], None]] = {
            "large objects": self.write_large_objects,
            "API server restart": self.restart_api_server,
            "leader kills": self.kill_leaders,
            "leader pauses": self.pause_leaders,
            "steady": lambda: time.sleep(130),
        }
        yield from itertools.cycle(repeated.items())

    def start_pods(self) -> None:
        self.kubelets.start()
        self.applications.create()
        self.applications.scale(NAMESPACES, self.size)

    def write_large_objects(self) -> None:
        for _ in range(2):
            self.applications.write_large_objects(self.size)

    def restart_api_server(self) -> None:
        self.earlier_errors = self.store_errors()
        self.plane.kill_api_server()
        self.plane.start_api_server()
        # The controllers list everything again, after a backoff.
        time.sleep(45)

    @contextlib.contextmanager
    def scaling_to(self, replicas: int) -> Iterator[None]:
        with ThreadPoolExecutor() as pool:
            scaled = pool.submit(self.applications.scale, NAMESPACES[:2], replicas)
            yield
            scaled.result()

    def kill_leaders(self) -> None:
        with self.scaling_to(self.size * 3 // 2):
            for _ in range(4):
                time.sleep(10)
                leader = self.store.leader()
                self.store.kill(leader)
                time.sleep(5)
                self.store.cluster.start_one(leader)
                self.store.members[leader].get("/readyz")

    def pause_leaders(self) -> None:
        with self.scaling_to(self.size):
            for seconds in 3, 3, 15:
                time.sleep(10)
                leader = self.store.cluster.processes[self.store.leader()]
                leader.send_signal(signal.SIGSTOP)
                time.sleep(seconds)
                leader.send_signal(signal.SIGCONT)
        # Requests that waited for the paused member belong to this phase.
        time.sleep(10)

    def store_errors(self) -> float:
        return self.earlier_errors + metric_sum(self.plane.api.get("/metrics"), "etcd_request_errors_total")

    def counters(self) -> dict[str, float]:
        return {
            **self.store.counters(),
            "seconds": time.monotonic(),
            "store_errors": self.store_errors(),
            "controller_exits": self.plane.controller_exits,
        }

    def take_figures(self) -> dict[str, float]:
        """The figures since the last call."""
        after = self.counters()
        figures = {name: after[name] - self.before[name] for name in after}
        figures["peak_rss_mib"] = self.store.peak_rss / MIB
        figures["disk_mib"] = max(map(on_disk, self.store.cluster.data)) / MIB
        figures["slowest_renewal_s"] = self.kubelets.slowest_renewal_s
        self.before = after
        self.store.peak_rss = 0
        self.kubelets.slowest_renewal_s = 0
        return figures


class Schedule:
    """Keeps two processes in the same phase, and ends both after the same one."""

    def __init__(self, minutes: float) -> None:
        self.seconds = 60 * minutes
        self.barrier = multiprocessing.Barrier(2)
        self.is_over = multiprocessing.Event()

    def begin(self) -> None:
        self.barrier.wait()
        self.deadline = time.monotonic() + self.seconds

    def end_phase(self) -> bool:
        """Returns whether it was the last."""
        if time.monotonic() >= self.deadline:
            self.is_over.set()
        self.barrier.wait()
        return self.is_over.is_set()


def measure(command: list[str], directory: Path, nodes: int, schedule: Schedule) -> None:
    directory.mkdir()
    with contextlib.ExitStack() as stack, (directory / "phases.jsonl").open("w") as results:
        enter_new_namespace(stack)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        plane = ControlPlane(Store(stack, command, directory), directory)
        plane.start_controllers()
        schedule.begin()
        run = Run(plane, nodes)
        for name, phase in run.phases():
            clusters.say(f"{directory.name}: {name}")
            phase()
            is_last = schedule.end_phase()
            print(json.dumps({"phase": name, **run.take_figures()}), file=results, flush=True)
            if is_last:
                break
        wait_for("equal hashes on all members", plane.store.hashes_agree)


def run_child(command: list[str], directory: Path, nodes: int, schedule: Schedule) -> None:
    """Exits without waiting for the load's threads, which never end."""
    try:
        measure(command, directory, nodes, schedule)
    except BaseException:
        traceback.print_exc()
        schedule.barrier.abort()
        os._exit(1)
    os._exit(0)


def table(etcd: list[dict[str, Any]], pontoon: list[dict[str, Any]]) -> str:
    rows = [["phase", "times", "seconds", *(figure.title for figure in FIGURES)], ["---"] * (3 + len(FIGURES))]
    for name in [*dict.fromkeys(line["phase"] for line in etcd), "all"]:
        systems = [[line for line in lines if name in ("all", line["phase"])] for lines in (etcd, pontoon)]
        rows.append([name, str(len(systems[0])), f"{sum(line['seconds'] for line in systems[0]):,.0f}"])
        for _, field, combine, digits in FIGURES:
            theirs, ours = (combine(line[field] for line in lines) for lines in systems)
            ratio = f" (**{ours / theirs:.2f}×**)" if theirs else ""
            rows[-1].append(f"{theirs:,.{digits}f} · {ours:,.{digits}f}{ratio}")
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd", default=os.environ.get("ETCD_BIN"), required="ETCD_BIN" not in os.environ,
                        metavar="FILE", help="etcd 3.5.24 or later [$ETCD_BIN]")
    parser.add_argument("--pontoon", metavar="FILE", help="the binary [built with --release]")
    parser.add_argument("--minutes", type=float, default=60, metavar="N", help="start no phase after this time [60]")
    parser.add_argument("--nodes", type=int, default=300, metavar="N", help="also scales the other objects [300]")
    options = parser.parse_args()
    clusters.end_with_signals()
    os.environ["PATH"] += f":{clusters.ROOT}/target/tools/bin"
    commands = {"etcd": [options.etcd], "pontoon": [clusters.find_pontoon(options.pontoon), "serve"]}
    directory = clusters.data_directory("control-plane-")
    multiprocessing.set_start_method("fork")
    schedule = Schedule(options.minutes)
    children = [
        multiprocessing.Process(target=run_child, args=(command, directory / name, options.nodes, schedule), daemon=True)
        for name, command in commands.items()
    ]
    try:
        for child in children:
            child.start()
        for child in children:
            child.join()
    finally:
        for image in directory.glob("*/*.img"):
            image.unlink()
    if any(child.exitcode for child in children):
        raise clusters.Failed(f"a control plane failed: see the logs in {directory}")
    results = [list(map(json.loads, (directory / name / "phases.jsonl").read_text().splitlines())) for name in commands]
    print(f"Each cell is etcd {clusters.etcd_version(options.etcd)} · Pontoon (ratio).\n\n{table(*results)}")


if __name__ == "__main__":
    main()
