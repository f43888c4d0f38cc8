"""What `soak --hard` adds to the measured load: small disks, a member behind a slow line, members that are killed, and
other kinds of work: large values, large ranges, backups, leases, watches, and deletes of many keys.

Needs root, as each member's disk is a file system in memory that is mounted for it.
"""

from __future__ import annotations

import json
import socket
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

DISK = "2g"
QUOTA = 512 << 20
# What the last member can be sent; by itself it sends as fast as the others.
SLOW_LINE = 2_500_000
# In each window of so many a member is killed, for so long.
KILL_EVERY = 4
DOWN_S = 5.0
# Operations a second of the measured load, as the members share the machine with all the rest.
RATE = 300.0

PIECE = 16 << 10


class SmallDisks:
    """A disk for each member, below a directory."""

    def __init__(self, directory: Path, members: int) -> None:
        self.places = [directory / ("disk%d" % (number + 1)) for number in range(members)]
        self.mounted: list[Path] = []
        for place in self.places:
            place.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=" + DISK, "tmpfs", str(place)], check=True)
            self.mounted.append(place)

    def close(self) -> None:
        for place in self.mounted:
            subprocess.run(["umount", "-l", str(place)], check=False)


class SlowLine:
    """A port that passes on what it gets to another one, all connections together at a limited pace. Answers come back
    as fast as they are given."""

    def __init__(self, target: int, bytes_per_s: float) -> None:
        self.target = target
        self.bytes_per_s = bytes_per_s
        self.free_at = 0.0
        self.lock = threading.Lock()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                client.close()
                continue
            for source, sink, is_slow in ((client, server, True), (server, client, False)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.pass_on, args=(source, sink, is_slow), daemon=True).start()

    def pass_on(self, source: socket.socket, sink: socket.socket, is_slow: bool) -> None:
        """One direction, until either side closes."""
        try:
            while piece := source.recv(PIECE):
                if is_slow:
                    self.wait_for_turn(len(piece))
                sink.sendall(piece)
        except OSError:
            pass
        for end in (source, sink):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
        source.close()

    def wait_for_turn(self, count: int) -> None:
        with self.lock:
            now = time.monotonic()
            self.free_at = max(self.free_at, now) + count / self.bytes_per_s
            pause = self.free_at - now
        time.sleep(pause)

    def close(self) -> None:
        self.listener.close()


def bench(work: str, length_s: float, *options: str) -> list[str]:
    """Some of the other work, as `pontoon bench` does it."""
    return ["bench", *work.split(), "--warmup", "0s", "--duration", "%dms" % (length_s * 1000), "-w", "json", *options]


def works(length_s: float) -> dict[str, list[str]]:
    """What runs beside the measured load, for as long as a window."""
    large = ["--key-prefix", "/large/", "--key-space", "20", "--value-size", "1000000", "--preload", "none"]
    return {
        "large values": bench("put --rate 0.5 --clients 4", length_s, *large),
        "large ranges": bench("range --keys 20000 --rate 0.2 --clients 4", length_s, "--preload", "none"),
        "leases": bench("lease-grant --ttl 60 --rate 20 --clients 8", length_s),
        "watches": bench("watch --watchers 100 --rate 10", length_s, "--key-prefix", "/watched/"),
    }


class Hardship:
    """All of it, for one cluster."""

    def __init__(self, client: Any, cluster: Any, backup: Path, victims: int) -> None:
        """`victims`: how many members take turns in being killed. Only the others live long enough to show a leak."""
        self.client, self.cluster, self.backup, self.victims = client, cluster, backup, victims
        self.windows = 0
        self.victim: int | None = None
        self.killed_leader = False
        self.term = 0
        self.beside: dict[str, subprocess.Popen[bytes]] = {}

    def statuses(self) -> list[dict[str, Any]]:
        """Those of the members that answer."""
        command = self.client.command(self.cluster, "endpoint", "status", "-w", "json")
        done = subprocess.run(command, capture_output=True, check=False)
        return [one["Status"] for one in json.loads(done.stdout or "[]")]

    def begin(self, length_s: float) -> None:
        """A window begins, with the other work."""
        self.windows += 1
        is_calm = self.windows % KILL_EVERY != 0
        self.victim = None if is_calm else self.windows // KILL_EVERY % self.victims
        self.killed_leader = False
        self.term = self.term or self.current_term()
        for name, arguments in works(length_s).items():
            self.beside[name] = subprocess.Popen(
                self.client.command(self.cluster, *arguments), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )

    def current_term(self) -> int:
        return max((status["raftTerm"] for status in self.statuses()), default=0)

    def strike(self) -> None:
        """Kills the member whose turn it is, and starts it again."""
        if self.victim is None:
            return
        name = self.cluster.data[self.victim].name
        leads = [status["leader"] == status["header"]["member_id"] for status in self.statuses()]
        self.killed_leader = len(leads) == len(self.cluster.processes) and leads[self.victim]
        print("killing %s%s" % (name, ", which leads" if self.killed_leader else ""), flush=True)
        self.cluster.kill_one(self.victim)
        time.sleep(DOWN_S)
        self.cluster.start_one(self.victim)

    def end(self) -> dict[str, Any]:
        """The window ends: what else was done in it, and what should not have happened."""
        done: dict[str, dict[str, Any]] = {}
        for name, process in self.beside.items():
            out, _ = process.communicate()
            report = json.loads(out) if out.strip() else {}
            done[name] = {"operations": report.get("operations", 0), "errors": report.get("errors", {})}
        self.run("snapshot", "save", str(self.backup))
        done["backups"] = {"operations": int(self.backup.exists()), "errors": {}}
        self.backup.unlink(missing_ok=True)
        brief = ["--key-prefix", "/brief/", "--key-space", "10000", "--distribution", "sequential"]
        self.run("bench", "put", "--clients", "32", "--warmup", "0s", "--total", "10000", *brief)
        deleted = self.run("del", "--prefix", "/brief/").strip()
        done["deletes of 10,000 keys"] = {"operations": int(deleted.isdigit() and int(deleted) > 9000), "errors": {}}
        before, self.term = self.term, self.current_term()
        return {
            "beside": done,
            "killed": None if self.victim is None else self.cluster.data[self.victim].name,
            "elections": self.term - before,
            "is_expected": self.killed_leader,
            "alarms": self.run("alarm", "list").split("\n")[:-1],
        }

    def run(self, *arguments: str) -> str:
        command = self.client.command(self.cluster, *arguments)
        return subprocess.run(command, capture_output=True, check=False, text=True).stdout

    def close(self) -> None:
        for process in self.beside.values():
            process.kill()
            process.wait()


def summary(windows: list[dict[str, Any]]) -> str:
    """What all windows come to."""
    kills = [window for window in windows if window["killed"]]
    leaders = sum(window["is_expected"] for window in kills)
    return (
        "Disks of %s, a quota of %d MiB, one member behind a line of %.1f MB/s; %d kills, %d of them of the leader; "
        "%d elections, %d alarms. Beside it: %s."
    ) % (
        DISK.upper() + "B",
        QUOTA >> 20,
        SLOW_LINE / 1e6,
        len(kills),
        leaders,
        sum(window["elections"] for window in windows),
        sum(len(window["alarms"]) for window in windows),
        ", ".join(windows[0]["beside"]),
    )


def complaints(name: str, window: dict[str, Any]) -> list[str]:
    """What was wrong in a window, beside errors of the measured load."""
    found = ["%s: alarm %s" % (name, alarm) for alarm in window["alarms"]]
    if window["elections"] and not window["is_expected"]:
        found.append("%s: %d elections, and no leader was killed" % (name, window["elections"]))
    if not window["killed"]:
        for work, done in window["beside"].items():
            if done["errors"] or not done["operations"]:
                found.append("%s: %s: %s" % (name, work, done))
    return found
