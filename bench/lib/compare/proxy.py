"""A proxy that delays the traffic between members. It needs neither root nor netem, and does not delay TCP handshakes."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import selectors
import socket
from functools import partial

from lib.client.gateway import Address
from lib.cluster.cluster import Cluster
from lib.cluster.processes import die_with_parent

LOOPBACK = "127.0.0.1"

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


def delay_peers(cluster: Cluster, round_trip_s: float) -> Address:
    """Returns the address of a delayed echo. The proxy has its own process, so the clients cannot block it."""
    stack = cluster.cleanup
    routes: list[Route] = []
    for member in cluster.members:
        listener = listen(stack)
        member.peer_address = listener.getsockname()
        routes.append((listener, (member.host, member.peer_port)))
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
