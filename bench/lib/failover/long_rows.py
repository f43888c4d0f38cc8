"""The rows of `failover.py` that count needless elections. Each runs for ten minutes, in conditions that are
bad but do not call for a new leader."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import shutil
from collections.abc import AsyncIterator
from time import monotonic

from lib.common.cgroups import CpuLimits
from lib.common.clusters import Failed
from lib.common.processes import cpu_s
from lib.failover.analysis import plural
from lib.failover.clusters import Setup, add_rules
from lib.failover.faults import FAST, Fault, Scene, Sickness, in_background, pause, resume
from lib.failover.latency import delay_packets
from lib.failover.load import PROBE, Workload, call_once, put

STALL_S = 0.4
STALL_PERIOD_S = 5.0
# The period of a CPU limit in Kubernetes.
CPU_PERIOD_US = 100_000
SNAPSHOT_MIB = 256
# About 60 puts a second in all, so that the connections are idle at times.
LIGHT = Workload(pause_s=0.066, min_probe_interval_s=0.1)


@contextlib.asynccontextmanager
async def stall_each_leader(scene: Scene) -> AsyncIterator[None]:
    async def stall() -> None:
        while True:
            leader = (scene.elected or [scene.leader])[-1].member
            pause(scene.cluster, leader)
            try:
                await asyncio.sleep(STALL_S)
            finally:
                resume(scene.cluster, leader)
            await asyncio.sleep(STALL_PERIOD_S - STALL_S)

    async with in_background(stall()):
        yield


@contextlib.asynccontextmanager
async def add_distance(scene: Scene) -> AsyncIterator[None]:
    with delay_packets(len(scene.cluster.processes), 0.025, 0.075):
        yield


@contextlib.asynccontextmanager
async def lose_some_packets(_: Scene) -> AsyncIterator[None]:
    await asyncio.to_thread(add_rules, "numgen random mod 50 0 drop")
    yield


def limit_cpu(share: float, has_only_leader: bool) -> Fault:
    """The limit stays on its member if leadership moves."""

    @contextlib.asynccontextmanager
    async def fault(scene: Scene) -> AsyncIterator[None]:
        limits = CpuLimits(scene.cluster.cleanup, share, CPU_PERIOD_US)
        for member in [scene.leader.member, *([] if has_only_leader else scene.followers)]:
            limits.limit(scene.cluster.processes[member].pid)
        pid = scene.cluster.processes[scene.leader.member].pid
        started, used_s = monotonic(), cpu_s(pid)
        yield
        used = (cpu_s(pid) - used_s) / (monotonic() - started)
        scene.remarks.append(f"the first leader used {used:.0%} of a core")

    return fault


@contextlib.asynccontextmanager
async def repeat_snapshots(scene: Scene) -> AsyncIterator[None]:
    """A follower loses its disk again and again, and rejoins. Only Pontoon does that without an operator."""
    cluster, follower = scene.cluster, scene.followers[0]
    transfers = 0

    async def rejoin() -> None:
        nonlocal transfers
        while True:
            await asyncio.to_thread(cluster.kill, follower)
            await asyncio.to_thread(shutil.rmtree, cluster.directory / f"m{follower}")
            cluster.start(follower)
            while not await call_once(cluster.addresses[follower], PROBE, 1):
                await asyncio.sleep(0.2)
            transfers += 1
            await asyncio.sleep(5)

    for number in range(SNAPSHOT_MIB):
        message = put(f"large/{number}", os.urandom(1 << 20))
        if not await call_once(cluster.addresses[scene.leader.member], message, 10):
            raise Failed("cannot fill the store")
    async with in_background(rejoin()):
        yield
    scene.remarks.append(plural(transfers, "transfer"))


def row(title: str, fault: Fault, workload: Workload) -> Sickness:
    return Sickness(title, fault, workload, length_s=600, keeps_leader=True)


LONG_ROWS = {
    "stalls": row("Each leader stalls for 400 ms every 5 s", stall_each_leader, LIGHT),
    "distance": row("Round trips take 50 to 150 ms", add_distance, LIGHT),
    "lossy": row("All links lose 2% of their packets", lose_some_packets, LIGHT),
    "half-core": dataclasses.replace(
        row("Each member is limited to half a core", limit_cpu(0.5, False), Workload(64 << 10)),
        # The old versions would fill the quota.
        setup=Setup(flags=("--auto-compaction-retention=5s",)),
    ),
    "snapshots": dataclasses.replace(
        row(f"A follower keeps receiving {SNAPSHOT_MIB} MiB", repeat_snapshots, LIGHT), hits_follower=True
    ),
    "throttle": dataclasses.replace(
        row(
            "The leader is limited to 20% of a core, with an election timeout of 250 ms",
            limit_cpu(0.2, True),
            Workload(),
        ),
        setup=FAST,
    ),
}
