"""Pontoon's command line as the client of a cluster, whether that runs Pontoon or etcd."""

from __future__ import annotations

import dataclasses
import json
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from lib.cluster.cluster import Cluster
from lib.cluster.member import Member
from lib.cluster.processes import Process, die_with_parent
from lib.common.command import Failed, Json

READY_S = 60
# The default prefix of `pontoon bench`.
PREFIX = "/bench/"


@dataclasses.dataclass(frozen=True)
class Client:
    binary: Path
    cluster: Cluster
    flags: tuple[str, ...] = ()
    # The members to connect to, if not all.
    members: Sequence[Member] = ()

    def with_flags(self, *flags: str) -> Client:
        return dataclasses.replace(self, flags=self.flags + flags)

    def of(self, *members: Member) -> Client:
        return dataclasses.replace(self, members=members)

    def command(self, *arguments: str) -> list[str]:
        endpoints = ",".join(member.url for member in self.members or self.cluster.members)
        tls = self.cluster.certificates.client_flags if self.cluster.certificates else []
        return [str(self.binary), *arguments, *tls, *self.flags, f"--endpoints={endpoints}"]

    def start(self, *arguments: str, output: int = subprocess.PIPE) -> Process:
        return subprocess.Popen(self.command(*arguments), stdout=output, stderr=output, preexec_fn=die_with_parent)

    def run(self, *arguments: str, meanwhile: Callable[[], None] = lambda: None, every_s: float | None = None) -> str:
        """Returns the output. While the command runs, `meanwhile` is called at intervals of `every_s`."""
        with self.start(*arguments) as process:
            try:
                while process.returncode is None:
                    try:
                        out, err = process.communicate(timeout=every_s)
                    except subprocess.TimeoutExpired:
                        meanwhile()
            finally:
                process.kill()
        if process.returncode != 0:
            # If all requests of a load fail, only its report has the errors.
            raise Failed(f"{self.cluster.build.name}: {' '.join(arguments)} failed: {(err + out).decode().strip()}")
        return out.decode()

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "-w", "json"))

    def succeeds(self, *arguments: str) -> bool:
        return subprocess.run(self.command(*arguments), capture_output=True, check=False).returncode == 0

    def await_ready(self) -> None:
        """Waits until every member serves a linearizable read."""
        deadline = time.monotonic() + READY_S
        for member in self.members or self.cluster.members:
            while not self.of(member).succeeds("get", "ready"):
                if crashes := self.cluster.crash_reports():
                    raise Failed(crashes[0])
                if time.monotonic() > deadline:
                    raise Failed(f"{self.cluster.build.name} is not ready after {READY_S} s")
                time.sleep(0.1)

    def bench_arguments(self, workload: Sequence[str], keys: int, value_size: int) -> list[str]:
        pids = ",".join(str(member.pid) for member in self.cluster.members)
        return ["bench", *workload, f"--key-space={keys}", f"--value-size={value_size}", f"--pids={pids}"]

    def bench(self, workload: Sequence[str], keys: int, value_size: int) -> Json:
        """Returns the report of `pontoon bench`, which includes the members' CPU time and memory."""
        return dict(self.json(*self.bench_arguments(workload, keys, value_size)))

    def preload(self, keys: int, value_size: int) -> None:
        self.bench(["get", "--preload=all", "--total=1", "--warmup=0s", "--command-timeout=120s"], keys, value_size)

    def compact(self) -> None:
        """Waits until only the latest version of each key is left."""
        revision = self.json("get", "ready")["header"]["revision"]
        # This fails if nothing was written since the last compaction.
        self.succeeds("compaction", "--physical", str(revision), "--command-timeout=600s")

    def enable_auth(self) -> tuple[Client, Client]:
        """Returns the clients of root, and of a user who can access only the keys of `pontoon bench`."""
        password = secrets.token_hex(16)
        for name in ("root", "bench"):
            self.run("user", "add", f"{name}:{password}")
            self.run("role", "add", name)
            self.run("user", "grant-role", name, name)
        self.run("role", "grant-permission", "bench", "readwrite", PREFIX, "--prefix")
        self.run("auth", "enable")
        root, user = self.with_flags(f"--user=root:{password}"), self.with_flags(f"--user=bench:{password}")
        if user.succeeds("get", "outside-the-prefix"):
            raise Failed(f"{self.cluster.build.name} does not enforce the permissions of the load's user")
        return root, user


def problems(report: Json) -> Iterator[str]:
    """Describes what went wrong in a run of `pontoon bench`."""
    for code, count in report["errors"].items():
        yield f"{count:,} × {code}"
    if report["missed"] * 100 > report["operations"]:
        yield f"{report['missed']:,} of {report['operations']:,} requests found no key or failed their comparison"
    if report["not_started"] * 100 > report["operations"]:
        yield f"the rate was not sustained: {report['not_started']:,} requests never started"
    if report.get("events_missing"):
        yield f"{report['events_missing']:,} events are missing"
