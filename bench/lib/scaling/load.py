"""Runs `pontoon bench` for `scaling.py`, and measures the CPU time of the members meanwhile.

With `--seconds`, the load generator prints a line after each second of load. The measured window starts at
the first line and ends at the last, so it excludes the first second, and the creation and cancellation of
watchers. `--pids` is not used, because it counts 10 ms ticks, which is too coarse for a nearly idle voter.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lib.common.clusters import Failed, die_with_parent
from lib.scaling.analysis import Run, Sample, run_between
from lib.scaling.store import VALUE_SIZE, Member

PROGRESS_LINE = re.compile(r"\s*(\d+) s ")
LIBC = ctypes.CDLL(None)


@dataclass(frozen=True)
class Load:
    """The arguments of one `pontoon bench` process, and the members that it connects to."""

    arguments: str
    members: Sequence[Member]


class Generator:
    """A `pontoon bench` process. Closing `stack` kills it."""

    def __init__(self, stack: contextlib.ExitStack, binary: str, load: Load, seconds: int) -> None:
        self.command = [binary, "bench", *load.arguments.split(), "--seconds", "--write-out=json"]
        self.command += ["--threads=1", "--preload=none", f"--value-size={VALUE_SIZE}"]
        self.command += ["--warmup=0s", f"--duration={seconds}s"]
        self.command += ["--endpoints=" + ",".join(member.url for member in load.members)]
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            self.command, stdout=pipe, stderr=pipe, text=True, preexec_fn=die_with_parent
        )
        self.process = stack.enter_context(process)
        stack.callback(process.kill)

    def await_second(self, second: int) -> None:
        assert self.process.stderr
        line = ""
        for line in self.process.stderr:
            progress = PROGRESS_LINE.match(line)
            if progress and int(progress[1]) == second:
                return
        raise Failed(f"{' '.join(self.command)} exited early: {line.strip()}")

    def report(self) -> dict[str, Any]:
        out, err = self.process.communicate()
        if self.process.returncode != 0:
            raise Failed(f"{' '.join(self.command)} failed: {(err or out).strip()}")
        return dict(json.loads(out))


def measure(
    binary: str,
    loads: Sequence[Load],
    pids: Sequence[int],
    seconds: int,
    at_start: Callable[[], object] = lambda: None,
) -> Run:
    """Runs the loads concurrently for `1 + seconds` seconds, and calls `at_start` after the first."""
    with contextlib.ExitStack() as stack:
        generators = [Generator(stack, binary, load, 1 + seconds) for load in loads]
        for generator in generators:
            generator.await_second(1)
        at_start()
        first = sample(pids)
        for generator in generators:
            generator.await_second(1 + seconds)
        last = sample(pids)
        return run_between(first, last, [generator.report() for generator in generators])


def sample(pids: Sequence[int]) -> Sample:
    # user, nice, system, idle, iowait, irq, softirq, steal
    ticks = [int(word) for word in Path("/proc/stat").read_text().split(None, 9)[1:9]]
    return Sample(time.monotonic(), [cpu_s(pid) for pid in pids], ticks[3] + ticks[4], sum(ticks))


def cpu_s(pid: int) -> float:
    """The CPU time of all threads of a process, with nanosecond resolution."""
    clock = ctypes.c_int()
    if LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)) != 0:
        raise Failed(f"cannot read the CPU time of process {pid}: it has exited")
    return time.clock_gettime(clock.value)
