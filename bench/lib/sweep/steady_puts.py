"""Another client, which writes at a fixed rate during a row.

It sends each put without waiting for earlier responses. Otherwise a stall would count as only one slow put.
"""

from __future__ import annotations

import contextlib
import select
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from lib.client.api import PUT, put
from lib.client.grpc import CallFailed, Connection
from lib.cluster.member import Member
from lib.sweep.meter import Meter
from lib.client.protobuf import Message
from lib.sweep.values import value_of

# The member already has this traffic when the row starts.
WARMUP_S = 1.0
# How long to wait for the last responses.
DRAIN_S = 20.0


@contextlib.contextmanager
def steady_puts(member: Member, meter: Meter, per_second: int) -> Iterator[None]:
    """Records the latency of the puts that overlap with the `with` block."""
    done = threading.Event()
    with member.connect() as connection, ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write, connection, 1 / per_second, done)
        try:
            time.sleep(WARMUP_S)
            began = time.perf_counter()
            yield
        finally:
            done.set()
        meter.record_puts([received - sent for sent, received in writer.result() if received >= began])


def write(connection: Connection, interval_s: float, done: threading.Event) -> list[tuple[float, float]]:
    """Returns the times of each request and its response. The last put follows `done`, so even a short row has one."""
    times: list[tuple[float, float]] = []

    def on_response(sent: float, _: Message) -> None:
        times.append((sent, time.perf_counter()))

    def receive_before(deadline: float) -> bool:
        connection.flush()
        left_s = deadline - time.perf_counter()
        if not select.select([connection], [], [], max(0.0, left_s))[0]:
            return False
        connection.receive()
        return True

    count = 0
    due = time.perf_counter()
    is_last = False
    while not is_last:
        while receive_before(due):
            pass
        is_last = done.is_set()
        request = put(b"/beside/%d" % (count % 100), value_of(count, 256))
        connection.start(PUT, request, partial(on_response, time.perf_counter()))
        count += 1
        due += interval_s
    while len(times) < count:
        if not receive_before(due + DRAIN_S):
            raise CallFailed(f"a put got no response in {DRAIN_S:.0f} s")
    return times
