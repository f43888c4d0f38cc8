"""Formats the results as progress lines, tables and JSON."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict

from lib.sweep.comparison import FIGURES, HASHKV_DIFFERS, RESULTS_DIFFER, Comparison
from lib.common.command import Json
from lib.sweep.meter import Result
from lib.cluster.builds import PONTOON

NAME_WIDTH = 50
CELL_WIDTH = 9
# The title and field of each block of columns.
COSTS = [("wall time, s (disk: MiB)", "value"), ("server CPU time, s", "cpu_s"), ("peak RSS, MiB", "rss_mib")]
LATENCIES = [("p50 of the puts, ms", "p50_ms"), ("p99 of the puts, ms", "p99_ms")]


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.{3 if value < 10 else 1 if value < 100 else 0}f}"


def progress(system: str, name: str, result: Result) -> str:
    parts = [result.failure or f"{number(result.value)} {result.unit}"]
    if result.cpu_s is not None:
        parts.append(f"CPU {number(result.cpu_s)} s, RSS {number(result.rss_mib)} MiB")
    if result.p50_ms is not None:
        parts.append(f"p50 {number(result.p50_ms)} ms, p99 {number(result.p99_ms)} ms")
    return f"{system:{CELL_WIDTH}}{name:{NAME_WIDTH}} " + ", ".join(filter(None, [*parts, result.note]))


def tables(rows: Sequence[Comparison], systems: Sequence[str]) -> str:
    """The costs, the latencies of the rows that have them, and the notes."""
    with_puts = [row for row in rows if any(row.figure(system, "p50_ms") is not None for system in systems)]
    sections = [
        table(rows, systems, COSTS, has_marks=True),
        table(with_puts, systems, LATENCIES, has_marks=False) if with_puts else "",
        "\n".join(note for row in rows for note in notes(row)),
    ]
    return "".join(f"{section}\n\n" for section in sections if section)


def table(rows: Sequence[Comparison], systems: Sequence[str], blocks: list[tuple[str, str]], has_marks: bool) -> str:
    others = [system for system in systems if system != PONTOON]
    columns = [*systems, *(f"/{other[:4]}" for other in others)]
    width = max(CELL_WIDTH * len(columns), *(len(title) + 1 for title, _ in blocks))

    def line(name: str, parts: list[list[str]], marks: Sequence[str] = ()) -> str:
        texts = ("".join(cell.rjust(CELL_WIDTH) for cell in cells).rjust(width) for cells in parts)
        return f"{name:{NAME_WIDTH}}{' |'.join(texts)}  {', '.join(marks)}".rstrip()

    def cells(row: Comparison, name: str) -> list[str]:
        ratios = (row.ratio(other, name) for other in others)
        figures = [number(row.figure(system, name)) for system in systems]
        return figures + ["-" if ratio is None else f"{ratio:.2f}×" for ratio in ratios]

    lines = [line("", [[title] for title, _ in blocks]), line("", [columns] * len(blocks))]
    for row in rows:
        lines.append(line(row.name, [cells(row, name) for _, name in blocks], row.marks() if has_marks else []))
    return "\n".join(lines)


def notes(row: Comparison) -> Iterator[str]:
    texts = {}
    for system, result in row.results().items():
        hashkv = "" if result.hashkv is None else f"HashKV {result.hashkv}"
        texts[system] = ", ".join(filter(None, [result.failure, result.note, hashkv]))
    if any(texts.values()):
        yield f"{row.name}: " + "; ".join(f"{system}: {text}" for system, text in texts.items() if text)
    for mark, name in ((RESULTS_DIFFER, "digest"), (HASHKV_DIFFERS, "hashkv")):
        if mark in row.errors():
            values = {system: [getattr(run, name) for run in runs] for system, runs in row.runs.items()}
            yield f"{row.name}: {mark}: {values}"


def summary(rows: Sequence[Comparison]) -> str:
    """Lists the rows under each of their marks."""
    marked: dict[str, list[str]] = {}
    for row in rows:
        for mark in row.marks():
            marked.setdefault(mark, []).append(row.name)
    lines = [f"{sum(bool(row.marks()) for row in rows)} of {len(rows)} rows are marked."]
    for mark, names in sorted(marked.items()):
        lines += [f"{mark} ({len(names)}):", *(f"  {name}" for name in names)]
    return "\n".join(lines)


def as_json(rows: Sequence[Comparison]) -> list[Json]:
    return [
        {
            "name": row.name,
            "marks": row.marks(),
            "medians": {system: asdict(result) for system, result in row.results().items()},
            "ratios": {
                other: {name: row.ratio(other, name) for name in FIGURES} for other in row.runs if other != PONTOON
            },
            "runs": {system: [asdict(run) for run in runs] for system, runs in row.runs.items()},
        }
        for row in rows
    ]
