"""A minimal gRPC client, with the frame size and the largest window of Go's gRPC.

The client shares the cores with the servers, so it does as little as possible while the clock runs: it receives into one
buffer, and returns views of that buffer. Calls have no timeout, because the runner limits the time of each row.
"""

from __future__ import annotations

import itertools
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from lib.client.protobuf import Message

HOST = "127.0.0.1"
MIB = 1 << 20

FRAME = struct.Struct(">IBI")  # length and type, flags, stream
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FRAME_BYTES = 16384
WINDOW = 16 * MIB


class CallFailed(Exception):
    """A call ended without a complete response. Headers are not decoded, so the reason is in the server's log."""


@dataclass(slots=True)
class Stream:
    id: int
    path: str
    window: int
    on_message: Callable[[Message], object]
    received: int = 0
    is_closed: bool = False
    unacknowledged: int = 0
    prefix: bytes = b""
    missing: int = 0
    parts: Message = field(default_factory=list)

    def feed(self, data: memoryview) -> None:
        while data:
            if len(self.prefix) < 5:
                taken = 5 - len(self.prefix)
                self.prefix += data[:taken]
                if len(self.prefix) < 5:
                    return
                data, self.missing = data[taken:], int.from_bytes(self.prefix[1:], "big")
            part, data = data[: self.missing], data[self.missing :]
            self.parts.append(part)
            self.missing -= len(part)
            if not self.missing:
                message, self.parts, self.prefix = self.parts, [], b""
                self.received += 1
                self.on_message(message)


class Connection:
    """One HTTP/2 connection. Messages refer to `buffer`, so they last until another connection uses it."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None, buffer: memoryview | None = None) -> None:
        self.socket = socket.create_connection((HOST, port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=HOST)
        self.metadata = [(":authority", f"{HOST}:{port}"), ("content-type", "application/grpc"), ("te", "trailers")]
        self.method_and_scheme = b"\x83\x87" if tls else b"\x83\x86"
        self.table: list[tuple[str, str]] = []
        self.header_blocks: dict[str, bytes] = {}
        self.buffer = buffer or memoryview(bytearray(1 << 16))
        self.parsed = self.filled = self.unacknowledged = 0
        self.window = self.initial_window = 65535
        self.ids = itertools.count(1, 2)
        self.streams: dict[int, Stream] = {}
        self.unsent: deque[tuple[Stream, memoryview, bool]] = deque()
        self.out: list[bytes | memoryview] = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"]
        self.frame(SETTINGS, 0, 0, struct.pack(">HI", 4, WINDOW))
        self.frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW - 65535))

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def fileno(self) -> int:
        return self.socket.fileno()

    def frame(self, kind: int, flags: int, stream: int, payload: bytes | memoryview) -> None:
        self.out += (FRAME.pack(len(payload) << 8 | kind, flags, stream), payload)

    def header_block(self, path: str) -> bytes:
        """Encodes the headers with HPACK. After their first use, they are indexes into the dynamic table."""
        if block := self.header_blocks.get(path):
            return block
        block, known = self.method_and_scheme, len(self.table)
        for header in [(":path", path), *self.metadata]:
            if header in self.table:
                block += bytes([128 | (61 + len(self.table) - self.table.index(header))])
            else:
                self.table.append(header)
                block += b"\x40" + b"".join(bytes([len(text)]) + text.encode() for text in header)
                self.header_blocks.clear()
        if len(self.table) == known:
            self.header_blocks[path] = block
        return block

    def open(self, path: str, on_message: Callable[[Message], object]) -> Stream:
        stream = Stream(next(self.ids), path, self.initial_window, on_message)
        self.streams[stream.id] = stream
        self.frame(HEADERS, END_HEADERS, stream.id, self.header_block(path))
        return stream

    def send(self, stream: Stream, *messages: bytes, is_last: bool = False) -> None:
        framed = b"".join([part for one in messages for part in (len(one).to_bytes(5, "big"), one)])
        self.unsent.append((stream, memoryview(framed), is_last))

    def start(self, path: str, request: bytes, on_message: Callable[[Message], object]) -> Stream:
        stream = self.open(path, on_message)
        self.send(stream, request, is_last=True)
        return stream

    def flush(self) -> None:
        """Sends as much of the queued data as flow control allows."""
        for _ in range(len(self.unsent)):
            stream, data, is_last = self.unsent.popleft()
            while (size := min(len(data), FRAME_BYTES, self.window, stream.window)) > 0:
                self.frame(DATA, END_STREAM if is_last and size == len(data) else 0, stream.id, data[:size])
                data = data[size:]
                self.window -= size
                stream.window -= size
            if data:
                self.unsent.append((stream, data, is_last))
        if self.out:
            self.socket.sendall(b"".join(self.out))
            self.out.clear()

    def pump(self) -> None:
        self.flush()
        self.receive()

    def receive(self) -> None:
        """Waits for input, and handles all complete frames."""
        if len(self.buffer) - self.filled < 2 * FRAME_BYTES:
            rest = self.buffer[self.parsed : self.filled]
            self.buffer = memoryview(bytearray(MIB))
            self.buffer[: len(rest)] = rest
            self.parsed, self.filled = 0, len(rest)
        count = self.socket.recv_into(self.buffer[self.filled : self.filled + 4 * MIB])
        if not count:
            raise CallFailed("the connection was closed")
        self.filled += count
        while self.filled - self.parsed >= 9:
            head, flags, number = FRAME.unpack_from(self.buffer, self.parsed)
            end = self.parsed + 9 + (head >> 8)
            if end > self.filled:
                break
            payload, self.parsed = self.buffer[self.parsed + 9 : end], end
            self.handle(head & 255, flags, self.streams.get(number), number, payload)
        if self.unacknowledged > WINDOW // 4:
            self.frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self.unacknowledged))
            self.unacknowledged = 0

    def handle(self, kind: int, flags: int, stream: Stream | None, number: int, payload: memoryview) -> None:
        if kind == DATA and stream:
            self.unacknowledged += len(payload)
            stream.unacknowledged += len(payload)
            if stream.unacknowledged > WINDOW // 4:
                self.frame(WINDOW_UPDATE, 0, number, struct.pack(">I", stream.unacknowledged))
                stream.unacknowledged = 0
            stream.feed(payload)
        elif stream and (kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM)):
            stream.is_closed = True
            del self.streams[number]
            if stream.prefix or not stream.received:
                raise CallFailed(f"{stream.path} failed")
        elif kind == WINDOW_UPDATE and stream:
            stream.window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and not number:
            self.window += int.from_bytes(payload, "big")
        elif kind == SETTINGS and not flags & ACK:
            size = dict(struct.iter_unpack(">HI", payload)).get(4, self.initial_window)
            for other in self.streams.values():
                other.window += size - self.initial_window
            self.initial_window = size
            self.frame(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self.frame(PING, ACK, 0, payload)
        elif kind == GOAWAY:
            raise CallFailed(f"GOAWAY {bytes(payload[4:])!r}")

    def until(self, is_done: Callable[[], object]) -> None:
        while not is_done():
            self.pump()

    def calls(self, path: str, requests: Iterable[bytes], in_flight: int = 1) -> list[Message]:
        """Returns the responses in the order of their requests."""
        responses: dict[int, Message] = {}
        started = 0
        for request in requests:
            while started - len(responses) >= in_flight:
                self.pump()
            self.start(path, request, partial(responses.__setitem__, started))
            started += 1
            if in_flight == 1:
                # The server handles this request while `requests` builds the next one.
                self.flush()
        self.until(lambda: len(responses) == started)
        return [responses[index] for index in range(started)]

    def call(self, path: str, request: bytes = b"") -> Message:
        return self.calls(path, [request])[0]
