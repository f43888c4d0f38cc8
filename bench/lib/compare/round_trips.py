"""Measures how many round trips between members a request costs.

Three voters keep their data in memory. A proxy in front of each peer port delays both directions by half the round trip.
Clients connect directly to the JSON gateway, and pause for a random time before each request. A cell is the median latency
divided by the median round trip, which an echo through the same proxy measures concurrently. It is given for one client
and, in parentheses, for eight.

Exits with 1 if a request fails, the leader changes or peer traffic is not delayed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import signal
import sys
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from time import monotonic

from lib.client.cli import READY_S
from lib.client.gateway import PROBE, READ, Address, Endpoint, RequestFailed, call_once, leader_claims, request
from lib.cluster import builds
from lib.cluster.cluster import Cluster
from lib.common import markdown
from lib.common.command import Failed, Json, exit_on_signals, output_file, positive, save_json, say
from lib.compare.proxy import delay_peers

TIMEOUT_S = 10
CLIENTS = (1, 8)
GRANT = request("lease/grant", {"ID": 1, "TTL": 86400})
RENEW = request("lease/keepalive", {"ID": 1})
OPERATIONS = {"linearizable get": READ, "lease renewal": RENEW, "put": PROBE}


@dataclass(frozen=True)
class Result:
    """The medians of one operation, on one member, with one number of clients."""

    latency_s: float
    round_trip_s: float


# For each row, one result per entry of CLIENTS.
Column = dict[str, list[Result]]


def pauses(seed: str, round_trip_s: float) -> Iterator[float]:
    """Pauses that keep clients from synchronizing with confirmation rounds: up to two round trips, or up to
    20 ms on a fast network, where shorter pauses would saturate the CPU."""
    generator = random.Random(seed)
    while True:
        yield generator.uniform(0, max(2 * round_trip_s, 0.02))


def is_renewed(body: bytes) -> bool:
    """A stream can report an error with HTTP status 200, and an unknown lease with a TTL of 0."""
    return bool(body) and int(json.loads(body.splitlines()[0]).get("result", {}).get("TTL", 0)) > 0


async def time_requests(member: Address, message: bytes, pause: Iterator[float], until: float) -> list[float]:
    latencies: list[float] = []
    with contextlib.closing(Endpoint(member)) as endpoint:
        while len(latencies) < 2 or monotonic() < until:
            await asyncio.sleep(next(pause))
            sent = monotonic()
            body = await endpoint.call(message, TIMEOUT_S)
            latencies.append(monotonic() - sent)
            if message is RENEW and not is_renewed(body):
                raise RequestFailed(f"the lease was not renewed: {body!r}")
    # The first request also opens the connection.
    return latencies[1:]


async def time_echoes(echo: Address, until: float) -> list[float]:
    round_trips: list[float] = []
    reader, writer = await asyncio.open_connection(*echo)
    with contextlib.closing(writer):
        while not round_trips or monotonic() < until:
            await asyncio.sleep(0.01)
            sent = monotonic()
            writer.write(b"x")
            await reader.readexactly(1)
            round_trips.append(monotonic() - sent)
    return round_trips


async def leader_and_term(members: list[Address]) -> tuple[int, int]:
    claims = await leader_claims(members)
    if len(claims) != 1:
        raise RequestFailed(f"{len(claims)} members report themselves as the leader")
    return claims[0].member, claims[0].term


async def prepare(members: list[Address]) -> None:
    """Waits until every member accepts writes, and creates the key and the lease."""
    deadline = monotonic() + READY_S
    for member in members:
        while not await call_once(member, PROBE, TIMEOUT_S):
            if monotonic() > deadline:
                raise RequestFailed(f"the cluster is not ready after {READY_S} s")
            await asyncio.sleep(0.1)
    if not await call_once(members[0], GRANT, TIMEOUT_S):
        raise RequestFailed("cannot grant the lease")


async def measure(members: list[Address], echo: Address, round_trip_s: float, seconds: float, seed: int) -> Column:
    async def run(member: Address, message: bytes, clients: int) -> Result:
        until = monotonic() + seconds
        schedules = [pauses(f"{seed}/{client}", round_trip_s) for client in range(clients)]
        loads = [time_requests(member, message, schedule, until) for schedule in schedules]
        round_trips, *by_client = await asyncio.gather(time_echoes(echo, until), *loads)
        latencies = [latency for client in by_client for latency in client]
        # A put needs a quorum, so a faster one shows that the members bypass the proxy.
        if min(round_trips) < round_trip_s or (message is PROBE and min(latencies) < round_trip_s):
            raise RequestFailed("peer traffic is not delayed")
        return Result(median(latencies), median(round_trips))

    await prepare(members)
    leader, term = await leader_and_term(members)
    column = {}
    for operation, message in OPERATIONS.items():
        for role, member in (("leader", members[leader]), ("follower", members[leader - 1])):
            row = f"{operation}, {role}"
            try:
                column[row] = [await run(member, message, clients) for clients in CLIENTS]
            except RequestFailed as error:
                raise RequestFailed(f"{row}: {error}") from None
    if await leader_and_term(members) != (leader, term):
        raise RequestFailed("the leader or its term changed during the measurement")
    return column


def run_interruptibly(measurement: Coroutine[None, None, Column]) -> Column:
    """Handles signals between callbacks. Exiting inside one can lose a wake-up, and asyncio's cleanup then hangs."""
    try:
        with asyncio.Runner() as runner:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                runner.get_loop().add_signal_handler(number, sys.exit, 128 + number)
            return runner.run(measurement)
    finally:
        # Closing the loop has restored the default handlers.
        exit_on_signals()


def cells(column: Column) -> dict[str, str]:
    texts = {}
    for row, results in column.items():
        one, eight = (result.latency_s / result.round_trip_s for result in results)
        texts[row] = f"{one:.2f} ({eight:.2f})"
    measured = median(result.round_trip_s for results in column.values() for result in results)
    return {**texts, "measured round trip": f"{measured * 1000:.2f} ms"}


def render(results: Json) -> str:
    columns = results["columns"]
    rows = [[row, *(column[row] for column in columns.values())] for row in next(iter(columns.values()))]
    return markdown.table(["", *columns], rows)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--round-trips", type=positive, nargs="+", default=[2, 60], metavar="MS", help="[2 60]")
    add("--seconds", type=positive, metavar="S", help="length of each measurement [45 round trips, at least 1 s]")
    add("--seed", type=int, default=1, metavar="N", help="of the clients' pauses [1]")
    add("--json", type=output_file, metavar="FILE", help="save the results")
    builds.add_pair_arguments(parser)


def run(options: argparse.Namespace) -> int:
    pair = builds.pair(options)
    columns = {}
    for round_trip_ms in options.round_trips:
        round_trip_s = round_trip_ms / 1000
        seconds = options.seconds or max(45 * round_trip_s, 1)
        for build in pair:
            title = f"{build.name}, {round_trip_ms:g} ms"
            say(f"measuring {title}")
            with Cluster(build, 3, parent=Path("/dev/shm")) as cluster:
                echo = delay_peers(cluster, round_trip_s)
                cluster.start()
                try:
                    column = run_interruptibly(measure(cluster.addresses, echo, round_trip_s, seconds, options.seed))
                except RequestFailed as error:
                    raise Failed(f"{title}: {error}") from None
            columns[title] = cells(column)
    results = {"versions": builds.versions(pair), "columns": columns}
    save_json(options.json, results)
    print(render(results))
    return 0
