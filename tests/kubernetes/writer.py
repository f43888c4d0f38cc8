"""Writes continuously through a Service, and records which writes were acknowledged."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import threading
import time

from commands import Failure, wait_for
from release import Release


class Writer:
    def __init__(self, prefix: str, address: str) -> None:
        self.prefix = prefix
        self.address = address
        self.acknowledged: list[str] = []
        self.longest_gap = 0.0
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def write(self) -> None:
        last = time.monotonic()
        for number in itertools.count():
            if self.stopped.wait(0.05):
                return
            key = f"{self.prefix}{number}"
            if self.put(key):
                self.acknowledged.append(key)
                now = time.monotonic()
                self.longest_gap, last = max(self.longest_gap, now - last), now

    def put(self, key: str) -> bool:
        # The Service picks a pod for each connection, so new connections reach every member.
        connection = http.client.HTTPConnection(self.address, 2379, timeout=1)
        try:
            connection.request("POST", "/v3/kv/put", json.dumps({"key": base64.b64encode(key.encode()).decode()}))
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def wait_for_progress(self) -> None:
        before = len(self.acknowledged)
        wait_for(f"a write to {self.prefix}", lambda: len(self.acknowledged) > before)

    def check(self, release: Release, pod: str) -> None:
        """Checks that a linearizable read on the pod returns every write acknowledged before it."""
        expected = set(self.acknowledged)
        stored = release.pontoon("get", self.prefix, "--prefix", "--keys-only", "--command-timeout=30s", pod=pod)
        if lost := expected - set(stored.split()):
            raise Failure(f"{pod} lacks {len(lost)} of {len(expected)} acknowledged writes, such as {min(lost)}")

    def stop(self) -> None:
        self.stopped.set()
        self.thread.join()
