"""Selects the rows of `bench/sweep` that docs/benchmarks.md shows."""

from __future__ import annotations

from lib.cluster.builds import ETCD, PONTOON
from lib.common.command import Json
from lib.common.markdown import paragraphs, ratio, table
from lib.sweep.meter import OOM_KILLED

# The title on the page, by the name in the sweep.
TITLES = {
    "k8s: list all, first after restart": "List everything, after a restart",
    "k8s: list all during 100 puts/s": "List everything during 100 puts/s",
    "k8s: pages of 10,000 during 100 puts/s": "Pages of 10,000 during 100 puts/s",
    "k8s: list in pages of 500": "Pages of 500",
    "k8s: list 6 kinds at once": "Six lists at once",
    "k8s: watch from 100,000 back, all": "Watch from 100,000 revisions back",
    "k8s: hashkv": "HashKV",
    "k8s: physical compaction": "Compaction",
    "k8s: defrag": "Defragmentation",
    "k8s: snapshot save": "Backup",
    "k8s: snapshot restore to first read": "Restore, until the first read",
    "k8s: new member catches up": "A new member catches up",
    "k8s: 5,000 gets, one at a time": "5,000 gets, one at a time",
    "cold: list in pages of 500 with 256 MiB": "Pages of 500 from disk, with 256 MiB of memory",
    "cold: list all with 256 MiB": "List everything from disk, with 256 MiB",
    "small: list all": "A million small values: list",
    "small: snapshot save": "A million small values: backup",
    "small: snapshot restore to first read": "A million small values: restore",
    "delete: 20 watchers with prev_kv during 20 puts/s": "20 watchers of a delete of 100,000 keys",
    "cluster: 1,000 puts of 100 kB, 16 at once": "Three members: 1,000 puts of 100 kB",
}


def time_cell(result: Json) -> str:
    if result["failure"]:
        return "killed" if result["failure"].startswith(OOM_KILLED) else "failed"
    return f"{result['value']:.{2 if result['value'] < 10 else 1}f}"


def cost_cells(medians: Json) -> list[str]:
    theirs, ours = medians[ETCD], medians[PONTOON]
    return [time_cell(theirs), time_cell(ours), *(ratio(ours[name], theirs[name]) for name in ("value", "cpu_s"))]


def is_slower(medians: Json) -> bool:
    theirs, ours = medians[ETCD], medians[PONTOON]
    return ours["unit"] == "s" and not theirs["failure"] and bool(ours["value"] > theirs["value"])


def render(results: Json) -> str:
    rows = {row["name"]: row["medians"] for row in results["rows"]}
    heads = ["operation", f"time, s: {ETCD}", PONTOON, "ratio", "ratio of server CPU time"]
    selected = table(heads, [[title, *cost_cells(rows[name])] for name, title in TITLES.items()])
    slower = [[TITLES.get(name, name), *cost_cells(medians)] for name, medians in rows.items() if is_slower(medians)]
    if not slower:
        return paragraphs(selected, "etcd is not faster at any operation of the sweep.")
    return paragraphs(selected, "Of all operations of the sweep, etcd is faster at these:", table(heads, slower))
