"""The other client during a flood. It uses the JSON gateway, from its own address."""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from lib.cluster.cluster import Cluster
from lib.common.command import Json

RATE = 100
TIMEOUT_S = 5
LOCK_TTL_S = 5
# How long to wait for the last grants, and then for the release of a dead client's lock.
PATIENCE_S = 15


class Sample(NamedTuple):
    seconds: float
    error: str | None


def post(cluster: Cluster, path: str, body: Json) -> Json:
    """Sends a request as the other client. A failure has the field `error`."""
    connection = http.client.HTTPConnection(*cluster.addresses[-1], TIMEOUT_S, source_address=("127.0.0.2", 0))
    try:
        with contextlib.closing(connection):
            connection.request("POST", "/v3/" + path, json.dumps(body))
            return dict(json.load(connection.getresponse()))
    except (OSError, ValueError, http.client.HTTPException) as error:
        return {"error": repr(error)}


def small_puts(cluster: Cluster, seconds: float) -> list[Sample]:
    """Sends puts at a fixed rate, until the time is up or a member has died."""

    def put(due: float) -> Sample:
        error = post(cluster, "kv/put", {"key": "YQ==", "value": "YQ=="}).get("error")
        return Sample(time.monotonic() - due, error)

    began = time.monotonic()
    puts = []
    with ThreadPoolExecutor(RATE * TIMEOUT_S) as pool:
        for number in range(math.ceil(seconds * RATE)):
            due = began + number / RATE
            time.sleep(max(0, due - time.monotonic()))
            puts.append(pool.submit(put, due))
            if cluster.crash_reports():
                break
    return [put.result() for put in puts]


def dead_lock(cluster: Cluster) -> str:
    """Describes how long a lock lasts whose lease is not renewed."""
    lease = post(cluster, "lease/grant", {"TTL": LOCK_TTL_S}).get("ID")
    began = time.monotonic()
    key = lease and post(cluster, "lock/lock", {"name": "Yg==", "lease": lease}).get("key")
    if not key:
        return "a lock failed"
    while post(cluster, "kv/range", {"key": key}).keys() != {"header"}:
        if time.monotonic() - began > PATIENCE_S:
            return f"a {LOCK_TTL_S} s lock lasts over {PATIENCE_S} s"
        time.sleep(0.1)
    return f"a {LOCK_TTL_S} s lock lasts {time.monotonic() - began:.1f} s"


def latency(samples: list[Sample]) -> str:
    """The p99 in milliseconds, and the share of each kind of failure."""
    p99 = sorted(sample.seconds for sample in samples)[math.ceil(len(samples) * 99 / 100) - 1]
    errors = [sample.error for sample in samples if sample.error]
    no_space = sum("space exceeded" in error for error in errors)
    counts = {"failed": len(errors) - no_space, "NOSPACE": no_space}
    shares = [f"({count / len(samples):.1%} {kind})" for kind, count in counts.items() if count]
    return " ".join([f"{1000 * p99:,.0f}", *shares])
