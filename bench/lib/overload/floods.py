"""The floods of `overload.py`. All of them use gRPC, from 127.0.0.1."""

from __future__ import annotations

import contextlib
import socket
import struct
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from lib.common.clusters import die_with_parent

MB = 1_000_000
PREFIX = "/bench/"
DATA, HEADERS, SETTINGS = 0, 1, 4
END_STREAM, END_HEADERS = 1, 4


def varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def field(number: int, value: int | bytes) -> bytes:
    """A protobuf field."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """An HTTP/2 frame."""
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


ALL_KEYS = field(1, b"/bench/") + field(2, b"/bench0")


@dataclass
class Flooder:
    """A careless client. It disconnects when `stack` is closed."""

    client: Any
    cluster: Any
    stack: contextlib.ExitStack
    process: subprocess.Popen[bytes] | None = None

    def run(self, *arguments: str) -> None:
        """Starts a subcommand of `pontoon`."""
        command = self.client.command(self.cluster, *arguments, "--command-timeout=60s")
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, preexec_fn=die_with_parent)
        self.stack.enter_context(self.process)
        self.stack.callback(self.process.kill)

    def bench(self, workload: str, **options: int) -> None:
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        self.run("bench", workload, "--warmup=0s", "--preload=none", "--threads=1", *flags)

    def send_unread(self, method: str, messages: list[bytes]) -> None:
        """Sends each of these small requests on its own connection, and reads no response."""
        port = int(self.cluster.endpoints.rpartition(":")[2])
        head = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.{method}", ":authority": "localhost"}
        head["content-type"] = "application/grpc"
        literals = b"".join(b"\0%c%s%c%s" % (len(name), name.encode(), len(text), text.encode()) for name, text in head.items())
        start = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"") + frame(HEADERS, END_HEADERS, 1, literals)
        # The member may die at any point.
        with contextlib.suppress(OSError):
            for message in messages:
                connection = self.stack.enter_context(socket.create_connection(("127.0.0.1", port), 5))
                connection.sendall(start + frame(DATA, END_STREAM, 1, struct.pack(">BI", 0, len(message)) + message))


def watch_large_deletion(flooder: Flooder) -> None:
    revision = flooder.client.json(flooder.cluster, "del", "--prefix", PREFIX)["header"]["revision"]
    start, prev_kv, fragment = field(3, revision), field(6, True), field(8, True)
    flooder.send_unread("Watch/Watch", [field(1, ALL_KEYS + start + prev_kv + fragment)] * 12)


def resume_quiet_watches(flooder: Flooder) -> None:
    revision = flooder.client.json(flooder.cluster, "get", "quiet")["header"]["revision"]
    starts = [1 + revision * (number * 111 % 1000) // 1000 for number in range(1000)]
    flooder.send_unread("Watch/Watch", [field(1, field(1, b"quiet") + field(3, start)) for start in starts])


@dataclass(frozen=True)
class Flood:
    name: str
    start: Callable[[Flooder], None]
    # The contents of the store before the flood.
    keys: int = 0
    value_size: int = 10_000
    members: int = 1
    memory_mib: int = 512
    volume_mib: int | None = None
    # Whether to measure how long the lock of a dead client lasts afterwards.
    times_expiry: bool = False


FLOODS = [
    Flood("one delete of 1.5 million keys, with 768 MiB", lambda f: f.run("del", "--prefix", PREFIX), 1_500_000, 8, memory_mib=768),
    Flood("300 concurrent lists of 10 MB", lambda f: f.bench("range", keys=1000, key_space=1000, clients=300, connections=300), 1000),
    Flood("one get of 600 MB", lambda f: f.run("get", "--prefix", PREFIX), 60_000),
    Flood("12 unread responses of 50 MB", lambda f: f.send_unread("KV/Range", [ALL_KEYS] * 12), 5000),
    Flood("12 stalled watchers of a delete of 80 MB", watch_large_deletion, 20_000, 4000),
    Flood("1,000 watches resume across 90 MB", resume_quiet_watches, 90_000, 1000),
    Flood("900 concurrent puts of 1 MB", lambda f: f.bench("put", value_size=MB, clients=900, connections=900, total=900)),
    Flood("bulk load: 200 puts of 1 MB on one connection", lambda f: f.bench("put", value_size=MB, clients=200, connections=1)),
    Flood("puts of 1 MB on three volumes of 256 MiB", lambda f: f.bench("put", value_size=MB, clients=60, total=300), members=3, volume_mib=256),
    Flood("60,000 leases of 5 s", lambda f: f.bench("lease-grant", ttl=5, clients=500, total=60_000), times_expiry=True),
]
