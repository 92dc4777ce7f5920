"""A result that is kept as the table that the page shows."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from bench.harness.machine import Machine


class Figures(msgspec.Struct, frozen=True):
    """about: the sizes that were measured, as a sentence."""

    machine: Machine
    about: str
    heads: Sequence[str]
    rows: Sequence[Sequence[str]]

    def __str__(self) -> str:
        return f"{self.about}\n\n{markdown(self.heads, self.rows)}".lstrip()


def markdown(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A table, without the columns that are empty in every row."""
    columns = [column for column in zip(heads, *rows, strict=True) if any(column[1:]) or not rows]
    head, *lines = (f"| {' | '.join(cells)} |" for cells in zip(*columns, strict=True))
    return "\n".join([head, "|---" * len(columns) + "|", *lines])
