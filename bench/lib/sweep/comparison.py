"""Compares the results of one row across the systems."""

from __future__ import annotations

import dataclasses
import statistics
from dataclasses import dataclass, field
from typing import Any

from lib.sweep.meter import OOM_KILLED, Result
from lib.cluster.builds import BASELINE, ETCD, PONTOON

FIGURES = ("value", "cpu_s", "rss_mib", "client_cpu_s", "p50_ms", "p99_ms")
# A mark applies if Pontoon's figure, divided by that of the other system, exceeds the threshold.
THRESHOLDS = [
    ("LOSS", ETCD, "value", 1.0),
    ("CPU LOSS", ETCD, "cpu_s", 1.0),
    ("SLOWER", BASELINE, "value", 1.05),
    ("MORE CPU", BASELINE, "cpu_s", 1.05),
]
FAILED = "FAILED"
RESULTS_DIFFER = "RESULTS DIFFER"
HASHKV_DIFFERS = "HASHKV DIFFERS"


def median(runs: list[Result]) -> Result:
    """The median of each figure, or the first failure."""
    for run in runs:
        if run.failure:
            return run
    medians: dict[str, Any] = {
        name: statistics.median(getattr(run, name) for run in runs)
        for name in FIGURES
        if getattr(runs[0], name) is not None
    }
    return dataclasses.replace(runs[-1], **medians)


@dataclass
class Comparison:
    name: str
    # By system. An interrupted sweep may lack some systems.
    runs: dict[str, list[Result]] = field(default_factory=dict)

    def results(self) -> dict[str, Result]:
        return {system: median(runs) for system, runs in self.runs.items()}

    def figure(self, system: str, name: str) -> float | None:
        return getattr(median(self.runs[system]), name) if system in self.runs else None

    def ratio(self, other: str, name: str) -> float | None:
        """Pontoon's figure divided by the other system's, so lower is better."""
        ours = self.figure(PONTOON, name)
        theirs = self.figure(other, name)
        return ours / theirs if ours is not None and theirs else None

    def errors(self) -> list[str]:
        """The marks that fail the sweep. A failure of etcd or of the baseline is only a result."""
        completed = [run for runs in self.runs.values() for run in runs if not run.failure]
        found = {
            FAILED: any(run.failure for run in self.runs.get(PONTOON, [])),
            RESULTS_DIFFER: len({run.digest for run in completed}) > 1,
            HASHKV_DIFFERS: len({run.hashkv for run in completed} - {None}) > 1,
        }
        return [mark for mark, applies in found.items() if applies]

    def marks(self) -> list[str]:
        marks = self.errors()
        marks += [mark for mark, other, name, threshold in THRESHOLDS if (self.ratio(other, name) or 0) > threshold]
        for system, result in self.results().items():
            if result.failure and system != PONTOON:
                marks.append(f"{system} {OOM_KILLED if result.failure.startswith(OOM_KILLED) else 'failed'}")
        return marks
