"""Encodes and decodes protobuf fields by number, without generated code."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

# A gRPC message, as views of the buffer that received it.
Message = list[memoryview]


def varint(value: int) -> bytes:
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


def num(number: int, value: int) -> bytes:
    return varint(number << 3) + varint(value) if value else b""


def blob(number: int, value: bytes) -> bytes:
    return b"".join((varint(number << 3 | 2), varint(len(value)), value))


def read_varint(view: memoryview, at: int) -> tuple[int, int]:
    """Returns the number, and the position after it."""
    value = shift = 0
    while view[at] > 127:
        value |= (view[at] & 127) << shift
        at, shift = at + 1, shift + 7
    return value | view[at] << shift, at + 1


def fields(data: bytes | memoryview) -> Iterator[tuple[int, Any]]:
    """Yields each field's number, and its integer or a view of its bytes."""
    view = memoryview(data)
    at, end = 0, len(view)
    while at < end:
        tag, at = (view[at], at + 1) if view[at] < 128 else read_varint(view, at)
        value, at = (view[at], at + 1) if view[at] < 128 else read_varint(view, at)
        if tag & 7:
            yield tag >> 3, view[at : at + value]
            at += value
        else:
            yield tag >> 3, value


def decode(message: Message) -> dict[int, Any]:
    return dict(fields(b"".join(message)))


def ends_with(message: Message, suffix: bytes) -> bool:
    """Checks the end of a message without copying the rest of it."""
    tail = b""
    for part in reversed(message):
        tail = bytes(part[-len(suffix) :]) + tail
        if len(tail) >= len(suffix):
            break
    return tail.endswith(suffix)
