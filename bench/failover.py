#!/usr/bin/env python3
"""Measures how long clients cannot write when the leader fails, on Pontoon and etcd, and prints one Markdown
table.

For each fault the table gives the longest gap between acknowledged writes on the worst healthy member (the
median, if there are several trials), the failed requests of all trials on the healthy members and on the
faulty one, and the throughput while the fault lasts as a share of that before it. Each trial is also reported
on standard error.

  bench/failover.py                        all faults except the long ones, on both stores
  bench/failover.py --rows kill,loss --stores pontoon --trials 5
  bench/failover.py --baseline OLD --pontoon NEW --rows kill,dns --trials 10 --repeat 3
  bench/failover.py --baseline OLD --rows stalls,lossy --minutes 10
  bench/failover.py compose                `docker compose kill` of the leader
  bench/failover.py stability              leader changes under heavy load, with no fault

Needs Python 3.11. `compose` needs Docker. The other modes need root, Linux 5.19, iproute2, nftables,
util-linux and a C compiler, and run the members in network namespaces of their own. CPU limits also need the
CPU controller of cgroups, and `distance` needs /dev/net/tun. The exit status is 1 if something could not be
measured; a store that does not recover is a result.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import json
import os
import resource
import shutil
import sys
from collections import Counter
from pathlib import Path
from time import monotonic

from lib.common.clusters import (
    Client,
    Cluster,
    Failed,
    data_directory,
    end_with_signals,
    find_etcd,
    find_pontoon,
    output,
    pontoon_version,
    say,
)
from lib.failover.analysis import Claim, Trial, as_json, cells, elections, plural, table
from lib.failover.clusters import ComposeCluster, NamespaceCluster, Setup, Store
from lib.failover.faults import (
    LARGE_VALUES,
    ROWS,
    Outage,
    Sickness,
    compose_kill,
    healthy_leader,
    warm_up,
)
from lib.failover.load import leader_claims
from lib.failover.long_rows import LONG_ROWS

ALL_ROWS = ROWS | LONG_ROWS
COMPOSE_TRIALS = 10
# Without --trials, no trial starts after this time. Compose itself is slow on a busy machine.
COMPOSE_LIMIT_S = 90.0
# The stability run compacts between rounds of load, to stay within the quota.
ROUND_S = 30.0
STABILITY_MINUTES = 20
HEAVY_LOAD = ["put", "--clients", "512", "--key-space", "100000", "--value-size", "1024", "--warmup", "0s"]
BUSY_LOOPS_PER_CORE = 2


def report(name: str, trial: Trial) -> Trial:
    gap, _, own_errors, share, remarks = cells([trial])
    errors = ", ".join(f"{count} × {kind}" for kind, count in trial.errors.items()) or "none"
    say(f"{name}: gap {gap}; throughput {share}; errors: {errors}, and {own_errors} on the faulty member")
    if remarks:
        say(f"{name}: {remarks}")
    return trial


class Benchmark:
    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options = options
        self.directory = directory
        self.logs: Path = options.logs or directory / "logs"
        self.has_failed = False

    def cluster(self, stack: contextlib.ExitStack, name: str, store: Store, setup: Setup) -> NamespaceCluster:
        return NamespaceCluster(stack, store, setup, self.logs / f"{name}-{store.name}", self.directory)

    def outage_trials(self, name: str, row: Outage, store: Store) -> list[Trial]:
        if store.name == "etcd":
            count = self.options.etcd_trials or min(row.etcd_trials, self.options.trials or row.etcd_trials)
        else:
            count = self.options.trials or row.trials
        trials = []
        with contextlib.ExitStack() as stack:
            cluster = self.cluster(stack, name, store, row.setup)
            asyncio.run(warm_up(cluster.addresses))
            for _ in range(count):
                trials.append(report(f"{name}, {store.name}", asyncio.run(row.measure(cluster))))
        return trials

    def sickness_trials(self, name: str, row: Sickness, store: Store) -> list[Trial]:
        if self.options.disk_seconds and row.workload is LARGE_VALUES:
            row = dataclasses.replace(row, length_s=max(row.window_s, self.options.disk_seconds))
        if self.options.minutes and name in LONG_ROWS:
            row = dataclasses.replace(row, length_s=max(row.window_s, 60 * self.options.minutes))
        trials = []
        for _ in range(self.options.repeat):
            with contextlib.ExitStack() as stack:
                cluster = self.cluster(stack, name, store, row.setup)
                trials.append(report(f"{name}, {store.name}", asyncio.run(row.measure(cluster))))
        return trials

    def trials(self, name: str, store: Store) -> list[Trial]:
        row = ALL_ROWS[name]
        try:
            if isinstance(row, Outage):
                return self.outage_trials(name, row, store)
            return self.sickness_trials(name, row, store)
        except Failed as error:
            say(f"{name}, {store.name}: not measured: {error}")
            self.has_failed = True
            return []

    def faults(self, stores: list[Store]) -> None:
        rows = [
            (ALL_ROWS[name].title, [self.trials(name, store) for store in stores]) for name in self.options.rows
        ]
        print(table([store.name for store in stores], rows))
        if self.options.json:
            self.options.json.write_text(as_json({store.name: store.version for store in stores}, rows))

    def compose(self, pontoon: str) -> None:
        started = monotonic()
        trials = []
        with contextlib.ExitStack() as stack:
            cluster = ComposeCluster(stack, pontoon, self.logs / "compose", self.directory)
            asyncio.run(warm_up(cluster.addresses))
            for _ in range(self.options.trials or COMPOSE_TRIALS):
                trials.append(report("compose", asyncio.run(compose_kill(cluster))))
                if not self.options.trials and monotonic() - started > COMPOSE_LIMIT_S:
                    break
        print(table(["Pontoon"], [("`docker compose kill`", [trials])]))

    def stability(self, pontoon: str, store: Store) -> None:
        client = Client(pontoon)
        claims: list[Claim] = []
        errors: Counter[str] = Counter()
        writes = 0
        busy_loops = BUSY_LOOPS_PER_CORE * len(os.sched_getaffinity(0))
        with contextlib.ExitStack() as stack:
            cluster = self.cluster(stack, "stability", store, Setup())
            first = asyncio.run(healthy_leader(cluster.addresses))
            for _ in range(busy_loops):
                # Each has a session of its own, like a member, because Linux shares the cores among sessions
                # first.
                process = Cluster.started(
                    [sys.executable, "-c", "while True: pass"], self.directory / "busy.log"
                )
                stack.callback(process.wait)
                stack.callback(process.kill)

            def sample() -> None:
                claims.extend(asyncio.run(leader_claims(cluster.addresses)))

            started = monotonic()
            while (left_s := started + 60 * (self.options.minutes or STABILITY_MINUTES) - monotonic()) > 1:
                length = f"{min(left_s, ROUND_S):.0f}s"
                command = client.command(cluster, "bench", *HEAVY_LOAD, "--duration", length, "-w", "json")
                out, err, _ = output(command, sample, 1.0)
                if not out:
                    raise Failed(f"pontoon bench failed: {err.decode().strip()}")
                result = json.loads(out)
                writes += result["operations"]
                errors.update(result["errors"])
                try:
                    client.compact(cluster)
                except Failed as error:
                    say(f"skipped a compaction: {error}")
                changes = plural(len(elections(claims, first.term)), "leader change")
                say(f"{store.name}, {monotonic() - started:.0f} s: {writes:,} writes, {changes}")
            elapsed_s = monotonic() - started
            last = asyncio.run(healthy_leader(cluster.addresses))
        # Sampling can miss a short-lived leader, but the term cannot hide it.
        print(
            f"{store.name}: {plural(len(elections([*claims, last], first.term)), 'leader change')} and "
            f"{plural(last.term - first.term, 'new term')} in {elapsed_s / 60:.1f} minutes, "
            f"with {writes / elapsed_s:,.0f} writes/s, {plural(errors.total(), 'error')} and {busy_loops} busy loops"
        )


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("mode", nargs="?", default="faults", choices=["faults", "compose", "stability"], help="[faults]")
    add("--pontoon", metavar="FILE", help="the binary [built with --release]")
    add("--baseline", metavar="FILE", help="another Pontoon binary, to compare with instead of etcd")
    add("--etcd", metavar="FILE", help="the binary [3.5 on the path, or 3.5.1 from PyPI]")
    add(
        "--stores",
        metavar="LIST",
        help="pontoon, baseline or etcd, separated by commas [pontoon, with baseline or, for faults, etcd]",
    )
    add(
        "--rows",
        metavar="LIST",
        default=",".join(ROWS),
        help=f"separated by commas: {', '.join(ROWS)} [all of these]; or long ones: {', '.join(LONG_ROWS)}",
    )
    add(
        "--trials",
        type=positive,
        metavar="N",
        help="of kill, kill-five [50], stop [3], the pauses and partitions, and compose [10]",
    )
    add(
        "--etcd-trials",
        type=positive,
        metavar="N",
        help="the same for etcd [at most 5 kills, and 3 of the others]",
    )
    add("--repeat", type=positive, default=1, metavar="N", help="trials of each other row [1]")
    add("--disk-seconds", type=positive, metavar="N", help="length of hung-disk and slow-log [10]")
    add("--minutes", type=float, metavar="N", help="length of the long rows [10] and of the stability run [20]")
    add("--json", type=Path, metavar="FILE", help="faults: also save all trials, for bar_charts.py")
    add("--logs", type=Path, metavar="DIRECTORY", help="keep the members' logs here")
    options = parser.parse_args()
    options.rows = options.rows.split(",")
    baseline = ["baseline"] if options.baseline else []
    reference = baseline or (["etcd"] if options.mode == "faults" else [])
    options.stores = options.stores.split(",") if options.stores else ["pontoon", *reference]
    known_stores = ["pontoon"] if options.mode == "compose" else ["pontoon", "etcd", *baseline]
    for flag, given, known in (
        ("--rows", options.rows, list(ALL_ROWS)),
        ("--stores", options.stores, known_stores),
    ):
        if unknown := [name for name in given if name not in known]:
            parser.error(f"{flag}: cannot use {unknown[0]!r}; choose from {', '.join(known)}")
    for flag, binary in (
        ("--pontoon", options.pontoon),
        ("--baseline", options.baseline),
        ("--etcd", options.etcd),
    ):
        if binary and not shutil.which(binary):
            parser.error(f"{flag}: {binary} is not an executable file")
    if options.json and options.mode != "faults":
        parser.error("--json works only in the faults mode")
    if options.mode != "compose" and os.geteuid() != 0:
        parser.error("network namespaces need root")
    return options


def main() -> None:
    options = parse_options()
    end_with_signals()
    # Probes hold a connection each while they hang.
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    needs_pontoon = "pontoon" in options.stores or options.mode == "stability"
    pontoon = (shutil.which(find_pontoon(options.pontoon)) or "") if needs_pontoon else ""
    stores = []
    if "etcd" in options.stores:
        etcd, version = find_etcd(options.etcd)
        stores.append(Store("etcd", version, [etcd]))
    if "baseline" in options.stores:
        stores.append(Store("baseline", pontoon_version(options.baseline), [options.baseline, "serve"]))
    if "pontoon" in options.stores:
        stores.append(Store("Pontoon", pontoon_version(pontoon), [pontoon, "serve"]))
    started = monotonic()
    directory = data_directory("failover-")
    benchmark = Benchmark(options, directory)
    try:
        if options.mode == "faults":
            benchmark.faults(stores)
        elif options.mode == "compose":
            benchmark.compose(pontoon)
        else:
            for store in stores:
                benchmark.stability(pontoon, store)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    say(
        f"measured {' and '.join(f'{store.name} {store.version}' for store in stores)} in {monotonic() - started:.0f} s"
    )
    sys.exit(benchmark.has_failed)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
