"""An asynchronous client of the JSON gateway. Requests are serialized in advance, so sending them costs little."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Any

Address = tuple[str, int]


@dataclass(frozen=True)
class Claim:
    """A member reported that it is the leader."""

    at: float
    member: int
    term: int


class RequestFailed(Exception):
    """The message names the kind of failure."""


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def request(path: str, body: dict[str, Any]) -> bytes:
    text = json.dumps(body)
    return f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()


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
