"""The group `delete`: many watchers receive one large revision, while another client writes."""

from __future__ import annotations

import contextlib
import random
import select
from functools import partial

from lib.client.api import DELETE, PREV_KV, PUT, WATCH, put, txns, under
from lib.sweep.digests import event_bytes_digest, watch_digest
from lib.sweep.groups.group import Row
from lib.sweep.groups.store import Store
from lib.client.grpc import Connection
from lib.sweep.meter import Meter
from lib.client.protobuf import Message, blob, ends_with
from lib.sweep.steady_puts import steady_puts
from lib.sweep.values import value_of

WATCHERS = 20
PREFIX = b"/jobs/"
OTHER_KEY = b"/config"
# The values of the two puts that follow the delete.
LAST_VALUE = b"the last event of the prefix"
OTHER_VALUE = b"the event of the other key"


class Watcher:
    """Watches the prefix with `prev_kv`, and another key. As in etcd's Go client, both watches share a stream."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.messages: list[Message] = []
        self.missing = {LAST_VALUE, OTHER_VALUE}
        stream = connection.open(WATCH, self.on_message)
        connection.send(stream, blob(1, under(PREFIX) + PREV_KV), blob(1, blob(1, OTHER_KEY)))
        connection.until(lambda: stream.received == 2)

    def on_message(self, message: Message) -> None:
        self.missing = {value for value in self.missing if not ends_with(message, value)}
        # The two watches may interleave in any order.
        if not ends_with(message, OTHER_VALUE):
            self.messages.append(message)


class LargeDelete(Store):
    """100,000 keys with values of 20 bytes, written in random order."""

    def load(self, meter: Meter) -> object:
        count = self.scaled(100_000)
        order = random.Random(3).sample(range(count), count)
        puts = (put(b"%s%09d" % (PREFIX, index), value_of(index, 20)) for index in order)
        return self.fill(meter, list(txns(puts, 128)))

    def watch_delete(self, meter: Meter) -> object:
        """The time from the delete until every watcher also has the two later puts."""
        buffer = self.settings.buffer
        share = len(buffer) // WATCHERS
        with contextlib.ExitStack() as stack:
            shares = (buffer[number * share : (number + 1) * share] for number in range(WATCHERS))
            watchers = [Watcher(stack.enter_context(self.member.connect(part))) for part in shares]
            writer = stack.enter_context(self.member.connect())
            connections = [writer, *(watcher.connection for watcher in watchers)]
            with steady_puts(self.member, meter, 20), meter.timed():
                writer.start(DELETE, under(PREFIX), partial(self.put_markers, writer))
                writer.flush()
                while any(watcher.missing for watcher in watchers):
                    for connection in select.select(connections, [], [])[0]:
                        connection.receive()
                        connection.flush()
        # Decoding two million events would take longer than the row.
        are_equal = len({event_bytes_digest(watcher.messages) for watcher in watchers}) == 1
        return watch_digest(watchers[0].messages), are_equal

    @staticmethod
    def put_markers(writer: Connection, _: Message) -> None:
        writer.start(PUT, put(PREFIX + b"last", LAST_VALUE), len)
        writer.start(PUT, put(OTHER_KEY, OTHER_VALUE), len)

    def rows(self) -> list[Row]:
        return [
            Row("load 100,000 keys in txns of 128", self.load, is_set_up=True),
            Row("20 watchers with prev_kv during 20 puts/s", self.watch_delete),
        ]
