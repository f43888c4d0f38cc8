"""CPU limits for `scaling.py`, with cgroup v1 or v2."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from lib.common.clusters import Failed


def find_cpu_controller(mounts: str) -> tuple[Path, int]:
    """The mount point and cgroup version of the CPU controller, from the text of /proc/mounts."""
    entries = [line.split() for line in mounts.splitlines()]
    # A machine that mounts both versions has the controller in v1 if v1 lists it.
    for _, path, kind, options, *_ in entries:
        if kind == "cgroup" and "cpu" in options.split(","):
            return Path(path), 1
    for _, path, kind, *_ in entries:
        if kind == "cgroup2":
            return Path(path), 2
    raise Failed("cannot limit CPU time: no cgroup file system with the cpu controller is mounted")


def limit_files(version: int, share: float, period_us: int) -> dict[str, str]:
    """The contents of the files that limit a cgroup to `share` of one core."""
    quota_us = round(share * period_us)
    if version == 1:
        return {"cpu.cfs_period_us": str(period_us), "cpu.cfs_quota_us": str(quota_us)}
    return {"cpu.max": f"{quota_us} {period_us}"}


class CpuLimits:
    """Gives each process a cgroup of its own. The processes must exit before `stack` is closed, which
    removes the cgroups."""

    def __init__(self, stack: contextlib.ExitStack, share: float, period_us: int) -> None:
        self.stack = stack
        self.root, self.version = find_cpu_controller(Path("/proc/mounts").read_text())
        self.files = limit_files(self.version, share, period_us)
        self.limited: set[int] = set()
        if not os.access(self.root, os.W_OK):
            raise Failed(f"cannot create cgroups in {self.root}: run as root")
        if self.version == 2:
            enabled = self.root / "cgroup.subtree_control"
            if "cpu" not in enabled.read_text().split():
                raise Failed(f"the cpu controller is not enabled: write +cpu to {enabled}")

    def limit(self, pid: int) -> None:
        if pid in self.limited:
            return
        group = self.root / f"pontoon-scaling-{os.getpid()}-{pid}"
        group.mkdir()
        self.stack.callback(group.rmdir)
        for name, content in self.files.items():
            (group / name).write_text(content)
        (group / "cgroup.procs").write_text(str(pid))
        # A core takes the quota in slices of 5 ms. Threads on a second core would be throttled while the
        # first still holds unused time.
        cores = sorted(os.sched_getaffinity(0))
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), {cores[len(self.limited) % len(cores)]})
        self.limited.add(pid)
