"""Reduces responses to small values that must be equal for all systems."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterable

from lib.client.protobuf import Message, fields, read_varint

# The create and mod revisions of a KeyValue. A delete event has only the latter.
REVISIONS = re.compile(rb"(?:\x10[\x80-\xff]*.)?\x18([\x80-\xff]*.)", re.DOTALL)


def find_revisions(pair: memoryview) -> re.Match[bytes]:
    found = REVISIONS.match(pair, 2 + pair[1])
    assert found, "the revisions follow a key of less than 128 bytes"
    return found


def pair_sum(pair: memoryview, crc: int = 0) -> int:
    """Covers the key, version and value. Revisions depend on the order in which concurrent writes arrived."""
    start, end = find_revisions(pair).span()
    return zlib.crc32(pair[end:], zlib.crc32(pair[:start], crc))


def range_digest(messages: Iterable[Message]) -> tuple[int, int, int]:
    """The number of pairs, the sum of the counts, and a checksum that depends on the order."""
    pairs = counts = crc = 0
    for message in messages:
        for number, value in fields(b"".join(message)):
            if number == 2:
                pairs, crc = pairs + 1, pair_sum(value, crc)
            elif number == 4:
                counts += value
    return pairs, counts, crc


def mod_order_digest(messages: Iterable[Message]) -> tuple[int, bool, int]:
    """The number of pairs, whether their mod revisions ascend, and a checksum of the pairs in any order.

    The keys of one transaction have the same revision, and etcd's sort is not stable.
    """
    pairs = [value for message in messages for number, value in fields(b"".join(message)) if number == 2]
    revisions = [read_varint(pair, find_revisions(pair).start(1))[0] for pair in pairs]
    return len(pairs), revisions == sorted(revisions), sum(map(pair_sum, pairs))


def watch_digest(messages: Iterable[Message]) -> tuple[int, int]:
    """The number of events, and a checksum of their pairs and previous pairs in any order."""
    events = total = 0
    for message in messages:
        for number, event in fields(b"".join(message)):
            if number == 11:
                events += 1
                total += sum(pair_sum(pair) for part, pair in fields(event) if part > 1)
    return events, total


def event_bytes_digest(messages: Iterable[Message]) -> int:
    """A checksum of the encoded events, however they are batched. It is fast, but includes their revisions."""
    crc = 0
    for message in messages:
        view, at = memoryview(b"".join(message)), 0
        # The events are the last field.
        while at < len(view) and view[at] >> 3 != 11:
            has_length = view[at] & 7
            value, at = read_varint(view, at + 1)
            at += value if has_length else 0
        crc = zlib.crc32(view[at:], crc)
    return crc


def json_digest(bodies: Iterable[bytes]) -> tuple[int, int]:
    pairs = [pair["key"] + pair["value"] for body in bodies for pair in json.loads(body)["kvs"]]
    return len(pairs), zlib.crc32("".join(pairs).encode())
