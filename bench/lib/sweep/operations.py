"""Runs the same ordinary operations on etcd and Pontoon, and compares their cost and their results.

    bench/sweep --baseline OLD --setting founding-wait=0 --json sweep.json
    bench/sweep k8s small --only list --only hashkv
    bench/sweep --scale 0.02

Groups:

  k8s      one member with 200,000 keys and 0.7 GB, like the store of a large Kubernetes cluster
  small    one member with a million small values
  cold     lists with a cold page cache, in a cgroup that is smaller than the store; needs root
  delete   20 watchers of a delete of 100,000 keys
  cluster  small requests of every kind, on three members
  tls      three members with mutual TLS

Ratios are Pontoon's figure divided by that of etcd (/etcd) or the baseline (/base), so lower is better. Marks:

  LOSS, CPU LOSS    more wall time or disk space, or more CPU time, than etcd
  SLOWER, MORE CPU  the same, but over 5% more than the baseline
  FAILED            Pontoon timed out, crashed or returned an error
  RESULTS DIFFER    the systems returned different data
  HASHKV DIFFERS    the two builds returned different hashes for the same history

Exits with 1 after any of the last three. Results go to stderr as they arrive, and each group's table goes to stdout.

Needs Linux, Python 3.11, OpenSSL 3, 10 GB of memory, 12 GB of disk, and etcdctl and etcdutl next to etcd.
"""

from __future__ import annotations

import argparse
import itertools
import math
import mmap
import os
from pathlib import Path

from lib.cluster import builds
from lib.cluster.builds import PONTOON, Build
from lib.cluster.cluster import Cluster
from lib.common.command import Failed, count, executable, output_file, positive, save_json, say
from lib.sweep import runner, tables
from lib.sweep.comparison import Comparison
from lib.sweep.groups.cluster import SmallRequests
from lib.sweep.groups.cold_cache import ColdCache
from lib.sweep.groups.group import Group, Row, Settings
from lib.sweep.groups.kubernetes import Kubernetes
from lib.sweep.groups.large_delete import LargeDelete
from lib.sweep.groups.small_values import SmallValues
from lib.sweep.groups.tls import MutualTls

GROUPS: dict[str, type[Group]] = {
    "k8s": Kubernetes,
    "small": SmallValues,
    "cold": ColdCache,
    "delete": LargeDelete,
    "cluster": SmallRequests,
    "tls": MutualTls,
}
# Holds the largest response at full scale.
BUFFER_MIB = 1000
QUOTA = 8 << 30


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("groups", nargs="*", metavar="GROUP", help="[all]")
    add("--only", action="append", metavar="TEXT", help="only rows whose names contain this text; can be repeated")
    add("--list", action="store_true", help="print the names of the selected rows")
    add("--baseline", type=executable, metavar="FILE", help="also measure this other build of Pontoon")
    add("--no-etcd", action="store_true", help="do not measure etcd")
    add("--scale", type=positive, default=1.0, help="multiply the work by this factor; row names do not change [1]")
    add("--repetitions", type=count, default=1, metavar="N", help="report the medians of N runs [1]")
    add("--timeout", type=positive, default=200.0, metavar="SECONDS", help="the time limit of each row [200]")
    add("--json", type=output_file, metavar="FILE", help="save all results, after each row")
    add("--directory", type=Path, metavar="DIR", help="keep the members' data below this directory [target]")
    builds.add_pontoon_arguments(parser)
    builds.add_etcd_argument(parser)


def select_rows(options: argparse.Namespace) -> dict[str, list[str]]:
    """The names of the selected rows, for each group that has any."""
    selected = {}
    for label in options.groups or GROUPS:
        if label not in GROUPS:
            raise Failed(f"unknown group {label}: choose from {', '.join(GROUPS)}")
        rows = GROUPS[label](Cluster(Build(PONTOON, Path())), Settings(options.scale, memoryview(b""))).rows()
        names = [row.name for row in rows if any(text in f"{label}: {row.name}" for text in options.only or [""])]
        if names:
            selected[label] = names
    if not selected:
        raise Failed("--only matches no row: see --list")
    return selected


def select_builds(options: argparse.Namespace) -> list[Build]:
    selected = [] if options.no_etcd else [builds.etcd(options)]
    if options.baseline:
        selected.append(builds.baseline(options))
    return [*selected, builds.pontoon(options)]


def receive_buffer(scale: float) -> memoryview:
    """Its pages are populated now, and not while the clock runs."""
    size = math.ceil(BUFFER_MIB * scale) << 20
    buffer = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
    # Otherwise, starting a member would make every page copy-on-write.
    buffer.madvise(mmap.MADV_DONTFORK)
    return memoryview(buffer)


class Sweep:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.builds = select_builds(options)
        self.versions = builds.versions(self.builds)
        self.settings = Settings(options.scale, receive_buffer(options.scale), compares_hashes=bool(options.baseline))
        self.rows: list[Comparison] = []
        for build in self.builds:
            print(f"{build.name}: {' '.join(build.server())}, version {self.versions[build.name]}")
        print(f"scale {options.scale:g}; ratios are Pontoon / other, so lower is better\n", flush=True)

    def run_group(self, label: str, names: list[str]) -> None:
        """Runs a group on each system in turn, and prints its table, even if the run is interrupted."""
        rows = {name: Comparison(f"{label}: {name}") for name in names}
        self.rows += rows.values()

        def is_selected(row: Row) -> bool:
            return row.name in rows

        try:
            for _, build in itertools.product(range(self.options.repetitions), self.builds):
                with Cluster(build, quota=QUOTA, parent=self.options.directory) as cluster:
                    group = GROUPS[label](cluster, self.settings)
                    for row, result in runner.run(group, runner.plan(group.rows(), is_selected), self.options.timeout):
                        say(tables.progress(build.name, f"{label}: {row.name}", result))
                        if is_selected(row):
                            rows[row.name].runs.setdefault(build.name, []).append(result)
                            self.save()
        finally:
            print(tables.tables(list(rows.values()), list(self.versions)), end="", flush=True)

    def save(self) -> None:
        results = {"scale": self.options.scale, "versions": self.versions, "rows": tables.as_json(self.rows)}
        save_json(self.options.json, results)


def run(options: argparse.Namespace) -> int:
    selected = select_rows(options)
    if options.list:
        print("\n".join(f"{label}: {name}" for label, names in selected.items() for name in names))
        return 0
    if options.directory and not options.directory.is_dir():
        raise Failed(f"--directory: {options.directory} is not a directory")
    sweep = Sweep(options)
    try:
        for label, names in selected.items():
            if GROUPS[label].needs_root and os.geteuid() != 0:
                print(f"skipped the group {label}: it needs root\n", flush=True)
            else:
                sweep.run_group(label, names)
    finally:
        print(tables.summary(sweep.rows))
    return int(any(row.errors() for row in sweep.rows))
