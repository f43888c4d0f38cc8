"""Delays the packets between members, on kernels without netem.

The router sends all forwarded packets to a TUN device, and this process writes them back later. Unlike a
proxy, that also delays TCP's handshakes and acknowledgments.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import random
import struct
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from lib.failover.clusters import run

DEVICE = "latency"
# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
# The source and the destination in an IPv4 header.
ADDRESSES = slice(12, 20)


@contextlib.contextmanager
def delay_packets(members: int, shortest_s: float, longest_s: float) -> Iterator[None]:
    """Delays each packet by a random time, but keeps the order between each pair of members. Call this in the
    router's namespace, on a running event loop."""
    loop = asyncio.get_running_loop()
    last_due: defaultdict[bytes, float] = defaultdict(float)
    with open("/dev/net/tun", "r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN_WITHOUT_HEADER))

        def release(packet: bytes) -> None:
            if not device.closed:
                device.write(packet)

        def hold() -> None:
            packet = os.read(device.fileno(), 1 << 16)
            due = loop.time() + random.uniform(shortest_s, longest_s)
            last_due[packet[ADDRESSES]] = due = max(due, last_due[packet[ADDRESSES]] + 1e-6)
            loop.call_at(due, release, packet)

        for interface in ("all", DEVICE):
            Path(f"/proc/sys/net/ipv4/conf/{interface}/rp_filter").write_text("0")
        commands = [f"link set {DEVICE} up", f"route add default dev {DEVICE} table 1"]
        commands += [f"rule add iif member{member} table 1" for member in range(members)]
        run("ip", "-batch", "-", stdin="\n".join(commands))
        loop.add_reader(device, hold)
        try:
            yield
        finally:
            loop.remove_reader(device)
