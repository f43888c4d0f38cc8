#!/usr/bin/env python3
"""Measures how long a Kubernetes API server takes to start on a large store, with etcd and with Pontoon.

The systems run in turn, each with three members and mutual TLS. The API server stores one pod, and copies of that pod
are written to the store in random order. The members and the API server are then restarted several times. An API server
is ready once it has listed all pods. The logs stay in target/cold-start-*.

Needs root, loop devices, two idle cores, 12 GiB of memory, and the Kubernetes programs that `just setup` installs.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import json
import multiprocessing
import os
import random
import statistics
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from lib.common import clusters, processes
from lib.control_plane.load import noise, send
from lib.control_plane.processes import ControlPlane, Store, metric_sum
from lib.failover.clusters import enter_new_namespace

NAMESPACES = 200
PODS_PER_TRANSACTION = 10
POD_LISTS = 'etcd_request_duration_seconds_sum{group="",operation="list",resource="pods"}'

Figures = dict[str, float]


def namespace(pod: int) -> str:
    """All have the same length, so that one can replace another in a serialized pod. So do the names."""
    return f"team-{pod % NAMESPACES:03}"


def name(pod: int) -> str:
    return f"web-{pod:07}"


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def key(pod: int) -> str:
    return encode(f"/registry/pods/{namespace(pod)}/{name(pod)}".encode())


def post(store: Store, path: str, body: object) -> Any:
    status, text = store.members[0].call("POST", path, body)
    if status != 200:
        raise clusters.Failed(f"POST {path}: {status} {text}")
    return json.loads(text)


def store_first_pod(plane: ControlPlane) -> bytes:
    """Returns the pod as the API server has serialized it."""
    path = f"/api/v1/namespaces/{namespace(0)}"
    env = [{"name": f"SETTING_{n}", "value": noise(n, 24)} for n in range(32)]
    spec = {"containers": [{"name": "app", "image": "localhost/app", "env": env}]}
    send(plane.api, "POST", "/api/v1/namespaces", {"metadata": {"name": namespace(0)}})
    send(plane.api, "POST", f"{path}/serviceaccounts", {"metadata": {"name": "default"}})
    send(plane.api, "POST", f"{path}/pods", {"metadata": {"name": name(0)}, "spec": spec})
    return base64.b64decode(post(plane.store, "/v3/kv/range", {"key": key(0)})["kvs"][0]["value"])


def store_copies(store: Store, first: bytes, pods: int) -> None:
    def put(pod: int) -> dict[str, object]:
        value = first.replace(name(0).encode(), name(pod).encode())
        value = value.replace(namespace(0).encode(), namespace(pod).encode())
        return {"request_put": {"key": key(pod), "value": encode(value)}}

    order = random.Random(1).sample(range(1, pods), pods - 1)
    for start in range(0, len(order), PODS_PER_TRANSACTION):
        post(store, "/v3/kv/txn", {"success": list(map(put, order[start : start + PODS_PER_TRANSACTION]))})


def cold_start(plane: ControlPlane, pods: int) -> Figures:
    store = plane.store
    store.cluster.stop()
    store.cluster.start()
    for member in store.members:
        member.get("/readyz")
    cpu_before = store.counters()["cpu_s"]
    began = time.monotonic()
    plane.start_api_server()
    figures = {
        "Until the API server is ready, s": time.monotonic() - began,
        "Waiting for the store's lists of pods, s": metric_sum(plane.api.get("/metrics"), POD_LISTS),
        "CPU time of three members, s": store.counters()["cpu_s"] - cpu_before,
        "CPU time of the API server, s": processes.cpu_s(plane.api_server.pid),
        "Largest RSS of a member, MiB": max(
            processes.memory(process.pid)["VmRSS"] / processes.MIB for process in store.cluster.processes
        ),
    }
    page = json.loads(plane.api.get("/api/v1/pods?limit=1"))
    listed = len(page["items"]) + page["metadata"]["remainingItemCount"]
    if listed != pods:
        raise clusters.Failed(f"the API server lists {listed} of {pods} pods")
    plane.kill_api_server()
    return figures


def measure(command: list[str], directory: Path, pods: int, starts: int) -> Figures:
    directory.mkdir()
    with contextlib.ExitStack() as stack:
        enter_new_namespace(stack)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        plane = ControlPlane(Store(stack, command, directory), directory)
        first = store_first_pod(plane)
        plane.kill_api_server()
        clusters.say(f"{directory.name}: writing {pods:,} pods of {len(first):,} bytes")
        store_copies(plane.store, first, pods)
        runs = []
        for _ in range(starts):
            runs.append(cold_start(plane, pods))
            clusters.say(f"{directory.name}: {runs[-1]}")
    return {title: statistics.median(run[title] for run in runs) for title in runs[0]}


def table(results: dict[str, Figures]) -> str:
    rows = [["", *results, "ratio to etcd"], ["---", *["---:"] * (len(results) + 1)]]
    for title, ours in results["pontoon"].items():
        cells = [f"{figures[title]:,.1f}" for figures in results.values()]
        rows.append([title, *cells, f"{ours / results['etcd'][title]:.2f}×"])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd", default=os.environ.get("ETCD_BIN"), required="ETCD_BIN" not in os.environ,
                        metavar="FILE", help="etcd 3.5.24 or later [$ETCD_BIN]")
    parser.add_argument("--pontoon", metavar="FILE", help="the binary [built with --release]")
    parser.add_argument("--baseline", metavar="FILE", help="also measure this other build of Pontoon")
    parser.add_argument("--pods", type=int, default=150_000, metavar="N", help="[150000, the limit of Kubernetes]")
    parser.add_argument("--starts", type=int, default=3, metavar="N", help="report the medians of N starts [3]")
    options = parser.parse_args()
    clusters.end_with_signals()
    os.environ["PATH"] += f":{clusters.ROOT}/target/tools/bin"
    commands = {"etcd": [options.etcd]}
    if options.baseline:
        commands["baseline"] = [options.baseline, "serve"]
    commands["pontoon"] = [clusters.find_pontoon(options.pontoon), "serve"]
    directory = clusters.data_directory("cold-start-")
    results = {}
    try:
        for system, command in commands.items():
            # A store's probes never end, so each system needs a process of its own.
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), clusters.die_with_parent) as child:
                results[system] = child.submit(measure, command, directory / system, options.pods, options.starts).result()
    finally:
        for image in directory.glob("*/*.img"):
            image.unlink()
    print(table(results))


if __name__ == "__main__":
    main()
