"""The clients during a failover. They use the JSON gateway, so both stores receive the same bytes.

Each healthy member has two closed-loop writers, which measure throughput. They hang during an outage and
would hide its end until their timeout. So while a member acknowledges nothing, it also receives probes: small
writes on other connections, which do not wait for each other.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Coroutine
from dataclasses import dataclass
from time import monotonic
from typing import Any

from lib.client.gateway import PROBE, READ, Address, Endpoint, RequestFailed, put
from lib.failover.analysis import Record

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
