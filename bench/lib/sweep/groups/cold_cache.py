"""The group `cold`: lists from disk, on a member whose cgroup is smaller than its store."""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path

from lib.cluster.limits import memory_limit
from lib.common.procfs import MIB, on_disk
from lib.client.api import txns
from lib.sweep.groups.group import Row
from lib.sweep.groups.kubernetes import Kubernetes
from lib.client.grpc import CallFailed
from lib.sweep.meter import OOM_KILLED, Meter, Result

LIMIT_MIB = 256
# Pontoon does not start with less.
MIN_LIMIT_MIB = 64


def was_oom_killed(cgroups: Path) -> bool:
    """Checks the children of a directory, under cgroup v1 or v2."""
    files = [*cgroups.glob("*/memory.oom_control"), *cgroups.glob("*/memory.events")]
    return any(re.search(r"^oom_kill [1-9]", file.read_text(), re.MULTILINE) for file in files)


class ColdCache(Kubernetes):
    """The keys of `k8s`, each written once."""

    needs_root = True

    def load(self, meter: Meter) -> object:
        self.choose_keys()
        # etcd reads all entries since its last snapshot into memory, and would be killed before it serves a request.
        flags = ["--snapshot-count=10"] if self.cluster.build.is_etcd else []
        return self.fill(meter, txns(self.generation(0), 50), *flags)

    def recover(self) -> None:
        """Each row starts the member itself."""
        self.cluster.stop()

    def cold(self, meter: Meter, action: Callable[[Meter], object]) -> object:
        limit_mib = max(MIN_LIMIT_MIB, self.scaled(LIMIT_MIB))
        self.member.stop(signal.SIGTERM)
        # Cached pages would stay charged to the cgroup that loaded them.
        self.member.evict()
        note = f"{on_disk(self.member.dir) / MIB:.0f} MiB on disk, limit {limit_mib} MiB"
        meter.result.note = note
        with contextlib.ExitStack() as stack:
            wrapper = memory_limit(stack, limit_mib)
            stack.callback(self.member.stop)
            self.member.wrapper = wrapper
            self.member.start()
            phase = "startup"
            try:
                self.revision()
                self.cluster.processes.settle()
                self.member.evict()
                phase = "the list"
                return action(meter)
            except (OSError, CallFailed):
                # The wrapper's last argument is the parent of its cgroups.
                if not was_oom_killed(Path(wrapper[-1])):
                    raise
                meter.result = Result(failure=f"{OOM_KILLED} during {phase}", note=note)
                return None

    def rows(self) -> list[Row]:
        return [
            Row("load 200,000 keys in txns of 50", self.load, is_set_up=True),
            Row("list in pages of 500 with 256 MiB", partial(self.cold, action=partial(self.paged, size=500))),
            Row("list all with 256 MiB", partial(self.cold, action=self.listing)),
        ]
