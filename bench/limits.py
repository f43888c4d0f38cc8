#!/usr/bin/env python3
"""Tries what has a limit, or has none, at a usual size and at ten times that: time and memory must be in proportion.

Each try has three new members. Told are the time that the client waits, the CPU time of all members, by how much the peak
memory of the leader rose, and the slowest of the small gets that another client sends meanwhile.

Needs Python 3.10 and Linux, nothing else. Only processes started here are ended.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import http.client
import json
import multiprocessing
import os
import resource
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from clusters import Client, Cluster, Failed, data_directory, die_with_parent, end_with_signals, find_pontoon, output
from processes import cpu_s, status

RAISED_LIMITS = ["--max-request-bytes=16MiB", "--max-txn-ops=1280"]
PATIENCE_S = 300
CLIENTS = 16
MB = 1_000_000

Json = dict[str, Any]


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def prefix(text: str) -> Json:
    return {"key": encoded(text + "/"), "range_end": encoded(text + "0")}


class Leader:
    """The leader of a cluster, as clients reach it."""

    def __init__(self, client: Any, cluster: Any) -> None:
        client.await_ready(cluster)
        statuses = client.json(cluster, "endpoint", "status")
        leads = (one for one in statuses if one["Status"]["leader"] == one["Status"]["header"]["member_id"])
        self.client, self.endpoints = client, next(leads)["Endpoint"]
        number = cluster.endpoints.split(",").index(self.endpoints)
        self.pid, self.directory = cluster.processes[number].pid, cluster.data[number].parent

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.endpoints.removeprefix("http://"), timeout=PATIENCE_S)

    def post(self, path: str, bodies: Iterable[Json]) -> None:
        """Sends requests from several clients at once, and reads the answers."""
        texts = [json.dumps(body).encode() for body in bodies]

        def send(first: int) -> None:
            with contextlib.closing(self.connect()) as connection:
                for text in texts[first::CLIENTS]:
                    drain(ask(connection, "POST", "/v3/" + path, text))

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(send, range(CLIENTS)))

    def run(self, *arguments: str) -> bytes:
        out, err, code = output(self.client.command(self, *arguments, "--command-timeout", "%ds" % PATIENCE_S))
        if code != 0:
            raise Failed("%s: %s" % (" ".join(arguments), (err or out).decode()))
        return bytes(out)

    def bench(self, arguments: str) -> None:
        errors = json.loads(self.run("bench", *arguments.split(), "--warmup", "0s", "-w", "json"))["errors"]
        if errors:
            raise Failed("bench %s: %s" % (arguments, errors))


def ask(connection: http.client.HTTPConnection, method: str, path: str, body: bytes | None = None) -> http.client.HTTPResponse:
    connection.request(method, path, body)
    answer = connection.getresponse()
    if answer.status != 200:
        raise Failed("%s: %d %s" % (path, answer.status, answer.read().decode()))
    return answer


def drain(answer: http.client.HTTPResponse) -> None:
    while answer.read(MB):
        pass


def read_lines(answer: http.client.HTTPResponse, count: int) -> None:
    while count > 0:
        piece = answer.read1(MB)
        if not piece:
            raise Failed("%d lines are missing" % count)
        count -= piece.count(b"\n")


def put_values(leader: Leader, count: int, size: int = MB) -> None:
    connection, value = leader.connect(), os.urandom(size)
    for number in range(count):
        drain(ask(connection, "PUT", "/kv/big/%d" % number, value))


def puts(first: int, count: int, lease: int = 0) -> Json:
    return {"success": [{"request_put": {"key": encoded(str(key)), "lease": lease}} for key in range(first, first + count)]}


def lease_with_keys(leader: Leader, count: int) -> None:
    leader.post("lease/grant", [{"ID": 1, "TTL": 3600}])
    leader.post("kv/txn", (puts(first, 100, lease=1) for first in range(0, count, 100)))
    leader.post("lease/timetolive", [{"ID": 1, "keys": True}])
    leader.post("lease/revoke", [{"ID": 1}])


def watch_prefixes(leader: Leader, count: int) -> None:
    """Each gets one event. A stream has 1,000, whose requests fit into the buffers of a connection."""
    streams = []
    for first in range(0, count, 1000):
        requests = "".join(json.dumps({"create_request": prefix(str(key))}) for key in range(first, first + 1000))
        streams.append(ask(leader.connect(), "POST", "/v3/watch", requests.encode()))
        read_lines(streams[-1], 1000)
    for first, stream in zip(range(0, count, 1000), streams):
        leader.post("kv/txn", [{"success": [{"request_put": {"key": encoded("%d/" % (first + key))}} for key in range(1000)]}])
        read_lines(stream, 1000)


def add_users(leader: Leader, count: int) -> None:
    names = [str(number) for number in range(count)]
    leader.post("auth/user/add", ({"name": name, "options": {"no_password": True}} for name in names))
    leader.post("auth/role/add", ({"name": name} for name in names))
    leader.post("auth/role/grant", ({"name": name, "perm": prefix(name)} for name in names))
    leader.post("auth/user/grant", ({"user": name, "role": name} for name in names))


class Case(NamedTuple):
    name: str
    usual: int
    work: Callable[[Leader, int], object]
    # Not measured.
    prepare: Callable[[Leader, int], None] | None = None


def reading(name: str, work: Callable[[Leader, int], object]) -> Case:
    return Case("binary values of 1 MB: " + name, 40, work, put_values)


CASES = [
    Case("bytes of a write, 10 times", 1_500_000, lambda to, n: put_values(to, 10, n)),
    Case("operations of a transaction, 200 times", 128, lambda to, n: to.post("kv/txn", [puts(0, n)] * 200)),
    Case("writes at once, 20 times", 490, lambda to, n: to.bench(f"put --preload none --clients {n} --total {20 * n}")),
    Case(
        "connections, with 4 gets each",
        1000,
        # A burst of connections overflows the listen queue, and TCP retries after a second.
        lambda to, n: to.bench(f"get --key-space 10 --clients 8 --connections {n} --total {4 * n} --dial-timeout 10s"),
    ),
    Case("watches of a prefix each", 20_000, watch_prefixes),
    Case("leases", 20_000, lambda to, n: to.bench(f"lease-grant --ttl 3600 --clients 128 --total {n}")),
    Case("keys of a lease, which is revoked", 20_000, lease_with_keys),
    Case("users with a role each", 300, add_users),
    reading("range", lambda to, _: to.run("get", "big/", "--prefix", "-w", "protobuf")),
    reading("range as JSON, as the page reads", lambda to, _: to.post("kv/range", [prefix("big")])),
    reading("transaction as JSON", lambda to, _: to.post("kv/txn", [{"success": [{"request_range": prefix("big")}]}])),
    reading("lines", lambda to, n: read_lines(ask(to.connect(), "GET", "/kv/big/?prefix"), n)),
    reading("watch of the past", lambda to, n: read_lines(ask(to.connect(), "GET", "/kv/big/?prefix&watch&rev=1"), n)),
    reading("backup", lambda to, _: to.run("snapshot", "save", str(to.directory / "backup"))),
]


def get_until_told(leader: Leader, pipe: Connection) -> None:
    die_with_parent()
    connection, slowest = leader.connect(), 0.0
    while not pipe.poll(0.01):
        began = time.monotonic()
        drain(ask(connection, "POST", "/v3/kv/range", b'{"key":"YQ=="}'))
        slowest = max(slowest, time.monotonic() - began)
    pipe.send(slowest)


def slowest_get_beside(leader: Leader, work: Callable[[], object]) -> float:
    """From a process of its own, which does not wait for this interpreter."""
    ours, theirs = multiprocessing.Pipe()
    multiprocessing.get_context("fork").Process(target=get_until_told, args=(leader, theirs), daemon=True).start()
    theirs.close()
    work()
    ours.send("done")
    return float(ours.recv())


@contextlib.contextmanager
def new_cluster(pontoon: str) -> Iterator[Any]:
    with contextlib.ExitStack() as stack:
        directory = data_directory("limits-")
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        cluster = Cluster("pontoon", "", [pontoon, "serve", *RAISED_LIMITS], directory)
        stack.callback(cluster.kill)
        yield cluster


def peak_mib(pid: int) -> float:
    return int(status(pid)["VmHWM"].split()[0]) / 1024


def measure(pontoon: str, case: Case, size: int) -> list[str]:
    with new_cluster(pontoon) as cluster:
        leader = Leader(Client(pontoon), cluster)
        if case.prepare:
            case.prepare(leader, size)
        # Sets the peak to what the leader has now.
        Path("/proc/%d/clear_refs" % leader.pid).write_text("5")

        def used() -> list[float]:
            return [time.monotonic(), sum(cpu_s(one.pid) for one in cluster.processes), peak_mib(leader.pid)]

        before = used()
        slowest = slowest_get_beside(leader, lambda: case.work(leader, size))
        took, cpu, peak = (end - start for start, end in zip(before, used()))
    return [f"{size:,}", f"{took:.2f}", f"{cpu:.2f}", f"{peak:,.0f}", f"{1000 * slowest:,.0f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pontoon", metavar="FILE", help="the binary [built with --release]")
    parser.add_argument("--only", default="", metavar="TEXT", help="the rows with this in their name [all]")
    given = parser.parse_args()
    end_with_signals()
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    pontoon = find_pontoon(given.pontoon)
    print("| what | usual · ten times | time, s | CPU, s | more memory, MiB | slowest get, ms |\n" + "|---" * 6 + "|")
    for case in CASES:
        if given.only in case.name:
            cells = zip(*(measure(pontoon, case, size) for size in (case.usual, 10 * case.usual)))
            print("| %s | %s |" % (case.name, " | ".join(map(" · ".join, cells))), flush=True)


if __name__ == "__main__":
    main()
