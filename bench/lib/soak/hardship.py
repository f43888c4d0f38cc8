"""What `--hard` adds to the soak: small disks, a slow link, killed members, and other kinds of requests."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator

from lib.client.cli import Client
from lib.cluster.cluster import Cluster
from lib.cluster.limits import memory_volume
from lib.cluster.member import Member
from lib.cluster.processes import Process
from lib.common.command import Failed, Json, say
from lib.soak.slow_link import SlowLink

DISK_MIB = 2048
QUOTA = 512 << 20
# The bandwidth toward the last member.
SLOW_BYTES_PER_S = 2_500_000
# A member is killed in one of this many windows.
KILL_EVERY = 4
DOWN_S = 5.0
# The rate of the measured load, which shares the machine with the other loads.
RATE = 300.0
# The arguments of `pontoon bench` for each load that runs concurrently with the measured one.
OTHER_LOADS = {
    "large values": "put --rate 0.5 --clients 4 --key-prefix /large/ --key-space 20 --value-size 1000000 --preload none",
    "large ranges": "range --keys 20000 --rate 0.2 --clients 4 --preload none",
    "leases": "lease-grant --ttl 60 --rate 20 --clients 8",
    "watches": "watch --watchers 100 --rate 10 --key-prefix /watched/",
}
BRIEF_KEYS = "put --clients 32 --warmup 0s --total 10000 --key-prefix /brief/ --key-space 10000 --distribution sequential"


def prepare(cluster: Cluster) -> None:
    """Call this before the members start."""
    for member in cluster.members:
        member.dir = memory_volume(cluster.cleanup, member.dir, DISK_MIB)
    last = cluster.members[-1]
    link = SlowLink(last.peer_port, SLOW_BYTES_PER_S)
    cluster.cleanup.callback(link.close)
    last.peer_address = (last.host, link.port)


class Hardship:
    def __init__(self, admin: Client, victims: int) -> None:
        """The first `victims` members are killed in turn. Only the others live long enough to show a leak."""
        self.admin = admin
        self.victims = admin.cluster.members[:victims]
        self.windows = 0
        self.victim: Member | None = None
        self.killed_leader = False
        self.term = self.current_term()
        self.loads: dict[str, Process] = {}

    def output(self, *arguments: str) -> str:
        """Returns an empty string if the command fails."""
        with contextlib.suppress(Failed):
            return self.admin.run(*arguments)
        return ""

    def status(self, member: Member) -> Json:
        """Is empty if the member does not respond."""
        with contextlib.suppress(Failed):
            return dict(self.admin.of(member).json("endpoint", "status")[0]["Status"])
        return {}

    def current_term(self) -> int:
        return max(int(self.status(member).get("raftTerm", 0)) for member in self.admin.cluster.members)

    def begin(self, length_s: float) -> None:
        """Starts the other loads of a window."""
        self.windows += 1
        turn, remainder = divmod(self.windows, KILL_EVERY)
        self.victim = None if remainder else self.victims[turn % len(self.victims)]
        self.killed_leader = False
        length = ["--warmup=0s", f"--duration={length_s * 1000:.0f}ms"]
        for name, arguments in OTHER_LOADS.items():
            self.loads[name] = self.admin.start("bench", *arguments.split(), *length, "-w", "json")

    def restart_victim(self) -> None:
        if self.victim is None:
            return
        status = self.status(self.victim)
        self.killed_leader = bool(status) and status["leader"] == status["header"]["member_id"]
        say(f"killing {self.victim.name}{', the leader' if self.killed_leader else ''}")
        self.victim.stop()
        time.sleep(DOWN_S)
        self.victim.start()

    def end(self) -> Json:
        """Waits for the other loads, takes a backup, deletes many keys, and returns the events of the window."""
        failed = []
        for name, process in self.loads.items():
            report = json.loads(process.communicate()[0].strip() or "{}")
            if report.get("errors") or not report.get("operations"):
                failed.append(f"{name}: {report.get('errors') or 'no requests'}")
        backup = self.admin.cluster.directory / "backup"
        if not self.admin.succeeds("snapshot", "save", str(backup)):
            failed.append("the backup")
        backup.unlink(missing_ok=True)
        self.output("bench", *BRIEF_KEYS.split())
        if int(self.output("del", "--prefix", "/brief/") or 0) <= 9000:
            failed.append("the delete of 10,000 keys")
        previous_term, self.term = self.term, self.current_term()
        return {
            "failed": failed,
            "killed": self.victim.name if self.victim else None,
            "killed_leader": self.killed_leader,
            "elections": self.term - previous_term,
            "alarms": self.output("alarm", "list").splitlines(),
        }


def summary(windows: list[Json]) -> str:
    kills = sum(bool(window["killed"]) for window in windows)
    leaders = sum(window["killed_leader"] for window in windows)
    elections = sum(window["elections"] for window in windows)
    return f"{kills} kills, {leaders} of them of the leader; {elections} elections."


def problems(window: Json) -> Iterator[str]:
    yield from (f"alarm {alarm}" for alarm in window["alarms"])
    if window["elections"] and not window["killed_leader"]:
        yield f"{window['elections']} elections, although no leader was killed"
    if not window["killed"]:
        yield from (f"failed: {work}" for work in window["failed"])
