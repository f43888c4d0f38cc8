"""The faults of `bench/faults failover`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
from collections.abc import AsyncIterator, Coroutine
from time import monotonic

from lib.client.gateway import leader_claims
from lib.cluster.member import Member
from lib.cluster.network import PEER_PORT, add_rules, host, remove_rules
from lib.common import procfs
from lib.failover.analysis import describe_new_leader
from lib.failover.load import Workload
from lib.failover.testbed import Setup, delay_syncs
from lib.failover.trials import LARGE_VALUES, Degradation, Fault, Outage, Scene

MAX_PACKET_BYTES = 1400
# A flaky link stalls for longer than an election timeout, and then all links work for a while.
STALL_S = 2.5
BETWEEN_STALLS_S = 3.5

SLOW_DISKS = Setup(slow_disks=True)
FIVE_MEMBERS = Setup(members=5)


def stop_gracefully(member: Member) -> None:
    member.stop(signal.SIGTERM)


def partition(member: Member) -> None:
    add_rules(f"ip saddr {member.host} drop", f"ip daddr {member.host} drop")


def heal(_: Member) -> None:
    remove_rules()


@contextlib.asynccontextmanager
async def in_background(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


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
    assert scene.name_server
    scene.name_server.is_down = True
    await asyncio.to_thread(scene.first_leader.stop)
    yield


@contextlib.asynccontextmanager
async def lose_packets(scene: Scene) -> AsyncIterator[None]:
    rules = [f"ip {end} {host(scene.leader.member)} numgen random mod 5 0 drop" for end in ("saddr", "daddr")]
    await asyncio.to_thread(add_rules, *rules)
    yield


def delay_leader_syncs(seconds: float, path_pattern: str) -> Fault:
    @contextlib.asynccontextmanager
    async def fault(scene: Scene) -> AsyncIterator[None]:
        leader = scene.first_leader
        procfs.reset_peak_memory(leader.pid)
        before_mib = procfs.memory(leader.pid) >> 20
        delay_syncs(leader, seconds, path_pattern)
        yield
        peak_mib = procfs.memory(leader.pid, "VmHWM") >> 20
        scene.remarks.append(leader.crash_report() or f"peak memory {peak_mib:,} MiB, from {before_mib:,} MiB")

    return fault


@contextlib.asynccontextmanager
async def kill_and_await_leader(scene: Scene) -> AsyncIterator[None]:
    killed = monotonic()
    await asyncio.to_thread(scene.first_leader.stop)
    yield
    leads_at_end = bool(await leader_claims(scene.cluster.addresses))
    scene.remarks.append(describe_new_leader(scene.elected, killed, leads_at_end))


FAULTS: dict[str, Outage | Degradation] = {
    "kill": Outage("`kill -9`, three members", Member.stop, Member.start),
    "kill-five": Outage("`kill -9`, five members", Member.stop, Member.start, FIVE_MEMBERS),
    "stop": Outage("Graceful stop", stop_gracefully, Member.start),
    "pause": Outage("Pause, three members", Member.pause, Member.resume),
    "pause-five": Outage("Pause, five members", Member.pause, Member.resume, FIVE_MEMBERS),
    "partition": Outage("Full partition, three members", partition, heal),
    "partition-five": Outage("Full partition, five members", partition, heal, FIVE_MEMBERS),
    "dns": Degradation("`kill -9` during a DNS outage", kill_during_dns_outage, setup=Setup(dns=True)),
    "inbound": Degradation("Traffic to the leader's peer port is dropped", drop_inbound),
    "outbound": Degradation("The leader cannot dial out", refuse_outbound, Workload(reads=True)),
    "hung-disk": Degradation(
        "The leader's fsync hangs", delay_leader_syncs(3600, "/"), LARGE_VALUES, length_s=10, setup=SLOW_DISKS
    ),
    "slow-log": Degradation(
        "The leader's log takes 1 s per fsync",
        delay_leader_syncs(1, "/wal/"),
        LARGE_VALUES,
        length_s=10,
        setup=SLOW_DISKS,
    ),
    "slow-disks": Degradation(
        "Every disk takes 400 ms per fsync, and the leader is killed",
        kill_and_await_leader,
        Workload(timeout_s=4, min_probe_interval_s=0.1),
        length_s=13,
        window_s=4,
        setup=SLOW_DISKS,
        sync_delay_s=0.4,
    ),
    "link": Degradation("The link between the leader and one follower is cut", cut_one_link),
    "loss": Degradation("The leader loses 20% of its packets", lose_packets),
    "mtu": Degradation(
        f"The leader's packets above {MAX_PACKET_BYTES:,} bytes are dropped",
        drop_large_packets,
        Workload(value_size=4096),
        length_s=15,
    ),
    "flaky": Degradation(
        "One follower's links stall in turn",
        stall_links_in_turn,
        length_s=6 * (STALL_S + BETWEEN_STALLS_S),
        hits_follower=True,
        keeps_leader=True,
    ),
}
