"""Loads three members of Pontoon at a fixed rate for an hour, and checks that nothing grows or drifts.

A short closed loop finds the peak throughput, and the load then runs at half of it, with automatic compaction. After a
warm-up, the run passes in windows. Each has a new client, and samples of the members' memory, disk, files and threads.
Each window is appended to a file at once, so an interrupted run can still be judged.

Exits with 1 if a slope exceeds its bound, a figure reaches no steady state, a request fails, or the run lasts less than
30 minutes. lib/soak/verdict.py defines the verdicts.

--hard needs root. It adds small disks, a slow link, killed members and other kinds of requests. No alarm may be raised,
and only a killed leader may cause an election.
"""

from __future__ import annotations

import argparse
import json
import shlex
import time
from pathlib import Path

from lib.client.cli import Client
from lib.cluster import builds
from lib.cluster.cluster import QUOTA, Cluster
from lib.cluster.member import Member
from lib.common import procfs
from lib.common.command import ROOT, Failed, Json, count, output_file, positive, say, seconds
from lib.soak import hardship, tables

# Each window begins with this much unmeasured load, while the client connects.
LEAD_S = 1


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--duration", type=seconds, default="1h", metavar="TIME", help="the measured time [%(default)s]")
    add("--warmup", type=seconds, default="5m", metavar="TIME", help="longer than two compactions [%(default)s]")
    add("--compaction", type=seconds, default="2m", metavar="TIME", help="the retention; 0s keeps all [%(default)s]")
    add("--workload", default="mixed", metavar="TEXT", help="of `pontoon bench`, with its options [%(default)s]")
    add("--clients", type=count, default=512, metavar="N", help="the most requests in flight [%(default)s]")
    add("--rate", type=positive, metavar="N", help="requests per second [half of the peak]")
    add("--keys", type=count, default=100_000, metavar="N", help="[%(default)s]")
    add("--value-size", type=count, default=256, metavar="BYTES", help="[%(default)s]")
    add("--secure", action="store_true", help="use mutual TLS, and authenticate as a user with a role")
    add("--hard", action="store_true", help="add small disks, a slow link, kills and other requests")
    add("--victims", type=int, choices=[1, 2, 3], default=1, help="members that --hard kills in turn [%(default)s]")
    add("--window", type=seconds, default="1m", metavar="TIME", help="the length of a window [%(default)s]")
    add("--every", type=seconds, default="10s", metavar="TIME", help="the interval of the samples [%(default)s]")
    add("--grows", type=float, default=5, metavar="PERCENT", help="hourly bound of the resources [%(default)s]")
    add("--drifts", type=float, default=10, metavar="PERCENT", help="hourly bound of latency and CPU [%(default)s]")
    add("--json", type=output_file, metavar="FILE", help="has a line for each window [target/soak.jsonl]")
    add("--judge", action="store_true", help="measure nothing, and judge the windows in that file")
    builds.add_pontoon_arguments(parser)


def sample(member: Member) -> Json:
    if report := member.crash_report():
        raise Failed(report)
    return {
        # The kernel can reclaim the pages of files, but not these.
        "memory": procfs.memory(member.pid, "RssAnon") + procfs.memory(member.pid, "RssShmem"),
        "disk": procfs.on_disk(member.dir),
        "open_files": procfs.open_files(member.pid),
        "threads": procfs.threads(member.pid),
    }


class Soak:
    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self.cluster = cluster
        self.options = options
        client = Client(cluster.build.binary, cluster)
        client.await_ready()
        admin, self.client = client.enable_auth() if options.secure else (client, client)
        self.hardship = hardship.Hardship(admin, options.victims) if options.hard else None
        say(f"writing {options.keys:,} keys")
        self.client.preload(options.keys, options.value_size)
        self.rate = options.rate or (hardship.RATE if options.hard else round(self.peak() / 2))

    def load(self, *flags: str) -> list[str]:
        workload = [*shlex.split(self.options.workload), f"--clients={self.options.clients}", "--preload=none", *flags]
        return [*self.client.bench_arguments(workload, self.options.keys, self.options.value_size), "-w", "json"]

    def peak(self) -> float:
        say("measuring the peak throughput")
        return float(json.loads(self.client.run(*self.load("--warmup=5s", "--duration=20s")))["ops_per_s"])

    def describe(self) -> str:
        options = self.options
        security = ", mutual TLS and authentication" if options.secure else ""
        return (
            f"Pontoon {self.cluster.build.version()}{security}; {options.keys:,} keys, values of {options.value_size:,} "
            f"bytes; `{options.workload}` at {self.rate:,.0f}/s; a warm-up of {options.warmup} s."
        )

    def run_phase(self, phase: str, length_s: int, file: Path) -> None:
        windows = max(1, round(length_s / self.options.window))
        began = time.monotonic()
        for number in range(1, windows + 1):
            window = self.run_window(length_s / windows)
            append(file, {"phase": phase, "at_s": round(time.monotonic() - began, 1), **window})
            say(f"{phase} {number}/{windows}: {tables.progress(window)}")

    def run_window(self, length_s: float) -> Json:
        samples: list[Json] = []

        def take_sample() -> None:
            samples.append({member.name: sample(member) for member in self.cluster.members})
            if self.hardship and len(samples) == 2:
                self.hardship.restart_victim()

        take_sample()
        if self.hardship:
            self.hardship.begin(length_s)
        load = self.load(f"--rate={self.rate}", f"--warmup={LEAD_S}s", f"--duration={(length_s - LEAD_S) * 1000:.0f}ms")
        report = json.loads(self.client.run(*load, meanwhile=take_sample, every_s=self.options.every))
        return {"report": report, "samples": samples, **(self.hardship.end() if self.hardship else {})}


def append(file: Path, line: Json) -> None:
    with file.open("a") as out:
        out.write(json.dumps(line) + "\n")


def measure(options: argparse.Namespace, file: Path) -> None:
    flags = ["--auto-compaction-mode=periodic", f"--auto-compaction-retention={options.compaction}s"]
    with Cluster(builds.pontoon(options), 3, flags, hardship.QUOTA if options.hard else QUOTA) as cluster:
        cluster.cleanup.callback(cluster.keep_logs, file.with_name(f"{file.name}.logs"))
        if options.secure:
            cluster.enable_tls()
        if options.hard:
            hardship.prepare(cluster)
        cluster.start()
        soak = Soak(cluster, options)
        append(file, {"setup": soak.describe()})
        if options.warmup:
            soak.run_phase("warm-up", options.warmup, file)
        soak.run_phase("soak", options.duration, file)


def judge(options: argparse.Namespace, file: Path) -> bool:
    # The last line is either empty or incomplete.
    lines = [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []
    windows = [line for line in lines if line.get("phase") == "soak"]
    if not windows:
        raise Failed(f"{file} has no measured windows")
    text, passed = tables.render(windows, {"grows": options.grows, "drifts": options.drifts})
    print(f"{lines[0]['setup']}\n\n{text}")
    return passed


def run(options: argparse.Namespace) -> int:
    if min(options.window, options.duration, options.warmup or options.window) <= LEAD_S or not options.every:
        raise Failed(f"--window, --duration and --warmup must be longer than {LEAD_S} s, and --every longer than 0 s")
    file = options.json or ROOT / "target/soak.jsonl"
    if not options.judge:
        if file.exists():
            file.replace(f"{file}.old")
        measure(options, file)
    return 0 if judge(options, file) else 1
