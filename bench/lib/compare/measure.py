"""Runs `pontoon bench` against two clusters, and prints the medians and their ratios.

Both clusters run all the time, but only one is under load. They take turns at each workload, so that a change in the
machine's speed affects both. The defaults of each suite are those of docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import itertools
import re
import time

from lib.client.cli import Client
from lib.cluster import builds
from lib.cluster.cluster import Cluster
from lib.common import procfs
from lib.common.command import Failed, Json, count, output_file, positive, save_json, say, seconds
from lib.common.markdown import plural
from lib.compare import tables
from lib.compare.workloads import CPU_RATE, SUITES, Suite, Workload

RESTART_LIMIT_S = 600
# The time between a cluster's last request and a measurement of its idle memory or CPU time.
SETTLE_S = 1


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--only", default="", metavar="REGEX", help="run only the workloads whose names match")
    add("--secure", action="store_true", help="use mutual TLS, and authenticate as a user with a role")
    add("--members", type=count, default=3, metavar="N", help="the size of each cluster [3]")
    add("--keys", type=count, metavar="N", help="the number of keys")
    add("--repetitions", type=count, metavar="N", help="the runs of each workload")
    add("--duration", type=seconds, metavar="TIME", help="the measured part of each run")
    add("--warmup", type=seconds, default=1, metavar="TIME", help="the part before it [1s]")
    add("--scale", type=positive, default=1.0, help="multiply the numbers of keys and requests by this factor [1]")
    add("--json", type=output_file, metavar="FILE", help="save the reports of all runs")
    builds.add_pair_arguments(parser)


def select_suite(options: argparse.Namespace) -> Suite:
    suite = SUITES[options.mode]
    workloads = [workload for workload in suite.workloads if re.search(options.only, workload.name)]
    if not workloads:
        raise Failed("--only matches none of: " + "; ".join(workload.name for workload in suite.workloads))
    if options.secure and options.mode == "kubernetes":
        raise Failed("--secure does not work with this suite, because only root can compact")
    return dataclasses.replace(
        suite,
        workloads=workloads,
        keys=max(1, round((options.keys or suite.keys) * options.scale)),
        duration_s=options.duration or suite.duration_s,
        repetitions=options.repetitions or suite.repetitions,
    )


class Subject:
    """One of the two clusters, and its clients."""

    def __init__(self, client: Client, suite: Suite, options: argparse.Namespace) -> None:
        self.cluster = client.cluster
        self.name = self.cluster.build.name
        self.suite = suite
        self.options = options
        if options.secure:
            self.cluster.enable_tls()
        self.cluster.start()
        client.await_ready()
        time.sleep(SETTLE_S)
        self.idle_mib = max(procfs.memory(member.pid) for member in self.cluster.members) / procfs.MIB
        self.admin, self.client = client.enable_auth() if options.secure else (client, client)

    def bench(self, *arguments: str) -> Json:
        return self.client.bench(arguments, self.suite.keys, self.suite.value_size)

    def preload(self) -> None:
        if self.options.mode == "kubernetes":
            self.bench("kubernetes", "--total=1", "--warmup=0s", "--command-timeout=120s")
        else:
            self.client.preload(self.suite.keys, self.suite.value_size)

    def measure(self, workload: Workload, seed: int) -> Json:
        self.admin.compact()
        stolen_before, total_before = procfs.steal_ticks()
        if CPU_RATE in self.suite.figures:
            report = self.measure_cpu_rate(workload)
        else:
            report = self.bench(*workload.arguments.split(), *self.length(workload), f"--seed={seed}")
        stolen, total = procfs.steal_ticks()
        return {**report, "steal_percent": 100 * (stolen - stolen_before) / max(1, total - total_before)}

    def length(self, workload: Workload) -> list[str]:
        if workload.total:
            return [f"--total={max(1, round(workload.total * self.options.scale))}", "--warmup=0s"]
        return [f"--duration={self.suite.duration_s}s", f"--warmup={self.options.warmup}s"]

    def measure_cpu_rate(self, workload: Workload) -> Json:
        """Measures the CPU time per second instead of per request."""
        time.sleep(SETTLE_S)
        began, cpu_before = time.monotonic(), self.cluster.processes.cpu_s()
        if workload.arguments:
            report = self.bench(*workload.arguments.split(), f"--duration={self.suite.duration_s}s", "--warmup=0s")
        else:
            time.sleep(self.suite.duration_s)
            report = {"operations": 0, "ops_per_s": 0, "missed": 0, "not_started": 0, "errors": {}}
        cpu_s = self.cluster.processes.cpu_s() - cpu_before
        return {**report, "cpu_ms_per_s": 1000 * cpu_s / (time.monotonic() - began)}

    def restart(self) -> Json:
        """Kills all members, and measures the time from their start to the first linearizable read."""
        self.admin.compact()
        disk = max(procfs.on_disk(member.dir) for member in self.cluster.members)
        self.cluster.stop()
        began = time.monotonic()
        self.cluster.start()
        # A member that accepts the request but cannot serve it yet must not delay the others.
        members = itertools.cycle(self.cluster.members)
        while not self.admin.of(next(members)).succeeds("get", "ready", "--command-timeout=100ms"):
            if time.monotonic() - began > RESTART_LIMIT_S:
                raise Failed(f"{self.name} is not ready {RESTART_LIMIT_S} s after its restart")
            time.sleep(0.02)
        return {"disk_mib": disk / procfs.MIB, "first_read_s": time.monotonic() - began}


def measure_in_turn(suite: Suite, subjects: list[Subject]) -> Json:
    """Returns the reports of all runs, by workload and build."""
    reports: Json = {workload.name: {subject.name: [] for subject in subjects} for workload in suite.workloads}
    for repetition in range(1, suite.repetitions + 1):
        for workload in suite.workloads:
            # Neither build always runs first.
            for subject in subjects if repetition % 2 else reversed(subjects):
                report = subject.measure(workload, seed=repetition)
                reports[workload.name][subject.name].append(report)
                say(f"{repetition}/{suite.repetitions}  {workload.name}, {subject.name}: {report['ops_per_s']:,.0f}/s")
    return reports


def describe(suite: Suite, options: argparse.Namespace) -> str:
    security = " with mutual TLS and authentication" if options.secure else ""
    runs = "one run" if suite.repetitions == 1 else f"medians of {suite.repetitions} runs"
    length = "" if suite.workloads[0].total else f" of {suite.duration_s} s"
    values = "2 to 8 KiB" if options.mode == "kubernetes" else f"{suite.value_size:,} bytes"
    return f"{plural(options.members, 'member')}{security}; {suite.keys:,} keys, values of {values}; {runs}{length}."


def run(options: argparse.Namespace) -> int:
    suite = select_suite(options)
    pair = builds.pair(options)
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(Cluster(build, options.members)) for build in pair]
        subjects = [Subject(Client(pair[-1].binary, cluster), suite, options) for cluster in clusters]
        for subject in subjects:
            subject.preload()
        results = {
            "suite": options.mode,
            "setup": describe(suite, options),
            "versions": builds.versions(pair),
            "idle_mib": {subject.name: subject.idle_mib for subject in subjects},
            "workloads": measure_in_turn(suite, subjects),
            "restart": {subject.name: subject.restart() for subject in subjects if suite.restarts},
        }
    save_json(options.json, results)
    print(tables.render(results))
    return 0
