"""One system under test, and the CPU time and memory of the processes that were started for it."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from lib.common import processes
from lib.common.clusters import die_with_parent

# The columns of the report. The baseline is another build of Pontoon.
ETCD = "etcd"
BASELINE = "baseline"
PONTOON = "Pontoon"

Process = subprocess.Popen[bytes]


def cpu_s(process: Process) -> float:
    """Reads the clock of clock_getcpuclockid(3), because the ticks in /proc are too coarse for short rows."""
    return time.clock_gettime(~process.pid << 3 | 2)


class System:
    """Owns its processes. Only `reap` waits for them, so that the CPU time of each one is counted."""

    def __init__(self, name: str, binary: Path, root: Path) -> None:
        self.name = name
        self.binary = binary
        self.root = root
        self.running: list[Process] = []
        self.exited_cpu_s = 0.0
        self.peak_rss = 0

    def command(self, program: str) -> list[str]:
        """The equivalent of `etcd`, `etcdctl` or `etcdutl`."""
        if self.name == ETCD:
            return [str(self.binary if program == "etcd" else self.binary.with_name(program))]
        return [str(self.binary), "serve" if program == "etcd" else program]

    def spawn(self, command: Sequence[str], log: Path, is_server: bool) -> Process:
        with log.open("ab") as out:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                cwd=self.root,
                env={},
                start_new_session=True,
                # This needs fork(2) instead of vfork(2), which would distort the times of short commands.
                preexec_fn=die_with_parent if is_server else None,
            )
        self.running.append(process)
        return process

    def run(self, program: str, *arguments: str) -> bytes:
        """Runs a tool, and returns its output."""
        log = self.root / "tool.log"
        log.unlink(missing_ok=True)
        if self.reap(self.spawn([*self.command(program), *arguments], log, is_server=False)):
            raise RuntimeError(f"{program} failed: {log.read_text()}")
        return log.read_bytes()

    def stop(self, targets: Iterable[Process], how: signal.Signals) -> None:
        targets = [process for process in targets if process in self.running]
        for process in targets:
            os.kill(process.pid, how)
        for process in targets:
            self.reap(process)

    def kill_all(self) -> None:
        self.stop(self.running, signal.SIGKILL)

    def reap(self, process: Process) -> int:
        # `ru_maxrss` would include this script's memory, so the peak is sampled.
        exited = os.pidfd_open(process.pid)
        try:
            while not select.select([exited], [], [], 0.005)[0]:
                self.sample_rss()
        finally:
            os.close(exited)
        self.running.remove(process)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        self.exited_cpu_s += usage.ru_utime + usage.ru_stime
        return process.returncode

    def cpu_s(self) -> float:
        return self.exited_cpu_s + sum(map(cpu_s, self.running))

    def reset_rss(self) -> None:
        self.peak_rss = 0
        for process in self.running:
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")

    def sample_rss(self) -> int:
        """The peak RSS of the largest process since `reset_rss`, in bytes."""
        for process in self.running:
            kib = processes.status(process.pid).get("VmHWM", "0").split()[0]
            self.peak_rss = max(self.peak_rss, int(kib) << 10)
        return self.peak_rss

    def settle(self) -> None:
        """Waits up to 15 s for the members' background work."""
        for _ in range(50):
            before = self.cpu_s()
            time.sleep(0.3)
            if self.cpu_s() - before < 0.02:
                return
