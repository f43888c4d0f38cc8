"""The watch rows of the group `cluster`."""

from __future__ import annotations

import contextlib
import time

from lib.client.api import PUT, WATCH, put
from lib.sweep.digests import watch_digest
from lib.sweep.groups.group import IN_FLIGHT, Group
from lib.sweep.meter import Meter
from lib.client.protobuf import Message, blob
from lib.sweep.values import value_of


def latency(group: Group, meter: Meter) -> object:
    messages: list[Message] = []
    latencies: list[float] = []
    with group.connect() as connection:
        connection.send(connection.open(WATCH, messages.append), blob(1, blob(1, b"/latency")))
        connection.until(lambda: messages)
        with meter.timed():
            for index in range(group.scaled(1000)):
                began = time.perf_counter()
                connection.start(PUT, put(b"/latency", value_of(index, 256)), len)
                connection.until(lambda: len(messages) > len(latencies) + 1)
                latencies.append(time.perf_counter() - began)
    meter.record_puts(latencies)
    return watch_digest(messages)


def many(group: Group, meter: Meter, times_events: bool) -> object:
    keys = [b"/watched/%d" % index for index in range(group.scaled(5000))]
    creations = [blob(1, blob(1, key)) for key in keys]
    puts = [put(key, value_of(1, 256)) for key in keys]
    messages: list[Message] = []
    with group.connect() as connection:
        with contextlib.nullcontext() if times_events else meter.timed():
            connection.send(connection.open(WATCH, messages.append), *creations)
            connection.until(lambda: len(messages) == len(keys))
        if times_events:
            with meter.timed():
                connection.calls(PUT, puts, IN_FLIGHT)
                connection.until(lambda: len(messages) == 2 * len(keys))
    return len(messages), watch_digest(messages)
