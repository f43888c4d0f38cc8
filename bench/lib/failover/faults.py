"""The rows of `failover.py`: each fault, and the two kinds of trial that measure them.

An outage removes the leader, ends as soon as the others have recovered, and is repeated on the same cluster.
A sickness lasts for a fixed time, because its effect may come late. Each of its trials gets a new cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic

from lib.common.clusters import Failed
from lib.common.processes import status
from lib.failover.analysis import (
    Claim,
    Timeline,
    Trial,
    analyze,
    describe_leader_changes,
    describe_new_leader,
    elections,
)
from lib.failover.clusters import (
    PEER_PORT,
    ComposeCluster,
    NamespaceCluster,
    Setup,
    add_rules,
    host,
    remove_rules,
)
from lib.failover.load import PROBE, Address, MemberLoad, Watch, Workload, call_once, leader_claims, put

HEALTH_LIMIT_S = 30.0
# An outage counts as "no recovery" after this time.
OUTAGE_LIMIT_S = 8.0
OUTAGE_WINDOW_S = 0.3
# A leader that returns within a second was only stalled, and Pontoon would wait longer in the next trial.
MIN_OUTAGE_S = 1.2
LEADER_POLL_S = 0.1
WARMUP_S = 0.5
MAX_PACKET_BYTES = 1400
# A flaky link stalls for longer than an election timeout, and then all links work for a while.
STALL_S = 2.5
BETWEEN_STALLS_S = 3.5

FAST = Setup(flags=("--heartbeat-interval=50", "--election-timeout=250"))
SLOW_DISKS = Setup(slow_disks=True)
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


@contextlib.asynccontextmanager
async def in_background(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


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


async def compose_kill(cluster: ComposeCluster) -> Trial:
    leader, trial = await measure_outage(cluster.addresses, cluster.kill)
    cluster.start(leader)
    return trial


@dataclass(frozen=True)
class Outage:
    title: str
    remove: Callable[[NamespaceCluster, int], None]
    restore: Callable[[NamespaceCluster, int], None]
    setup: Setup = Setup()
    trials: int = 3
    etcd_trials: int = 3

    async def measure(self, cluster: NamespaceCluster) -> Trial:
        leader, trial = await measure_outage(cluster.addresses, lambda member: self.remove(cluster, member))
        self.restore(cluster, leader)
        return trial


def stop(cluster: NamespaceCluster, member: int) -> None:
    process = cluster.processes[member]
    process.terminate()
    try:
        process.wait(HEALTH_LIMIT_S)
    except subprocess.TimeoutExpired:
        raise Failed(f"the leader is still running {HEALTH_LIMIT_S:.0f} s after SIGTERM") from None


def pause(cluster: NamespaceCluster, member: int) -> None:
    process = cluster.processes[member]
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def resume(cluster: NamespaceCluster, member: int) -> None:
    cluster.processes[member].send_signal(signal.SIGCONT)


def partition(_: NamespaceCluster, member: int) -> None:
    add_rules(f"ip saddr {host(member)} drop", f"ip daddr {host(member)} drop")


def heal(_cluster: NamespaceCluster, _member: int) -> None:
    remove_rules()


@dataclass
class Scene:
    """One trial of a sickness, as its fault sees it."""

    cluster: NamespaceCluster
    leader: Claim
    claims: list[Claim] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)

    @property
    def followers(self) -> list[int]:
        return [member for member in self.cluster.processes if member != self.leader.member]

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
class Sickness:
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

    async def measure(self, cluster: NamespaceCluster) -> Trial:
        leader = await healthy_leader(cluster.addresses)
        if self.sync_delay_s:
            for member in cluster.processes:
                cluster.delay_syncs(member, self.sync_delay_s)
        scene = Scene(cluster, leader)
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


@contextlib.asynccontextmanager
async def drop_inbound(scene: Scene) -> AsyncIterator[None]:
    await asyncio.to_thread(add_rules, f"ip daddr {host(scene.leader.member)} tcp dport {PEER_PORT} drop")
    yield


@contextlib.asynccontextmanager
async def refuse_outbound(scene: Scene) -> AsyncIterator[None]:
    """One follower after the other, so that the first lacks committed entries while it serves reads."""
    for follower in scene.followers:
        link = f"ip saddr {host(scene.leader.member)} ip daddr {host(follower)}"
        await asyncio.to_thread(add_rules, f"{link} tcp dport {PEER_PORT} reject with tcp reset")
        await asyncio.sleep(0.05)
    yield


def drop_link(one: int, other: int) -> None:
    ends = f"{{ {host(one)}, {host(other)} }}"
    add_rules(f"ip saddr {ends} ip daddr {ends} drop")


@contextlib.asynccontextmanager
async def cut_one_link(scene: Scene) -> AsyncIterator[None]:
    await asyncio.to_thread(drop_link, scene.leader.member, scene.followers[0])
    yield


@contextlib.asynccontextmanager
async def stall_links_in_turn(scene: Scene) -> AsyncIterator[None]:
    """The links of the first follower. The other two members are always connected."""
    flaky, healthy = scene.followers

    async def stall() -> None:
        for peer in itertools.cycle([scene.leader.member, healthy]):
            await asyncio.to_thread(drop_link, flaky, peer)
            await asyncio.sleep(STALL_S)
            await asyncio.to_thread(remove_rules)
            await asyncio.sleep(BETWEEN_STALLS_S)

    async with in_background(stall()):
        yield


@contextlib.asynccontextmanager
async def drop_large_packets(scene: Scene) -> AsyncIterator[None]:
    """Like a wrong MTU: heartbeats pass, and no ICMP message reports the loss."""
    rule = f"ip saddr {host(scene.leader.member)} meta length > {MAX_PACKET_BYTES} drop"
    await asyncio.to_thread(add_rules, rule)
    yield


@contextlib.asynccontextmanager
async def kill_during_dns_outage(scene: Scene) -> AsyncIterator[None]:
    scene.cluster.name_server.is_down = True
    await asyncio.to_thread(scene.cluster.kill, scene.leader.member)
    yield


@contextlib.asynccontextmanager
async def lose_packets(scene: Scene) -> AsyncIterator[None]:
    rules = [f"ip {end} {host(scene.leader.member)} numgen random mod 5 0 drop" for end in ("saddr", "daddr")]
    await asyncio.to_thread(add_rules, *rules)
    yield


def delay_leader_syncs(seconds: float, path_pattern: str) -> Fault:
    @contextlib.asynccontextmanager
    async def fault(scene: Scene) -> AsyncIterator[None]:
        process = scene.cluster.processes[scene.leader.member]

        def peak_mib() -> int:
            return int(status(process.pid)["VmHWM"].split()[0]) >> 10

        # Resets the peak to the current resident size.
        Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        before = peak_mib()
        scene.cluster.delay_syncs(scene.leader.member, seconds, path_pattern)
        yield
        if process.poll() is None:
            scene.remarks.append(f"peak memory {peak_mib():,} MiB, from {before:,} MiB")
        else:
            scene.remarks.append("the leader exited")

    return fault


@contextlib.asynccontextmanager
async def kill_and_await_leader(scene: Scene) -> AsyncIterator[None]:
    killed = monotonic()
    await asyncio.to_thread(scene.cluster.kill, scene.leader.member)
    yield
    leads_at_end = bool(await leader_claims(scene.cluster.addresses))
    scene.remarks.append(describe_new_leader(scene.elected, killed, leads_at_end))


@contextlib.asynccontextmanager
async def pause_with_watches(scene: Scene) -> AsyncIterator[None]:
    """A watch has survived if it delivers a write that is made two seconds after the pause."""
    cluster, leader = scene.cluster, scene.leader.member
    watches = [await Watch.open(address) for address in cluster.addresses]
    try:
        pause(cluster, leader)
        yield
        resume(cluster, leader)
        await asyncio.sleep(2)
        if not await call_once(cluster.addresses[scene.followers[0]], put(Watch.KEY), 5):
            scene.remarks.append("no write after the pause")
            return
        survived = await asyncio.gather(*(watch.receives(b'"events"') for watch in watches))
    finally:
        for watch in watches:
            watch.close()
    ended = [
        f"the watch on {'the paused member' if member == leader else 'a follower'} ended"
        for member in cluster.processes
        if not survived[member]
    ]
    scene.remarks += ended or ["all watches survived"]


ROWS: dict[str, Outage | Sickness] = {
    "kill": Outage(
        "`kill -9`, three members", NamespaceCluster.kill, NamespaceCluster.start, trials=50, etcd_trials=5
    ),
    "kill-five": Outage(
        "`kill -9`, five members", NamespaceCluster.kill, NamespaceCluster.start, Setup(members=5), 50, 5
    ),
    "stop": Outage("Graceful stop", stop, NamespaceCluster.start),
    "pause": Outage("Pause, three members", pause, resume, trials=10),
    "pause-five": Outage("Pause, five members", pause, resume, Setup(members=5), trials=10),
    "partition": Outage("Full partition, three members", partition, heal, trials=10),
    "partition-five": Outage("Full partition, five members", partition, heal, Setup(members=5), trials=10),
    "pause-fast": Outage("Pause, with an election timeout of 250 ms", pause, resume, FAST, trials=10),
    "partition-fast": Outage(
        "Full partition, with an election timeout of 250 ms", partition, heal, FAST, trials=10
    ),
    "dns": Sickness("`kill -9` during a DNS outage", kill_during_dns_outage, setup=Setup(dns=True)),
    "inbound": Sickness("Traffic to the leader's peer port is dropped", drop_inbound),
    "outbound": Sickness("The leader cannot dial out", refuse_outbound, Workload(reads=True)),
    "hung-disk": Sickness(
        "The leader's fsync hangs", delay_leader_syncs(3600, "/"), LARGE_VALUES, length_s=10, setup=SLOW_DISKS
    ),
    "slow-log": Sickness(
        "The leader's log takes 1 s per fsync",
        delay_leader_syncs(1, "/wal/"),
        LARGE_VALUES,
        length_s=10,
        setup=SLOW_DISKS,
    ),
    "slow-disks": Sickness(
        "Every disk takes 400 ms per fsync, and the leader is killed",
        kill_and_await_leader,
        Workload(timeout_s=4, min_probe_interval_s=0.1),
        length_s=13,
        window_s=4,
        setup=SLOW_DISKS,
        sync_delay_s=0.4,
    ),
    "link": Sickness("The link between the leader and one follower is cut", cut_one_link),
    "loss": Sickness("The leader loses 20% of its packets", lose_packets),
    "mtu": Sickness(
        f"The leader's packets above {MAX_PACKET_BYTES:,} bytes are dropped",
        drop_large_packets,
        Workload(value_size=4096),
        length_s=15,
    ),
    "flaky": Sickness(
        "One follower's links stall in turn",
        stall_links_in_turn,
        length_s=6 * (STALL_S + BETWEEN_STALLS_S),
        hits_follower=True,
        keeps_leader=True,
    ),
    "watch": Sickness("The leader is paused for 5 s", pause_with_watches, length_s=5),
}
