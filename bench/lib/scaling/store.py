"""A store for `scaling.py`: three voters, and read replicas that join later."""

from __future__ import annotations

import contextlib
import http.client
import shutil
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from lib.common.clusters import QUOTA, READY_S, Client, Cluster, Failed, free_ports

VOTERS = 3
VALUE_SIZE = 256


@dataclass(frozen=True)
class Member:
    # The member's position in the lists of `Cluster`.
    index: int
    url: str


class Store:
    """A running cluster. It is killed, and its data is deleted, at the end of a `with` block."""

    def __init__(self, binary: str, directory: Path, name: str) -> None:
        self.binary, self.directory, self.name = binary, directory, name
        self.client = Client(binary)
        self.cluster = Cluster(name, "", [binary, "serve", "--founding-wait=0"], directory, VOTERS)
        self.voters = [Member(index, url) for index, url in enumerate(self.cluster.endpoints.split(","))]
        self.replicas: list[Member] = []

    def __enter__(self) -> Store:
        try:
            self.await_ready()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.kill()
        shutil.rmtree(self.directory / self.name, ignore_errors=True)

    @property
    def members(self) -> list[Member]:
        return self.voters + self.replicas

    def pid(self, member: Member) -> int:
        return int(self.cluster.processes[member.index].pid)

    def leader(self) -> Member:
        for endpoint in self.client.json(self.cluster, "endpoint", "status"):
            if endpoint["Status"]["leader"] == endpoint["Status"]["header"]["member_id"]:
                return next(voter for voter in self.voters if voter.url == endpoint["Endpoint"])
        raise Failed(f"{self.name} has no leader")

    def term(self) -> int:
        statuses = self.client.json(self.cluster, "endpoint", "status")
        return max(int(endpoint["Status"]["raftTerm"]) for endpoint in statuses)

    def preload(self, keys: int) -> None:
        self.client.preload(self.cluster, keys, VALUE_SIZE)

    def grow_to(self, replicas: int) -> None:
        """Adds read replicas until there are this many, and waits until they have caught up."""
        while len(self.replicas) < replicas:
            name = f"r{len(self.replicas) + 1}"
            client_url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
            command = [
                self.binary,
                "serve",
                "--read-replica",
                f"--name={name}",
                f"--join={self.cluster.endpoints}",
                f"--data-dir={self.directory / self.name / name}",
                f"--listen-client-urls={client_url}",
                f"--advertise-client-urls={client_url}",
                f"--listen-peer-urls={peer_url}",
                f"--initial-advertise-peer-urls={peer_url}",
                f"--initial-cluster-token=bench-{self.name}",
                f"--quota-backend-bytes={QUOTA}",
            ]
            log = self.directory / f"{self.name}-{name}.log"
            self.cluster.commands.append((command, log))
            self.cluster.processes.append(Cluster.started(command, log))
            self.replicas.append(Member(len(self.members), client_url))
            # The next replica could otherwise pick a port that this one has not bound yet.
            self.await_ready()

    def await_ready(self) -> None:
        deadline = time.monotonic() + READY_S
        for member in self.members:
            while not is_ready(member.url):
                log = self.cluster.commands[member.index][1]
                if self.cluster.processes[member.index].poll() is not None:
                    raise Failed(f"the member at {member.url} exited: see {log}")
                if time.monotonic() > deadline:
                    raise Failed(f"the member at {member.url} is not ready after {READY_S} s: see {log}")
                time.sleep(0.05)

    @contextlib.contextmanager
    def paused(self, member: Member) -> Iterator[None]:
        process = self.cluster.processes[member.index]
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def killed(self, member: Member) -> Iterator[None]:
        self.cluster.kill_one(member.index)
        yield
        self.cluster.start_one(member.index)


def is_ready(url: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=5)) as connection:
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
