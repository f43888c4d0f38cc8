"""The two kinds of trial that measure a fault.

An outage removes the leader, ends as soon as the others have recovered, and is repeated on the same cluster.
A degradation lasts for a fixed time, because its effect may come late. Each of its trials gets a new cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from time import monotonic

from lib.client.gateway import PROBE, Address, Claim, call_once, leader_claims
from lib.cluster.cluster import Cluster
from lib.cluster.dns import NameServer
from lib.cluster.member import Member
from lib.common.command import Failed
from lib.failover.analysis import Timeline, Trial, analyze, describe_leader_changes, elections
from lib.failover.load import MemberLoad, Workload
from lib.failover.testbed import Setup, delay_syncs

HEALTH_LIMIT_S = 30.0
# An outage counts as "no recovery" after this time.
OUTAGE_LIMIT_S = 8.0
OUTAGE_WINDOW_S = 0.3
# A leader that returns within a second was only stalled, and Pontoon would wait longer in the next trial.
MIN_OUTAGE_S = 1.2
LEADER_POLL_S = 0.1
WARMUP_S = 0.5
LARGE_VALUES = Workload(value_size=512 << 10, min_probe_interval_s=0.02)


async def wait_until(condition: Callable[[], bool], deadline: float) -> bool:
    while not condition():
        if monotonic() > deadline:
            return False
        await asyncio.sleep(0.005)
    return True


async def healthy_leader(addresses: Sequence[Address]) -> Claim:
    """Waits until every member acknowledges a write, which it does only after catching up, and one is the
    leader."""
    deadline = monotonic() + HEALTH_LIMIT_S
    timeout_s = 0.25
    while monotonic() < deadline:
        started = monotonic()
        if all(await asyncio.gather(*(call_once(address, PROBE, timeout_s) for address in addresses))):
            claims = await leader_claims(addresses)
            if len(claims) == 1:
                return claims[0]
        if monotonic() - started >= timeout_s:
            timeout_s *= 2
        await asyncio.sleep(0.02)
    raise Failed(f"the cluster is not healthy after {HEALTH_LIMIT_S:.0f} s")


@contextlib.asynccontextmanager
async def load_others(
    addresses: Sequence[Address], faulty: int, workload: Workload
) -> AsyncIterator[list[MemberLoad]]:
    loads = [MemberLoad(address, workload) for member, address in enumerate(addresses) if member != faulty]
    try:
        if not await wait_until(
            lambda: all(load.record.completed for load in loads), monotonic() + HEALTH_LIMIT_S
        ):
            raise Failed("the load fails without a fault")
        yield loads
    finally:
        await asyncio.gather(*(load.stop() for load in loads))


@contextlib.asynccontextmanager
async def load_faulty(address: Address, workload: Workload) -> AsyncIterator[MemberLoad]:
    """A light load without probes, which only counts the failed requests of the faulty member's own clients."""
    load = MemberLoad(address, Workload(timeout_s=workload.timeout_s, min_probe_interval_s=math.inf, pause_s=0.02))
    try:
        yield load
    finally:
        await load.stop()


async def window(seconds: float) -> tuple[float, float]:
    start = monotonic()
    await asyncio.sleep(seconds)
    return start, monotonic()


async def measure_outage(addresses: Sequence[Address], remove: Callable[[int], None]) -> tuple[int, Trial]:
    """Returns the removed leader and the result. `remove` returns once the fault is in effect."""
    leader = await healthy_leader(addresses)
    async with (
        load_others(addresses, leader.member, Workload()) as loads,
        load_faulty(addresses[leader.member], Workload()) as own,
    ):
        before = await window(OUTAGE_WINDOW_S)
        # A trial that removes a follower would flatter the result, so it is marked.
        claims = await leader_claims(addresses)
        remarks = (
            []
            if [claim.member for claim in claims] == [leader.member]
            else ["leader changed before the fault"]
        )
        before = before[0], monotonic()
        await asyncio.to_thread(remove, leader.member)
        removed = monotonic()
        deadline = removed + OUTAGE_LIMIT_S
        await wait_until(lambda: all(load.latest_success_sent > removed for load in loads), deadline)
        # Requests that hung in the outage must succeed or count as errors, and release their writers.
        resumed = monotonic()
        await wait_until(lambda: all(sent > resumed for load in loads for sent in load.pending), deadline)
        during = await window(OUTAGE_WINDOW_S)
    await asyncio.sleep(removed + MIN_OUTAGE_S - monotonic())
    return leader.member, analyze(
        [load.record for load in loads], Timeline(before, during, during[1]), remarks, own.record
    )


async def warm_up(addresses: Sequence[Address]) -> None:
    """The first writes to a new cluster are slow, and would understate the throughput before the first
    outage."""
    leader = await healthy_leader(addresses)
    async with load_others(addresses, leader.member, Workload()):
        await asyncio.sleep(WARMUP_S)


@dataclass(frozen=True)
class Outage:
    title: str
    remove: Callable[[Member], None]
    restore: Callable[[Member], None]
    setup: Setup = Setup()

    async def measure(self, cluster: Cluster) -> Trial:
        leader, trial = await measure_outage(cluster.addresses, lambda member: self.remove(cluster.members[member]))
        self.restore(cluster.members[leader])
        return trial


@dataclass
class Scene:
    """One trial of a degradation, as its fault sees it."""

    cluster: Cluster
    name_server: NameServer | None
    leader: Claim
    claims: list[Claim] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)

    @property
    def first_leader(self) -> Member:
        return self.cluster.members[self.leader.member]

    @property
    def followers(self) -> list[int]:
        return [member for member in range(len(self.cluster.members)) if member != self.leader.member]

    @property
    def elected(self) -> list[Claim]:
        return elections(self.claims, self.leader.term)

    async def track_leaders(self) -> None:
        while True:
            self.claims += await leader_claims(self.cluster.addresses)
            await asyncio.sleep(LEADER_POLL_S)


# Entering injects the fault. Leaving adds the fault's own remarks.
Fault = Callable[[Scene], contextlib.AbstractAsyncContextManager[None]]


@dataclass(frozen=True)
class Degradation:
    title: str
    fault: Fault
    workload: Workload = Workload()
    length_s: float = 7.0
    # Throughput is measured for this long before the fault, and again at its end.
    window_s: float = 1.5
    setup: Setup = Setup()
    # The delay of every member's syncs, before and during the fault.
    sync_delay_s: float = 0.0
    # Whether the faulty member is the first follower instead of the leader.
    hits_follower: bool = False
    # Whether the leader should stay, so that even a single leader change is worth a remark.
    keeps_leader: bool = False

    async def measure(self, cluster: Cluster, name_server: NameServer | None) -> Trial:
        leader = await healthy_leader(cluster.addresses)
        if self.sync_delay_s:
            for member in cluster.members:
                delay_syncs(member, self.sync_delay_s)
        scene = Scene(cluster, name_server, leader)
        faulty = scene.followers[0] if self.hits_follower else leader.member
        tracker = asyncio.create_task(scene.track_leaders())
        try:
            async with (
                load_others(cluster.addresses, faulty, self.workload) as loads,
                load_faulty(cluster.addresses[faulty], self.workload) as own,
            ):
                await asyncio.sleep(WARMUP_S)
                before = await window(self.window_s)
                if scene.elected:
                    raise Failed("the leader changed before the fault")
                async with self.fault(scene):
                    await asyncio.sleep(self.length_s - self.window_s)
                    during = await window(self.window_s)
                timeline = Timeline(before, during, monotonic())
        finally:
            tracker.cancel()
        if self.workload is LARGE_VALUES:
            # A member that buffers writes fails only after a certain volume, which a slow run may not reach.
            writes = sum(at >= timeline.fault for load in loads for at in load.record.completed)
            scene.remarks.append(f"{writes * self.workload.value_size >> 20:,} MiB written")
        if (self.keeps_leader or len(scene.elected) != 1) and not self.sync_delay_s:
            scene.remarks.append(describe_leader_changes(scene.elected, leader, timeline.fault))
        return analyze([load.record for load in loads], timeline, scene.remarks, own.record)
