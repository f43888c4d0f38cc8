"""Measures how long clients cannot write when the leader fails.

The table has the longest gap between acknowledged writes on the worst healthy member, and the failed requests on the
healthy members. Each trial is reported on stderr, with its throughput and leader changes.

Needs root, Linux 5.19, iproute2, nftables, util-linux and a C compiler. The members run in network namespaces of their
own. Exits with 1 if a fault could not be measured. A store that does not recover is a result.
"""

from __future__ import annotations

import argparse
import asyncio

from lib.cluster import builds
from lib.cluster.builds import Build
from lib.cluster.cluster import Cluster
from lib.common.command import Failed, Json, count, output_file, save_json, say
from lib.failover import tables, testbed
from lib.failover.analysis import Trial
from lib.failover.faults import FAULTS
from lib.failover.trials import Degradation, Outage, warm_up


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--only", nargs="+", choices=FAULTS, default=list(FAULTS), metavar="FAULT", help=f"any of {', '.join(FAULTS)}")
    add("--trials", type=count, default=5, metavar="N", help="of each kill, stop, pause and full partition [5]")
    add("--repeat", type=count, default=3, metavar="N", help="trials of each other fault [3]")
    add("--json", type=output_file, metavar="FILE", help="save all trials")
    builds.add_pair_arguments(parser)


def measure_outage(build: Build, fault: Outage, trials: int) -> list[Trial]:
    with Cluster(build, fault.setup.members) as cluster:
        testbed.prepare(cluster, fault.setup)
        cluster.start()
        asyncio.run(warm_up(cluster.addresses))
        return [asyncio.run(fault.measure(cluster)) for _ in range(trials)]


def measure_degradation(build: Build, fault: Degradation) -> Trial:
    with Cluster(build, fault.setup.members) as cluster:
        name_server = testbed.prepare(cluster, fault.setup)
        cluster.start()
        return asyncio.run(fault.measure(cluster, name_server))


def measure(build: Build, name: str, options: argparse.Namespace) -> list[Json]:
    """Returns no trials if the measurement failed."""
    fault = FAULTS[name]
    try:
        if isinstance(fault, Outage):
            trials = measure_outage(build, fault, options.trials)
        else:
            trials = [measure_degradation(build, fault) for _ in range(options.repeat)]
    except Failed as error:
        say(f"{name}, {build.name}: not measured: {error}")
        return []
    for trial in trials:
        say(f"{name}, {build.name}: {tables.progress(trial)}")
    return [vars(trial) for trial in trials]


def run(options: argparse.Namespace) -> int:
    pair = builds.pair(options)
    versions = builds.versions(pair)
    faults = {}
    for name in options.only:
        faults[FAULTS[name].title] = {build.name: measure(build, name, options) for build in pair}
    results = {"versions": versions, "faults": faults}
    save_json(options.json, results)
    print(tables.render(results))
    return 0 if all(trials for by_build in faults.values() for trials in by_build.values()) else 1
