"""The lease and lock rows of the group `cluster`."""

from __future__ import annotations

import time
from functools import partial

from lib.client.api import COUNT_ONLY, LEASE, RANGE, TXN, put, txns, under
from lib.sweep.groups.group import IN_FLIGHT, Group
from lib.client.grpc import Connection
from lib.sweep.meter import Meter
from lib.client.protobuf import Message, blob, decode, num


def lease_ids(group: Group, first: int = 1) -> list[int]:
    return list(range(first, first + group.scaled(10_000)))


def grant(group: Group, meter: Meter) -> object:
    requests = [num(1, 600) + num(2, lease) for lease in lease_ids(group)]
    with group.connect() as connection, meter.timed(settle=True):
        responses = connection.calls(LEASE + "Grant", requests, IN_FLIGHT)
    return sum(decode(response)[3] for response in responses)


def keep_alive(connection: Connection, requests: list[bytes]) -> list[Message]:
    messages: list[Message] = []
    connection.send(connection.open(LEASE + "KeepAlive", messages.append), *requests)
    connection.until(lambda: len(messages) == len(requests))
    return messages


def renew(group: Group, meter: Meter) -> object:
    requests = [num(1, lease) for lease in lease_ids(group)]
    with group.connect() as connection, meter.timed():
        messages = keep_alive(connection, requests)
    return sum(decode(message)[3] for message in messages)


def renew_singly(group: Group, meter: Meter) -> object:
    messages: list[Message] = []
    with group.connect() as connection, meter.timed():
        stream = connection.open(LEASE + "KeepAlive", messages.append)
        for lease in range(1, group.scaled(2000) + 1):
            connection.send(stream, num(1, lease))
            while len(messages) < lease:
                connection.pump()
    return sum(decode(message)[3] for message in messages)


def revoke(group: Group, meter: Meter) -> object:
    requests = [num(1, lease) for lease in lease_ids(group)[: group.scaled(1000)]]
    return group.write(meter, LEASE + "Revoke", requests, IN_FLIGHT)


def expire(group: Group, meter: Meter) -> object:
    """The time from the common deadline of the leases until their last key is gone."""
    ttl = 8
    leases = lease_ids(group, 100_000)
    with group.connect() as connection:
        connection.calls(LEASE + "Grant", [num(1, ttl) + num(2, lease) for lease in leases], 256)
        puts = (put(b"/leased/%d" % lease, b"x") + num(3, lease) for lease in leases)
        connection.calls(TXN, txns(puts, 128), 4)
        began = time.monotonic()
        renewed = keep_alive(connection, [num(1, lease) for lease in leases])
        time.sleep(max(0.0, began + ttl - time.monotonic()))
        with meter.timed():
            while decode(connection.call(RANGE, under(b"/leased/") + COUNT_ONLY)).get(4):
                time.sleep(0.05)
    return sum(decode(message).get(3, 0) for message in renewed)


def lock(group: Group, meter: Meter) -> object:
    left = {lease: group.scaled(50) for lease in range(900_000, 900_008)}
    holders: list[int] = []

    def acquire(lease: int, _: object = None) -> None:
        if left[lease]:
            connection.start("/v3lockpb.Lock/Lock", blob(1, b"/lock") + num(2, lease), partial(release, lease))
        else:
            del left[lease]

    def release(lease: int, response: Message) -> None:
        holders.append(lease)
        left[lease] -= 1
        connection.start("/v3lockpb.Lock/Unlock", blob(1, bytes(decode(response)[2])), partial(acquire, lease))

    with group.connect() as connection:
        connection.calls(LEASE + "Grant", [num(1, 600) + num(2, lease) for lease in left])
        with meter.timed():
            for lease in left:
                acquire(lease)
            connection.until(lambda: not left)
    return len(holders)
