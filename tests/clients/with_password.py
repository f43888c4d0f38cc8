"""Logs in to each member once with aetcd, and writes through all of them for each line of its input.

tests/it/auth/tokens.rs runs it as `with_password.py URL...`, and restarts members between the lines.
"""

import asyncio
import sys
import time
from urllib.parse import urlparse

import aetcd

TIMEOUT = 60


async def put(client):
    """Retries only while the member is unreachable."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return await client.put(b"key", b"value")
        except (aetcd.exceptions.ConnectionFailedError, aetcd.exceptions.ConnectionTimeoutError):
            assert time.monotonic() < deadline, "the member is unreachable"
            await asyncio.sleep(0.1)


async def main(urls):
    clients = [
        aetcd.Client(host=url.hostname, port=url.port, username="root", password="word", timeout=10)
        for url in map(urlparse, urls)
    ]
    while await asyncio.to_thread(sys.stdin.readline):
        for client in clients:
            await put(client)
        print("written", flush=True)


asyncio.run(main(sys.argv[1:]))
