"""Runs `etcdctl check perf` for `compare third-party`, as a check that does not depend on `pontoon bench`."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

from lib.common.clusters import Failed, output

ARGUMENTS = ["check", "perf", "--load=xl"]
# The largest load never sends more puts per second, so a faster server cannot show its full throughput.
RATE_LIMIT = 15_000
DESCRIPTION = f"1,000 clients put new keys with 1 KiB values for 60 s, at most {RATE_LIMIT:,} per second"


def find_etcdctl(given: str | None, etcd: str) -> str:
    """Prefers the etcdctl that is installed with `etcd`."""
    for candidate in [given] if given else [str(Path(etcd).with_name("etcdctl")), "etcdctl"]:
        if found := shutil.which(candidate):
            return found
    raise Failed(f"cannot find {given or 'etcdctl'}: install etcdctl, or give its path with --etcdctl")


def parse(text: str) -> dict[str, Any]:
    """Converts etcdctl's output to a report with the field names of `pontoon bench`."""

    def figure(pattern: str) -> float:
        if not (found := re.search(pattern, text)):
            raise Failed(f"etcdctl check perf printed no result: {text[-500:].strip()}")
        return float(found[1])

    return {
        "ops_per_s": figure(r"Throughput (?:is|too low:) (\d+) writes/s"),
        "latency_ms": {
            "max": 1000 * figure(r"Slowest request took (?:too long: )?([\d.]+)s"),
            "stddev": 1000 * figure(r"Stddev (?:is|too high:) ([\d.]+)s"),
        },
        "errors": {error: int(count) for error, count in re.findall(r"FAIL: ERROR\((.*)\) -> (\d+)", text)},
    }


def check_perf(etcdctl: str, endpoints: str) -> dict[str, Any]:
    # The exit status is 1 if the server misses etcdctl's targets, which is still a result.
    out, err, _ = output([etcdctl, *ARGUMENTS, "--dial-timeout=30s", f"--endpoints={endpoints}"])
    return parse((out + err).decode(errors="replace"))
