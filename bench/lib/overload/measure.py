"""Floods a member from one careless client, and reports its survival and the latency of another client.

Each flood gets a new member with a memory limit of 512 MiB, unless its name says otherwise. The other client sends 100
small puts a second through the JSON gateway, from 127.0.0.2. Its latency counts from the time at which a put was due,
and includes failed puts.

Needs root for the cgroups, and mkfs.ext4 and loop devices for the small volumes.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import subprocess
from pathlib import Path

from lib.client.cli import Client
from lib.cluster import builds
from lib.cluster.builds import Build
from lib.cluster.cluster import Cluster
from lib.cluster.limits import memory_limit, volume
from lib.common.command import Failed, Json, output_file, positive, save_json, say
from lib.common.markdown import table
from lib.overload import bystander
from lib.overload.floods import FLOODS, Flood, Flooder

QUOTA = 2 << 30


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--only", default="", metavar="REGEX", help="run only the floods whose names match")
    add("--seconds", type=positive, default=6, metavar="S", help="how long each flood is measured [6]")
    add("--json", type=output_file, metavar="FILE", help="save the results")
    builds.add_pair_arguments(parser)


def measure(build: Build, pontoon: Path, flood: Flood, seconds: float) -> tuple[str, str]:
    """Runs one flood, and returns the table cells for survival and latency."""
    with Cluster(build, flood.members, quota=QUOTA) as cluster, contextlib.ExitStack() as connections:
        for member in cluster.members:
            member.wrapper = memory_limit(cluster.cleanup, flood.memory_mib)
            if flood.volume_mib:
                member.dir = volume(cluster.cleanup, member.dir, flood.volume_mib)
        cluster.start()
        client = Client(pontoon, cluster)
        client.await_ready()
        try:
            if flood.keys:
                client.preload(flood.keys, flood.value_size)
        except Failed as failure:
            say(str(failure))
            return "dies while the keys are loaded" if cluster.crash_reports() else "fails to load the keys", ""
        flooder = Flooder(client, connections)
        flood.start(flooder)
        samples = bystander.small_puts(cluster, seconds)
        survival = "survives"
        if flood.times_expiry and flooder.process:
            with contextlib.suppress(subprocess.TimeoutExpired):
                flooder.process.wait(bystander.PATIENCE_S)
            survival += "; " + bystander.dead_lock(cluster)
        elif flooder.process and flooder.process.poll():
            survival += "; the flood gets an error"
        return ("dies", "") if cluster.crash_reports() else (survival, bystander.latency(samples))


def render(results: Json) -> str:
    reference, pontoon = results["versions"]
    rows = [[name, *cells] for name, cells in results["floods"].items()]
    return table(["flood", reference, "p99, ms", pontoon, "p99, ms"], rows)


def run(options: argparse.Namespace) -> int:
    floods = [flood for flood in FLOODS if re.search(options.only, flood.name)]
    if not floods:
        raise Failed("--only matches none of: " + "; ".join(flood.name for flood in FLOODS))
    pair = builds.pair(options)
    rows: dict[str, list[str]] = {flood.name: [] for flood in floods}
    for flood in floods:
        for build in pair:
            survival, latency = measure(build, pair[-1].binary, flood, options.seconds)
            say(f"{flood.name}, {build.name}: {survival}")
            rows[flood.name] += [survival, latency]
    results = {"versions": builds.versions(pair), "floods": rows}
    save_json(options.json, results)
    print(render(results))
    return 0
