"""The clients of `failover.py`. They use the JSON gateway, so both stores receive the same bytes.

Each healthy member has two closed-loop writers, which measure throughput. They hang during an outage and
would hide its end until their timeout. So while a member acknowledges nothing, it also receives probes: small
writes on other connections, which do not wait for each other.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Any

from lib.failover.analysis import Claim, Record

Address = tuple[str, int]

WRITERS = 2
RETRY_PAUSE_S = 0.01
# Probes are this share of the outage or of the queueing delay apart, within limits. At a fixed rate they
# would pile up in a long outage, and keep a slow member overloaded.
PROBE_SHARE = 0.02
MAX_PROBE_INTERVAL_S = 0.1


@dataclass(frozen=True)
class Workload:
    value_size: int = 256
    timeout_s: float = 2.0
    min_probe_interval_s: float = 0.005
    # Whether each member also serves linearizable reads.
    reads: bool = False
    # Between the writes of each writer.
    pause_s: float = 0.0


class RequestFailed(Exception):
    """The message names the kind of failure."""


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def request(path: str, body: dict[str, Any], headers: str = "") -> bytes:
    text = json.dumps(body)
    return f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {len(text)}\r\n\r\n{text}".encode()


def put(key: str, value: bytes = b"x") -> bytes:
    return request("kv/put", {"key": encode(key.encode()), "value": encode(value)})


PROBE = put("probe")
READ = request("kv/range", {"key": encode(b"probe")})
STATUS = request("maintenance/status", {})


async def read_head(reader: asyncio.StreamReader) -> tuple[int, dict[str, str]]:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().split("\r\n")
    return int(first.split()[1]), {
        name: value.strip() for name, value in (line.split(":", 1) for line in lines)
    }


async def read_chunk(reader: asyncio.StreamReader) -> bytes:
    """The next chunk of a body, or nothing after the last one."""
    size = int(await reader.readuntil(b"\r\n"), 16)
    if size:
        return (await reader.readexactly(size + 2))[:-2]
    # Trailers end with an empty line.
    while await reader.readuntil(b"\r\n") != b"\r\n":
        pass
    return b""


async def read_response(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    code, headers = await read_head(reader)
    if "content-length" in headers:
        return code, await reader.readexactly(int(headers["content-length"]))
    body = b""
    while chunk := await read_chunk(reader):
        body += chunk
    return code, body


class Endpoint:
    """A pool of connections to one member. Each connection carries one request at a time."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def call(self, message: bytes, timeout_s: float) -> bytes:
        try:
            async with asyncio.timeout(timeout_s):
                code, body = await self.exchange(message)
        except TimeoutError:
            raise RequestFailed("timeout") from None
        except (OSError, EOFError):
            raise RequestFailed("connection failed") from None
        if code != 200:
            raise RequestFailed(f"HTTP {code}")
        return body

    async def exchange(self, message: bytes) -> tuple[int, bytes]:
        # In a long trial, the member closes connections that have been idle.
        while self.idle and self.idle[-1][0].at_eof():
            self.idle.pop()[1].transport.abort()
        reader, writer = self.idle.pop() if self.idle else await asyncio.open_connection(*self.address)
        try:
            writer.write(message)
            response = await read_response(reader)
        except BaseException:
            writer.transport.abort()
            raise
        self.idle.append((reader, writer))
        return response

    def close(self) -> None:
        while self.idle:
            self.idle.pop()[1].transport.abort()


async def call_once(address: Address, message: bytes, timeout_s: float) -> Any:
    """The parsed response, or None if the request failed."""
    endpoint = Endpoint(address)
    try:
        return json.loads(await endpoint.call(message, timeout_s))
    except RequestFailed:
        return None
    finally:
        endpoint.close()


async def leader_claims(addresses: Sequence[Address]) -> list[Claim]:
    """The members that report themselves as the leader, by their position in `addresses`."""

    async def claim(member: int) -> Claim | None:
        status = await call_once(addresses[member], STATUS, 0.5)
        if status and status.get("leader") == status["header"]["member_id"]:
            return Claim(monotonic(), member, int(status["raftTerm"]))
        return None

    return [found for found in await asyncio.gather(*map(claim, range(len(addresses)))) if found]


class MemberLoad:
    """The clients of one member. They start at once, and run until `stop`."""

    def __init__(self, address: Address, workload: Workload) -> None:
        self.endpoint = Endpoint(address)
        self.workload = workload
        self.record = Record()
        self.started = monotonic()
        # Send times: of the pending requests, in ascending order, and of the newest acknowledged write.
        self.pending: list[float] = []
        self.latest_success_sent = 0.0
        self.tasks: set[asyncio.Task[Any]] = set()
        self.is_stopped = False
        for writer in range(WRITERS):
            self.spawn(self.write(put(f"{address}/{writer}", os.urandom(workload.value_size))))
        self.spawn(self.probe())
        if workload.reads:
            self.spawn(self.read())

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def send(self, message: bytes) -> bool:
        sent = monotonic()
        self.pending.append(sent)
        try:
            await self.endpoint.call(message, self.workload.timeout_s)
        except RequestFailed as error:
            self.record.errors.append((monotonic(), str(error)))
            return False
        finally:
            self.pending.remove(sent)
        if message is not READ:
            self.record.acknowledged.append(monotonic())
            self.latest_success_sent = max(self.latest_success_sent, sent)
        return True

    async def write(self, message: bytes) -> None:
        while not self.is_stopped:
            if await self.send(message):
                self.record.completed.append(monotonic())
                if self.workload.pause_s:
                    await asyncio.sleep(self.workload.pause_s)
            else:
                await asyncio.sleep(RETRY_PAUSE_S)

    async def probe(self) -> None:
        shortest = self.workload.min_probe_interval_s
        while not self.is_stopped:
            now = monotonic()
            silence = now - (self.record.acknowledged or [self.started])[-1]
            if silence >= shortest:
                self.spawn(self.send(PROBE))
            # Requests that a later one has overtaken are lost, not queued.
            queued = now - next((sent for sent in self.pending if sent > self.latest_success_sent), now)
            await asyncio.sleep(max(shortest, min(max(silence, queued) * PROBE_SHARE, MAX_PROBE_INTERVAL_S)))

    async def read(self) -> None:
        while not self.is_stopped:
            self.spawn(self.send(READ))
            await asyncio.sleep(0.1)

    async def stop(self) -> None:
        # The flag ends the loops even if a cancellation coincides with a timeout and is taken for it.
        self.is_stopped = True
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.endpoint.close()


class Watch:
    """A watch that requires a leader, as `etcdctl watch` opens it."""

    KEY = "watched"

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def open(cls, address: Address) -> Watch:
        watch = cls(*await asyncio.open_connection(*address))
        body = {"create_request": {"key": encode(cls.KEY.encode())}}
        watch.writer.write(request("watch", body, "Grpc-Metadata-hasleader: true\r\n"))
        await read_head(watch.reader)
        if not await watch.receives(b'"created"'):
            raise RequestFailed("the watch was not created")
        return watch

    async def receives(self, text: bytes) -> bool:
        """Whether `text` arrives within two seconds and before the stream ends."""
        received = b""
        try:
            async with asyncio.timeout(2):
                while text not in received and (chunk := await read_chunk(self.reader)):
                    received += chunk
        except (OSError, EOFError):
            return False
        return text in received

    def close(self) -> None:
        self.writer.transport.abort()
