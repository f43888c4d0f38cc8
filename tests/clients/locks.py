"""Acquires aetcd's lock repeatedly while members fail. Each write is fenced by the lock.

tests/it/faults/locks.rs runs it as `locks.py URL,URL,URL`, and kills it at the end.
"""

import asyncio
import itertools
import sys
from urllib.parse import urlparse

import aetcd

NAME = b"python/lock"
LOG = b"log/python"


async def hold(url):
    """Takes the lock once, through one member."""
    place = urlparse(url)
    client = aetcd.Client(host=place.hostname, port=place.port, timeout=5)
    await client.connect()
    try:
        lock = client.lock(NAME, ttl=5)
        if not await lock.acquire(timeout=5):
            return
        for _ in range(4):
            await client.transaction(
                compare=[client.transactions.value(NAME) == lock.uuid],
                success=[client.transactions.put(LOG, lock.uuid.hex().encode())],
                failure=[],
            )
            await asyncio.sleep(0.02)
        await lock.release()
    finally:
        await client.close()


async def main(urls):
    for url in itertools.cycle(urls):
        try:
            await asyncio.wait_for(hold(url), 15)
        except Exception as error:  # Members are paused and killed: try the next one.
            print(f"{url}: {error!r}", file=sys.stderr)
            await asyncio.sleep(0.2)


asyncio.run(main(sys.argv[1].split(",")))
