#!/usr/bin/env python3
"""Runs a command as root in its own network, mount, PID, IPC, UTS and cgroup namespaces: sandbox.py COMMAND...

A kubelet expects to own its machine. In the sandbox it has no route out, its directories are in memory, and it cannot
change the machine's kernel settings. When the command exits or is interrupted, the kernel destroys its processes,
mounts and network interfaces. Only the cgroups outlive a namespace, so the outer process removes them.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from commands import run, wait_for

CLONE_NEWCGROUP = 0x02000000
CGROUPS = Path("/sys/fs/cgroup")
PRIVATE_DIRECTORIES = ["/run", "/var/lib", "/var/log"]
# The kubelet requires these values, which apply to the whole machine. It reads them from ordinary files instead.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


@dataclass(frozen=True)
class Hierarchy:
    """A mounted cgroup hierarchy. Version 2 has no controller list."""

    mount: Path
    controllers: str
    current: Path


def hierarchies() -> list[Hierarchy]:
    if (CGROUPS / "cgroup.controllers").exists():
        # In version 2, a cgroup that contains processes cannot delegate controllers, so start from the root.
        return [Hierarchy(CGROUPS, "", CGROUPS)]
    found = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        mount = CGROUPS / controllers.removeprefix("name=")
        if controllers and mount.exists():
            found.append(Hierarchy(mount, controllers, mount / path.lstrip("/")))
    return found


def create_cgroup(path: Path) -> None:
    path.mkdir()
    # A new version 1 cpuset is empty, and accepts no processes.
    if (path / "cpuset.effective_cpus").exists():
        for name in ["cpuset.cpus", "cpuset.mems"]:
            (path / name).write_text((path.parent / name).read_text())
    # By default, the whole cluster would get the CPU share of one thread on a busy machine.
    for name, weight in [("cpu.shares", 1024), ("cpu.weight", 100)]:
        if (path / name).exists():
            (path / name).write_text(str(4 * weight))


def remove_cgroup(path: Path) -> bool:
    """Returns false while the kernel is still terminating the cgroup's processes."""
    try:
        for directory, _, _ in os.walk(path, topdown=False):
            os.rmdir(directory)
    except OSError:
        return False
    return True


def outside(command: list[str]) -> int:
    name = f"pontoon-kubernetes-{os.getpid()}"
    cgroups = [hierarchy.current / name for hierarchy in hierarchies()]
    signals = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]
    for number in signals:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    child = None
    try:
        for cgroup in cgroups:
            create_cgroup(cgroup)
        namespaces = ["--net", "--mount", "--pid", "--ipc", "--uts", "--mount-proc", "--kill-child"]
        # With --pdeathsig, the sandbox ends even if this process is killed.
        unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", *namespaces]
        child = subprocess.Popen([*unshare, sys.executable, __file__, name, *command])
        return child.wait()
    finally:
        for number in signals:
            signal.signal(number, signal.SIG_IGN)
        if child:
            child.kill()
            child.wait()
        wait_for("the removal of the cgroups", lambda: all([remove_cgroup(cgroup) for cgroup in cgroups]))


def join_cgroups(mounted: list[Hierarchy], name: str) -> None:
    """Enters the child cgroups with this name, and makes them the roots of a new cgroup namespace."""
    for hierarchy in mounted:
        (hierarchy.current / name / "cgroup.procs").write_text("0")
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWCGROUP) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a cgroup namespace")


def mount_cgroups(mounted: list[Hierarchy]) -> None:
    """Mounts the hierarchies again, so that only this namespace's cgroups are visible."""
    run("mount", "-t", "tmpfs", "tmpfs", CGROUPS)
    for hierarchy in mounted:
        if hierarchy.controllers:
            hierarchy.mount.mkdir()
            options = ("none," if hierarchy.controllers.startswith("name=") else "") + hierarchy.controllers
            run("mount", "-t", "cgroup", "-o", options, "cgroup", hierarchy.mount)
            for controller in hierarchy.controllers.split(",") if "," in hierarchy.controllers else []:
                (CGROUPS / controller).symlink_to(hierarchy.mount)
        else:
            run("mount", "-t", "cgroup2", "cgroup2", CGROUPS)
            (CGROUPS / "init").mkdir()
            (CGROUPS / "init/cgroup.procs").write_text("0")


def hide_kernel_settings() -> None:
    for name, value in KERNEL_SETTINGS.items():
        file = Path("/run") / name.replace("/", ".")
        file.write_text(f"{value}\n")
        run("mount", "--bind", file, f"/proc/sys/{name}")


def inside(cgroup: str, command: list[str]) -> int:
    """Prepares the namespaces, and then acts as their init process."""
    for directory in PRIVATE_DIRECTORIES:
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory)
    hide_kernel_settings()
    run("mount", "--bind", "/dev/null", "/dev/kmsg")
    mounted = hierarchies()
    join_cgroups(mounted, cgroup)
    mount_cgroups(mounted)
    run("hostname", "localhost")
    run("ip", "link", "set", "lo", "up")
    signal.signal(signal.SIGINT, lambda number, _: sys.exit(128 + number))
    child = os.posix_spawnp(command[0], command, os.environ)
    while True:
        pid, status = os.wait()
        if pid == child:
            return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    if len(sys.argv) < 2 or os.geteuid() != 0:
        sys.exit("usage, as root: sandbox.py COMMAND...")
    sys.exit(inside(sys.argv[1], sys.argv[2:]) if os.getpid() == 1 else outside(sys.argv[1:]))
