"""Reads the resource usage of processes, directories and the machine from Linux."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

MIB = 1 << 20


def steal_ticks() -> tuple[int, int]:
    """The CPU time that the hypervisor gave to other machines since the boot, and the total."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[-1], sum(ticks)


def cpu_s(pid: int) -> float:
    """Reads the clock of clock_getcpuclockid(3), because the ticks in /proc are too coarse for short operations."""
    return time.clock_gettime(~pid << 3 | 2)


def status(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return dict(line.split(":", 1) for line in lines)


def memory(pid: int, field: str = "VmRSS") -> int:
    """A field of the status in bytes, such as the peak, `VmHWM`. It is 0 once the process has exited."""
    return int(status(pid).get(field, "0").split()[0]) << 10


def reset_peak_memory(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def threads(pid: int) -> int:
    return int(status(pid)["Threads"])


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def on_disk(directory: Path) -> int:
    """The bytes that are allocated to the files below a directory. Hard links count once."""
    allocated = {}
    for place, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found = os.lstat(os.path.join(place, name))
                allocated[found.st_dev, found.st_ino] = found.st_blocks * 512
    return sum(allocated.values())
