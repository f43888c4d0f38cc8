"""A name server for the members of an isolated cluster, which can stop responding."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Mapping

HEADER_BYTES = 12
TYPE_A = 1
CLASS_IN = 1
# A response, authoritative, with recursion desired and available.
RESPONSE_FLAGS = 0x8580
NXDOMAIN = 3
# A compressed name that points to the question's.
QUESTION_NAME = 0xC000 | HEADER_BYTES
TTL_S = 5


def respond(query: bytes, hosts: Mapping[str, str]) -> bytes:
    """The response to a query with one question (RFC 1035). `hosts` maps names to IPv4 addresses."""
    labels, at = [], HEADER_BYTES
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    (kind,) = struct.unpack_from("!H", query, at + 1)
    address = hosts.get(".".join(labels).lower())
    answer = b""
    if address and kind == TYPE_A:
        answer = struct.pack("!HHHIH", QUESTION_NAME, TYPE_A, CLASS_IN, TTL_S, 4) + socket.inet_aton(address)
    flags = RESPONSE_FLAGS | (0 if address else NXDOMAIN)
    header = query[:2] + struct.pack("!HHHHH", flags, 1, bool(answer), 0, 0)
    return header + query[HEADER_BYTES : at + 5] + answer


class NameServer:
    """Listens in the current network namespace until `stack` closes. It never forwards a query."""

    def __init__(self, stack: contextlib.ExitStack, address: str, hosts: Mapping[str, str]) -> None:
        self.hosts = hosts
        self.is_down = False
        self.closed = threading.Event()
        self.socket = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self.socket.bind((address, 53))
        self.socket.settimeout(0.1)
        thread = threading.Thread(target=self.serve)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self.closed.set)

    def serve(self) -> None:
        while not self.closed.is_set():
            with contextlib.suppress(TimeoutError):
                query, client = self.socket.recvfrom(512)
                if not self.is_down:
                    self.socket.sendto(respond(query, self.hosts), client)
