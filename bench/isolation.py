#!/usr/bin/env python3
"""Measures how large requests delay the small requests of other clients, on three members with 300,000 keys.

The first table has the p99 latency of small puts and gets, alone and while 50 clients continuously read all keys. The second has the
slowest small put during a single request for all keys. All clients use the leader, and share this machine with the members.

Needs only Python 3.10.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from clusters import Client, Cluster, Failed, data_directory, die_with_parent, end_with_signals, find_pontoon, say

KEYS = 300_000
VALUE_SIZE = 256
READERS = 50
# Between the start of one load and that of the other.
LEAD_S = 1.0

SENT_METRIC = b"etcd_network_client_grpc_sent_bytes_total "

SMALL = ["--key-prefix", "/small/", "--key-space", "1000", "--target", "leader", "--threads", "1"]
ALL = {"key": base64.b64encode(b"/bench/").decode(), "range_end": base64.b64encode(b"/bench0").decode()}
PUT_A, PUT_B = ({"request_put": {"key": key}} for key in ("YQ==", "Yg=="))
NESTED = {"request_txn": {"success": [{"request_range": ALL}]}}
# What is asked for, path and body. The delete comes last.
LARGE: list[tuple[str, str, dict[str, Any] | None]] = [
    ("range as JSON", "/v3/kv/range", ALL),
    ("range as lines", "/kv//bench/?prefix", None),
    ("transaction with a put and a range", "/v3/kv/txn", {"success": [PUT_A, {"request_range": ALL}]}),
    ("transaction with a nested range between two puts", "/v3/kv/txn", {"success": [PUT_A, NESTED, PUT_B]}),
    ("delete", "/v3/kv/deleterange", ALL),
]


def give_way() -> None:
    """For a child: the lowest priority, also where Linux shares the cores among sessions first."""
    die_with_parent()
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text("19")


class Measurement:
    """A cluster that has all keys, and its clients."""

    def __init__(self, client: Any, cluster: Any) -> None:
        self.client, self.cluster = client, cluster
        client.await_ready(cluster)
        self.load_keys()

    def load_keys(self) -> None:
        self.client.preload(self.cluster, KEYS, VALUE_SIZE)
        self.client.compact(self.cluster)

    def leader(self) -> tuple[str, int]:
        """Its URL and its term."""
        for one in self.client.json(self.cluster, "endpoint", "status"):
            if one["Status"]["leader"] == one["Status"]["header"]["member_id"]:
                return one["Endpoint"], one["Status"]["raftTerm"]
        raise Failed("there is no leader")

    def sent_mb(self) -> float:
        """What the leader has sent to clients so far."""
        with urllib.request.urlopen(self.leader()[0] + "/metrics") as metrics:
            return next(float(line.split()[1]) for line in metrics if line.startswith(SENT_METRIC)) / 1e6

    def small(self, work: str, length_s: float, clients: int) -> dict[str, float]:
        """Latencies of small requests, in milliseconds. They begin when they are due, so a stall counts for all of them."""
        load = ["--clients", str(clients), "--rate", "500", "--warmup", "500ms", "--duration", "%dms" % (1000 * length_s)]
        report = self.client.json(self.cluster, "bench", work, *SMALL, *load)
        if report["errors"]:
            raise Failed("small requests failed: %s" % report["errors"])
        return dict(report["latency_ms"])

    @contextlib.contextmanager
    def readers(self) -> Iterator[None]:
        """Clients that read everything. They have the lowest priority, as they stand for other machines."""
        load = ["--keys", str(KEYS), "--key-space", str(KEYS), "--clients", str(READERS), "--connections", str(READERS)]
        load += ["--target", "leader", "--preload", "none", "--duration", "10m", "--command-timeout", "10m"]
        command = self.client.command(self.cluster, "bench", "range", *load)
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True, preexec_fn=give_way) as process:
            try:
                time.sleep(LEAD_S)
                yield
                if process.poll() is not None:
                    raise Failed("the readers have ended")
            finally:
                process.kill()
        # Behind what they have left in the leader's queue.
        self.client.json(self.cluster, "get", "/bench/", "--prefix", "--limit", "1", "--command-timeout", "10m")

    def p99s(self, length_s: float) -> dict[str, float]:
        return {work: self.small(work, length_s, clients=64)["p99"] for work in ("put", "get")}

    def slowest_put_beside(self, request: Callable[[], None]) -> float:
        with ThreadPoolExecutor() as pool:
            done = pool.submit(request)
            slowest = 0.0
            while not done.done():
                slowest = max(slowest, self.small("put", 3 * LEAD_S, clients=64)["max"])
            done.result()
        return slowest


def large_request(url: str, body: dict[str, Any] | None) -> Callable[[], None]:
    def ask() -> None:
        time.sleep(LEAD_S)
        with urllib.request.urlopen(url, json.dumps(body).encode() if body else None) as answer:
            while answer.read(1 << 20):
                pass

    return ask


def beside_readers(measurement: Measurement, repetitions: int, length_s: float) -> Iterator[str]:
    alone, beside, rates = [], [], []
    for _ in range(repetitions):
        alone.append(measurement.p99s(length_s))
        with measurement.readers():
            began, before = time.monotonic(), measurement.sent_mb()
            beside.append(measurement.p99s(length_s))
            rates.append((measurement.sent_mb() - before) / (time.monotonic() - began))
        say("p99 alone %s, beside readers %s" % (alone[-1], beside[-1]))
    yield "| p99, ms | alone | with %d clients reading all keys | ratio |\n|---|---|---|---|" % READERS
    for work in alone[0]:
        calm, busy = (statistics.median(run[work] for run in runs) for runs in (alone, beside))
        yield "| %s | %.2f | %.2f | %.1f × |" % (work, calm, busy, busy / calm)
    yield "\nThe readers get %.0f MB/s." % statistics.median(rates)


def beside_one_request(measurement: Measurement, trials: int) -> Iterator[str]:
    yield "\n| concurrent request for all keys | slowest put, median of %d trials, ms | worst trial, ms |\n|---|---|---|" % trials
    for name, path, body in LARGE:
        slowest = []
        for _ in range(trials):
            request = large_request(measurement.leader()[0] + path, body)
            slowest.append(measurement.slowest_put_beside(request))
            if name == "delete":
                measurement.load_keys()
        yield "| %s | %.0f | %.0f |" % (name, statistics.median(slowest), max(slowest))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pontoon", metavar="FILE", help="the binary [built with --release]")
    parser.add_argument("--repetitions", type=int, default=15, metavar="N", help="runs of which a p99 is the median [15]")
    parser.add_argument("--seconds", type=float, default=5, metavar="S", help="how long each run measures [5]")
    parser.add_argument("--trials", type=int, default=5, metavar="N", help="trials of each single request [5]")
    given = parser.parse_args()
    end_with_signals()
    pontoon, directory = find_pontoon(given.pontoon), data_directory("isolation-")
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        cluster = Cluster("pontoon", "", [pontoon, "serve"], directory)
        stack.callback(cluster.stop)
        measurement = Measurement(Client(pontoon), cluster)
        term = measurement.leader()[1]
        print("\n".join(beside_readers(measurement, given.repetitions, given.seconds)))
        print("\n".join(beside_one_request(measurement, given.trials)))
        print("\nElections: %d." % (measurement.leader()[1] - term))


if __name__ == "__main__":
    main()
