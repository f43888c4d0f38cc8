#!/usr/bin/env python3
"""Measures how many peer round trips a request costs on Pontoon and etcd, and prints one Markdown table.

Three voters keep their data in memory. A proxy in front of each peer port delays both directions by half the
round trip; it does not delay TCP handshakes. Clients connect directly to the JSON gateway, and pause for a
random time before each request. A cell is the median latency divided by the median round trip, which an echo
through the same proxy measures concurrently.

  bench/round_trips.py                     2 ms and 60 ms, about 50 s per store
  bench/round_trips.py --round-trips 60 --baseline OLD --pontoon NEW

Needs Linux and Python 3.11, but neither root nor netem. The exit status is 1 if a request fails, the leader
changes or peer traffic is not delayed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import multiprocessing
import os
import random
import selectors
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from time import monotonic

from lib.common.clusters import (
    READY_S,
    Cluster,
    Failed,
    die_with_parent,
    end_with_signals,
    find_etcd,
    find_pontoon,
    pontoon_version,
    say,
)
from lib.failover.clusters import Store
from lib.failover.load import (
    PROBE,
    READ,
    Address,
    Endpoint,
    RequestFailed,
    call_once,
    leader_claims,
    request,
)

LOOPBACK = "127.0.0.1"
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
# A listener of the proxy, and the address to which it forwards.
Route = tuple[socket.socket, Address]


async def forward(delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Delays each chunk from its own arrival, so that delays overlap as on a network. The closed-loop clients
    bound the data in flight."""
    loop = asyncio.get_running_loop()

    def deliver(data: bytes) -> None:
        if not writer.is_closing():
            writer.write(data)

    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            loop.call_later(delay_s, deliver, data)
    loop.call_later(delay_s, writer.close)


async def serve_proxy(routes: list[Route], echo_listener: socket.socket, delay_s: float) -> None:
    async def relay(target: Address, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            target_reader, target_writer = await asyncio.open_connection(*target)
        except OSError:
            # The member is still starting, and its peer will retry.
            writer.close()
            return
        await asyncio.gather(forward(delay_s, reader, target_writer), forward(delay_s, target_reader, writer))

    echo = await asyncio.start_server(partial(forward, 0), LOOPBACK, 0)
    for listener, target in [*routes, (echo_listener, echo.sockets[0].getsockname())]:
        await asyncio.start_server(partial(relay, target), sock=listener)
    await echo.serve_forever()


def listen(stack: contextlib.ExitStack) -> socket.socket:
    listener = stack.enter_context(socket.create_server((LOOPBACK, 0)))
    # Accepted connections inherit this. asyncio does not set it for a listener from `create_server`.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def start_proxy(stack: contextlib.ExitStack, routes: list[Route], round_trip_s: float) -> Address:
    """Returns the address of a delayed echo. The proxy has its own process, so the clients cannot block it."""
    echo_listener = listen(stack)

    def run() -> None:
        die_with_parent()
        # Only the script receives Ctrl-C, and then stops the proxy.
        os.setsid()
        # epoll rounds timeouts up to milliseconds, and select to microseconds.
        loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
        loop.run_until_complete(serve_proxy(routes, echo_listener, round_trip_s / 2))

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return LOOPBACK, echo_listener.getsockname()[1]


def address_of(url: str) -> Address:
    return LOOPBACK, int(url.rpartition(":")[2])


@contextlib.contextmanager
def delayed_cluster(store: Store, round_trip_s: float) -> Iterator[tuple[list[Address], Address]]:
    """Yields the members' client addresses and the address of the echo."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="round-trips-", dir="/dev/shm"))
        routes: list[Route] = []

        def proxy_url(_member: int, peer_url: str) -> str:
            listener = listen(stack)
            routes.append((listener, address_of(peer_url)))
            return f"http://{LOOPBACK}:{listener.getsockname()[1]}"

        cluster = Cluster(store.name, store.version, store.command, Path(directory), line=proxy_url)
        stack.callback(cluster.kill)
        echo = start_proxy(stack, routes, round_trip_s)
        yield [address_of(url) for url in cluster.endpoints.split(",")], echo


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
        end_with_signals()


def table(columns: dict[str, Column]) -> str:
    rows: dict[str, list[str]] = {}
    for column in columns.values():
        for row, results in column.items():
            one, eight = (result.latency_s / result.round_trip_s for result in results)
            rows.setdefault(row, []).append(f"{one:.2f} ({eight:.2f})")
        measured = median(result.round_trip_s for results in column.values() for result in results)
        rows.setdefault("measured round trip", []).append(f"{measured * 1000:.2f} ms")
    head = [f"| | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
    return "\n".join(head + [f"| {row} | {' | '.join(cells)} |" for row, cells in rows.items()])


def positive(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")


def positive_list(text: str) -> list[float]:
    return [positive(item) for item in text.split(",")]


def executable(text: str) -> str:
    if not shutil.which(text):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return text


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--pontoon", type=executable, metavar="FILE", help="the binary [built with --release]")
    add("--baseline", type=executable, metavar="FILE", help="another Pontoon binary, to measure as well")
    add("--etcd", type=executable, metavar="FILE", help="the binary [3.5 on the path, or 3.5.1 from PyPI]")
    add("--round-trips", type=positive_list, default="2,60", metavar="LIST", help="in ms, separated by commas [2,60]")
    add("--seconds", type=positive, metavar="S", help="length of each measurement [45 round trips, at least 1 s]")
    add("--seed", type=int, default=1, metavar="N", help="of the clients' pauses [1]")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    end_with_signals()
    etcd, version = find_etcd(options.etcd)
    stores = [Store("etcd", version, [etcd])]
    for name, binary in (("baseline", options.baseline), ("Pontoon", find_pontoon(options.pontoon))):
        if binary:
            stores.append(Store(name, pontoon_version(binary), [binary, "serve"]))
    columns = {}
    for round_trip_ms in options.round_trips:
        round_trip_s = round_trip_ms / 1000
        seconds = options.seconds or max(45 * round_trip_s, 1)
        for store in stores:
            title = f"{store.name} {store.version}, {round_trip_ms:g} ms"
            say(f"measuring {title}")
            try:
                with delayed_cluster(store, round_trip_s) as (members, echo):
                    columns[title] = run_interruptibly(measure(members, echo, round_trip_s, seconds, options.seed))
            except RequestFailed as error:
                raise Failed(f"{title}: {error}") from None
    print(table(columns))
    print(f"\nMedian latency in peer round trips, with one client (and with eight). Seed: {options.seed}.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
