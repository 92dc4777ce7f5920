"""The tables of docs/operations/security.md, which tests try line by line."""

from __future__ import annotations

import re
from collections.abc import Iterator

from tests.unit.project.sources import ROOT


def rows(heading: str) -> Iterator[tuple[str, str, str]]:
    """Each command or request in the table below a heading, with each caller and what stands there."""
    _, _, section = (ROOT / "docs/operations/security.md").read_text().partition(f"# {heading}\n")
    table = [line for line in section.partition("\n#")[0].splitlines() if line.startswith("|")]
    head, _, *lines = (line.split(" | ") for line in table)
    callers = [cell.strip("`| ") for cell in head[1:]]
    for what, *cells in lines:
        for one in re.findall(r"`([^`]+)`", what):
            for caller, cell in zip(callers, cells, strict=True):
                yield one, caller, cell.strip(" |")
