"""The floods of `bench/faults overload`. All of them use gRPC, from 127.0.0.1."""

from __future__ import annotations

import contextlib
import socket
import struct
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

from lib.client.api import PREV_KV, under
from lib.client.cli import PREFIX, Client
from lib.client.grpc import DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS
from lib.client.protobuf import blob, num

MB = 1_000_000
ALL_KEYS = under(PREFIX.encode())
# An option of a WatchCreateRequest.
FRAGMENT = num(8, 1)


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """An HTTP/2 frame."""
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


@dataclass
class Flooder:
    """A careless client. It disconnects when `stack` is closed."""

    client: Client
    stack: contextlib.ExitStack
    process: subprocess.Popen[bytes] | None = None

    def run(self, *arguments: str) -> None:
        """Starts a subcommand of `pontoon`."""
        self.process = self.client.start(*arguments, "--command-timeout=60s", output=subprocess.DEVNULL)
        self.stack.enter_context(self.process)
        self.stack.callback(self.process.kill)

    def bench(self, workload: str, **options: int) -> None:
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        self.run("bench", workload, "--warmup=0s", "--preload=none", "--threads=1", *flags)

    def send_unread(self, method: str, messages: list[bytes]) -> None:
        """Sends each of these small requests on its own connection, and reads no response."""
        address = self.client.cluster.addresses[-1]
        head = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.{method}", ":authority": "localhost"}
        head["content-type"] = "application/grpc"
        literals = b"".join(b"\0%c%s%c%s" % (len(name), name.encode(), len(text), text.encode()) for name, text in head.items())
        start = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"") + frame(HEADERS, END_HEADERS, 1, literals)
        # The member may die at any point.
        with contextlib.suppress(OSError):
            for message in messages:
                connection = self.stack.enter_context(socket.create_connection(address, 5))
                connection.sendall(start + frame(DATA, END_STREAM, 1, struct.pack(">BI", 0, len(message)) + message))


def watch_large_deletion(flooder: Flooder) -> None:
    revision = flooder.client.json("del", "--prefix", PREFIX)["header"]["revision"]
    flooder.send_unread("Watch/Watch", [blob(1, ALL_KEYS + num(3, revision) + PREV_KV + FRAGMENT)] * 12)


def resume_quiet_watches(flooder: Flooder) -> None:
    revision = flooder.client.json("get", "quiet")["header"]["revision"]
    starts = [1 + revision * (number * 111 % 1000) // 1000 for number in range(1000)]
    flooder.send_unread("Watch/Watch", [blob(1, blob(1, b"quiet") + num(3, start)) for start in starts])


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


def delete_all(flooder: Flooder) -> None:
    flooder.run("del", "--prefix", PREFIX)


FLOODS = [
    Flood("One delete of 1.5 million keys, with 768 MiB", delete_all, keys=1_500_000, value_size=8, memory_mib=768),
    Flood(
        "300 concurrent lists of 10 MB",
        lambda flooder: flooder.bench("range", keys=1000, key_space=1000, clients=300, connections=300),
        keys=1000,
    ),
    Flood("One get of 600 MB", lambda flooder: flooder.run("get", "--prefix", PREFIX), keys=60_000),
    Flood("12 unread responses of 50 MB", lambda flooder: flooder.send_unread("KV/Range", [ALL_KEYS] * 12), keys=5000),
    Flood("12 stalled watchers of a delete of 80 MB", watch_large_deletion, keys=20_000, value_size=4000),
    Flood("1,000 watches resume across 90 MB", resume_quiet_watches, keys=90_000, value_size=1000),
    Flood(
        "900 concurrent puts of 1 MB",
        lambda flooder: flooder.bench("put", value_size=MB, clients=900, connections=900, total=900),
    ),
    Flood(
        "200 concurrent puts of 1 MB on one connection",
        lambda flooder: flooder.bench("put", value_size=MB, clients=200, connections=1),
    ),
    Flood(
        "60 concurrent puts of 1 MB, on three members with volumes of 256 MiB",
        lambda flooder: flooder.bench("put", value_size=MB, clients=60, total=300),
        members=3,
        volume_mib=256,
    ),
    Flood(
        "60,000 leases of 5 s",
        lambda flooder: flooder.bench("lease-grant", ttl=5, clients=500, total=60_000),
        times_expiry=True,
    ),
]
