"""The processes of one cluster, and their CPU time and memory."""

from __future__ import annotations

import ctypes
import math
import os
import select
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from lib.common import procfs
from lib.common.command import Failed

LIBC = ctypes.CDLL(None, use_errno=True)
PR_SET_PDEATHSIG = 1
STOP_LIMIT_S = 60

Process = subprocess.Popen[bytes]


def die_with_parent() -> None:
    """Makes the kernel kill the calling child when the thread that started it exits, even after a SIGKILL."""
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Processes:
    """Only `reap` waits for these processes, so that the CPU time of each one is counted."""

    def __init__(self) -> None:
        self.running: list[Process] = []
        self.exited_cpu_s = 0.0
        self.peak_rss = 0

    def spawn(self, command: Sequence[str], log: Path, is_short: bool = False) -> Process:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "PONTOON"))}
        with log.open("ab") as out:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                cwd=log.parent,
                env=environment,
                # Only the script receives Ctrl-C.
                start_new_session=True,
                # This needs fork(2) instead of vfork(2), which would distort the times of short commands.
                preexec_fn=None if is_short else die_with_parent,
            )
        self.running.append(process)
        return process

    def stop(self, targets: Iterable[Process], how: signal.Signals = signal.SIGKILL) -> None:
        targets = [process for process in targets if process in self.running]
        for process in targets:
            os.kill(process.pid, how)
        for process in targets:
            self.reap(process, STOP_LIMIT_S)

    def reap(self, process: Process, limit_s: float = math.inf) -> int:
        deadline = time.monotonic() + limit_s
        exited = os.pidfd_open(process.pid)
        try:
            poll = select.poll()
            poll.register(exited, select.POLLIN)
            # `ru_maxrss` would include this script's memory, so the peak is sampled.
            while not poll.poll(5):
                self.sample_rss()
                if time.monotonic() > deadline:
                    raise Failed(f"process {process.pid} has not exited after {limit_s} s")
        finally:
            os.close(exited)
        self.running.remove(process)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        self.exited_cpu_s += usage.ru_utime + usage.ru_stime
        return process.returncode

    def running_cpu_s(self) -> float:
        return sum(procfs.cpu_s(process.pid) for process in self.running)

    def cpu_s(self) -> float:
        return self.exited_cpu_s + self.running_cpu_s()

    def reset_rss(self) -> None:
        self.peak_rss = 0
        for process in self.running:
            procfs.reset_peak_memory(process.pid)

    def sample_rss(self) -> int:
        """The peak RSS of the largest process since `reset_rss`, in bytes."""
        for process in self.running:
            self.peak_rss = max(self.peak_rss, procfs.memory(process.pid, "VmHWM"))
        return self.peak_rss

    def settle(self) -> None:
        """Waits up to 15 s for the members' background work."""
        for _ in range(50):
            before = self.cpu_s()
            time.sleep(0.3)
            if self.cpu_s() - before < 0.02:
                return
