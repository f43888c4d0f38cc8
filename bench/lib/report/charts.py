"""The bar charts of docs/benchmarks.md, as SVG. Their background is white, to be readable on light and dark pages."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from typing import NamedTuple
from xml.sax.saxutils import escape

from lib.common.command import Json
from lib.compare.tables import medians
from lib.compare.workloads import P50, P99, P99_9, THROUGHPUT
from lib.failover.tables import gap

WIDTH = 900
MARGIN = 16
# The bars start after the row titles, and leave room for their labels.
BARS_LEFT = 300
LONGEST_BAR = 450
BAR_HEIGHT = 14
BAR_GAP = 2
ROW_GAP = 12
LINE_HEIGHT = 15
TITLE_CHARACTERS = 40
CAPTION_CHARACTERS = 140
# The two colors also differ in lightness, for readers with color blindness.
STYLE = """
    text { fill: #1a1f28; font-size: 11px; } .quiet { fill: #5a6474; } .e { text-anchor: end; }
    .head { font-size: 16px; font-weight: 700; } .axis { stroke: #9aa3b0; }
    .row { font-size: 12px; } .bar0 { fill: #b4bcc8; } .bar1 { fill: #1d5fd0; } .label1 { font-weight: 700; }
    .absent { fill: #b3261e; font-weight: 700; }
"""


class Bar(NamedTuple):
    # None if there is only a label.
    length: float | None
    label: str


class Chart(NamedTuple):
    title: str
    caption: str
    # The reference system, then Pontoon. Each row has one bar per system, in this order.
    systems: list[str]
    rows: dict[str, list[Bar]]


def system_names(results: Json) -> list[str]:
    return [f"{name} {version}" for name, version in results["versions"].items()]


def throughput(results: Json) -> Chart:
    """The workloads differ a thousandfold in throughput, so each row is relative to its reference."""
    rows = {}
    for workload, runs in results["workloads"].items():
        reference, ours = medians(runs, THROUGHPUT)
        rows[workload] = [
            Bar(1, f"{reference:,.0f}"),
            Bar(ours / reference, f"{ours:,.0f} ({ours / reference:.1f}×)"),
        ]
    title = f"Operations per second, relative to {next(iter(results['versions']))} (higher is better)"
    caption = f"{results['setup']} The number after a workload is the client count."
    return Chart(title, caption, system_names(results), rows)


def latency(results: Json) -> Chart:
    rows = {}
    for workload, runs in results["workloads"].items():
        for percentile, figure in (("p50", P50), ("p99", P99), ("p99.9", P99_9)):
            rows[f"{workload}: {percentile}"] = [Bar(ms, f"{ms:,.1f} ms") for ms in medians(runs, figure)]
    title = "Latency at a fixed request rate (lower is better)"
    return Chart(title, results["setup"], system_names(results), rows)


def failover(results: Json) -> Chart:
    rows = {
        title.replace("`", ""): [Bar(*gap(systems[name])) for name in results["versions"]]
        for title, systems in results["faults"].items()
    }
    title = "Longest gap between writes when the leader fails (lower is better)"
    caption = "Clients use only the healthy members. A fault with several trials shows their median."
    return Chart(title, caption, system_names(results), rows)


def tag(name: str, text: str | None = None, **attributes: object) -> str:
    """An SVG element. Use `class_` for its class."""
    opening = name
    for key, value in attributes.items():
        rounded = round(value, 1) if isinstance(value, float) else value
        opening += f' {key.rstrip("_")}="{rounded}"'
    return f"<{opening}/>" if text is None else f"<{opening}>{escape(text)}</{name}>"


def draw_legend(systems: list[str], top: int) -> Iterator[str]:
    for number, system in enumerate(systems):
        left = BARS_LEFT + 150 * number
        yield tag("rect", x=left, y=top, width=12, height=12, class_=f"bar{number}")
        yield tag("text", system, x=left + 18, y=top + 10, class_="row")


def draw_row(title: str, bars: list[Bar], top: int, scale: float) -> Iterator[str]:
    lines = textwrap.wrap(title, TITLE_CHARACTERS)
    first = top + (len(bars) * (BAR_HEIGHT + BAR_GAP) - len(lines) * LINE_HEIGHT) / 2 + 10
    for number, line in enumerate(lines):
        yield tag("text", line, x=BARS_LEFT - 10, y=first + number * LINE_HEIGHT, class_="row e")
    for number, bar in enumerate(bars):
        y, width = top + number * (BAR_HEIGHT + BAR_GAP), 0.0
        if bar.length is not None:
            width = max(bar.length * scale, 1.0)
            yield tag("rect", x=BARS_LEFT, y=y, width=width, height=BAR_HEIGHT, class_=f"bar{number}")
        # A missing bar must not look like a very short one.
        style = "absent" if bar.length is None else f"label{number}"
        yield tag("text", bar.label, x=BARS_LEFT + width + 6, y=y + 11, class_=style)


def draw(chart: Chart) -> str:
    parts = [tag("text", chart.title, x=MARGIN, y=28, class_="head")]
    top = 47
    for line in textwrap.wrap(chart.caption, CAPTION_CHARACTERS):
        parts.append(tag("text", line, x=MARGIN, y=top, class_="quiet"))
        top += LINE_HEIGHT
    parts += draw_legend(chart.systems, top)
    top = axis_top = top + 26
    longest = max((bar.length for bars in chart.rows.values() for bar in bars if bar.length), default=1)
    for title, bars in chart.rows.items():
        parts += draw_row(title, bars, top, LONGEST_BAR / longest)
        top += len(bars) * (BAR_HEIGHT + BAR_GAP) + ROW_GAP
    parts.append(tag("line", x1=BARS_LEFT, x2=BARS_LEFT, y1=axis_top - 4, y2=top - 10, class_="axis"))
    height = top + 4
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        "aria-labelledby=\"t d\" font-family=\"system-ui, 'Segoe UI', Roboto, 'DejaVu Sans', sans-serif\">",
        tag("title", chart.title, id="t"),
        tag("desc", chart.caption, id="d"),
        f"<style>{STYLE}</style>",
        tag("rect", width=WIDTH, height=height, rx=10, fill="#fff"),
    ]
    return "\n  ".join(head + parts) + "\n</svg>\n"
