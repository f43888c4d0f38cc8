"""Three machines in the sandbox. Each has its own namespaces, containerd and kubelet, and a disk in memory."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from commands import ROOT, Failure, run, wait_for

STATE = Path("/var/lib/machines")
LOGS = ROOT / "target/kubeadm"
# Every machine mounts this directory as /var/backups.
SHARED = STATE / "shared"
# The working directory, as a machine sees it.
HOME = Path("/var/lib/home")
# The sandbox's address on the machines' network.
GATEWAY = "10.0.0.1"
REPOSITORY = "localhost/k8s"
PAUSE_IMAGE = f"{REPOSITORY}/pause:3.10.1"


class Machine:
    def __init__(self, number: int) -> None:
        self.number = number
        self.name = f"cp{number}"
        self.address = f"10.0.0.1{number}"
        self.pod_network = f"10.244.{number}.0/24"
        self.disk = STATE / self.name
        self.home = self.disk / "lib" / HOME.name
        self.logs = LOGS / self.name

    def connect(self) -> None:
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", self.name, "up", "master", "lan", "type", "veth", "peer", "eth0", "netns", self.name)
        settings = ["link set lo up", "link set eth0 up", f"address add {self.address}/24 dev eth0"]
        settings += [f"route add default via {GATEWAY}"]
        settings += [f"route add {other.pod_network} via {other.address}" for other in MACHINES if other is not self]
        run("ip", "-n", self.name, "-batch", "-", stdin="\n".join(settings) + "\n")
        run("ip", "route", "add", self.pod_network, "via", self.address)

    def boot(self) -> None:
        namespaces = ["--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        init = [sys.executable, "-m", "kubeadm.init", str(self.number)]
        with (LOGS / f"{self.name}-init.log").open("a") as log:
            command = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", *namespaces, *init]
            self.process = subprocess.Popen(command, stderr=log)
        wait_for(f"{self.name} to boot", lambda: self.run("ctr", "--timeout=5s", "version"), 60)

    def crash(self) -> None:
        """Kills every process. Written data survives, so this is not a power cut."""
        init = Path("/proc", self.init_pid())
        run("kill", "-KILL", init.name)
        self.process.wait()

    def init_pid(self) -> str:
        return run("pgrep", "--parent", str(self.process.pid)).strip()

    def command(self, *words: str | Path) -> list[str]:
        return ["nsenter", "--target", self.init_pid(), "--all", "env", f"--chdir={HOME}", *map(str, words)]

    def run(self, *words: str | Path) -> str:
        return run(*self.command(*words))


MACHINES = [Machine(number) for number in (1, 2, 3)]
FIRST = MACHINES[0]


def on_each(action: Callable[[Machine], object], machines: Iterable[Machine] = MACHINES) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(action, machines))


def start_machines() -> None:
    if Path("/sys/fs/cgroup/cgroup.controllers").exists():
        raise Failure("the machines need cgroup v1")
    SHARED.mkdir(parents=True, exist_ok=True)
    run("ip", "link", "add", "lan", "up", "type", "bridge")
    run("ip", "address", "add", f"{GATEWAY}/24", "dev", "lan")
    for machine in MACHINES:
        machine.connect()
    on_each(Machine.boot)
