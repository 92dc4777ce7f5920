"""Finds out which values of an old sample a new class refuses, so that the rest of the row can still be compared.

Say that a new validator refuses the age in {"age": -1, "name": "Bob"}. Its error need not name the field. So we begin
with a row that the class takes, such as {"age": 7, "name": "Ann"}, and put the old values into it one at a time. The
result is {"age": 7, "name": "Bob"}, with a reason for the *place* ("age",). The name is then still compared, which
matters for the real rows with a valid age.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, NamedTuple

from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.schema.samples.row_search import refusal
from quorate.replicated.schema.samples.trees import ABSENT, TreePlace, diff, leaves, put


class RepairedRow(NamedTuple):
    """An old row in which the refused values are replaced."""

    row: Any
    refused: dict[TreePlace, str]
    """The class's message for each place that it refuses. If the class has no valid row to begin with, this has the
    place (), which stands for the whole row."""


class RowRepairer:
    """Repairs the old rows of one field. valid_rows: the samples that the new class has written, and can read."""

    def __init__(self, codec: ValueCodec, valid_rows: list[Any]) -> None:
        self._codec, self._valid_rows = codec, valid_rows

    @cached_property
    def _features_of_valid_rows(self) -> list[set[object]]:
        return [*map(_features, self._valid_rows)]

    def repair(self, row: Any) -> RepairedRow:
        """Return the most similar row that the class can read."""
        own = _features(row)
        # The most similar sample lacks the fewest features of the row, and among those it is the smallest.
        distances = [(len(own - other), len(other)) for other in self._features_of_valid_rows]
        repaired = self._valid_rows[distances.index(min(distances))] if distances else ABSENT
        left = diff(repaired, row, splits_arrays=True)  # These are the old values that are not in place yet.
        refused: dict[TreePlace, str] = {}
        # A value may be refused only until another one is in place, as when an end must be after its start. So we try
        # the refused values again until a pass gets none of them in.
        while True:
            for place, value in left.items():
                changed = put(repaired, place, value)
                if why := refusal(self._codec, changed):
                    refused[place] = why.reasons[0]
                else:
                    repaired = changed
            if len(refused) == len(left):
                return RepairedRow(repaired, refused)
            left, refused = {place: left[place] for place in refused}, {}


def _features(row: Any) -> set[object]:
    """The places of a row, alone and with their values.  Similar rows share many."""
    return {trait for place, leaf in leaves(row) for trait in (place, (place, repr(leaf)))}
