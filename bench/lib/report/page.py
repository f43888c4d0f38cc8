"""Rewrites the generated parts of a Markdown page. Each lies between `<!-- begin NAME -->` and `<!-- end NAME -->`."""

from __future__ import annotations

from lib.common.command import Failed


def replace_section(page: str, name: str, body: str) -> str:
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    before, _, rest = page.partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise Failed(f"the page has no {begin} that is followed by {end}")
    return f"{before}{begin}\n\n{body}\n\n{end}{after}"
