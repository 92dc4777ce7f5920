"""Tries an index on sample rows, and says how it fails on them.

An index files a row under *entries*, which are texts that spell the indexed values. The servers make them from the
stored JSON (`definition.entries`), but a lookup goes by the values that the class reads (`entries_as_read`). An index
can have two *faults*:

- It *misses* a row if the two differ, or if the read values cannot be indexed (None). For example, the row
  {"name": "Ann"} reads with the default plan "free", but the servers see no plan in it.
- A unique index has *duplicates* if two rows get the same entries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.values import ValueCodec, to_json
from quorate.replicated.schema.findings import Harm, SchemaFinding
from quorate.replicated.schema.samples.history import Sample
from quorate.replicated.schema.samples.meanings import VARIES, shown
from quorate.replicated.schema.samples.trees import ABSENT, TreePlace, get

_REINDEX: Final = "save all rows again with change_rows before you rely on the index"
_MAKE_DISTINCT: Final = "first give the rows distinct values, or None, with change_rows"


def index_faults(
    index: IndexLayout, codec: ValueCodec, samples: list[Sample], path_of: Callable[[TreePlace], str]
) -> dict[str, SchemaFinding]:
    """Return how an index fails on these samples. Each finding is under the name by which the file accepts it.

    path_of: gives the path by which a finding names a place in a row, such as "users.email".
    """
    places = indexed_places(index)
    name = f"the index on {', '.join(step for (step,) in places)}"
    faults, first_with_entries = dict[str, SchemaFinding](), dict[object, Any]()
    for row, meaning in samples:
        raw = to_json(row)
        stored = [get(row, place) for place in places]
        read_values = [get(meaning, place) for place in places]
        # A finding names the attribute that the row lacks, or else the first one.
        blamed = stored.index(ABSENT) if ABSENT in stored else 0
        path = path_of(places[blamed])
        entries = index.entries_as_read(codec, raw)
        if entries is None or entries != index.definition.entries(raw):
            change = f"{name} misses a row with {shown(*stored)}"
            faults.setdefault(f"{name} misses rows", SchemaFinding(path, Harm.INDEX, change, _REINDEX))
        if not entries or not _can_collide(index, codec, raw, entries, read_values):
            continue
        # Many samples share a value, since each edit changes only one place, and that says nothing about real rows.
        # So we report only different values with the same entries, such as "Ann" and "ann" if case is ignored, and
        # a default, which all rows without the field share. For an index on a list, we compare only lists of one
        # length, because [a, b] and [a, b, a] have the same entries too, which is no fault of the index.
        other = first_with_entries.setdefault((*entries, index.definition.list_length(row)), read_values)
        if other != read_values:
            change = f"{name} is unique, and {shown(*other)} collides with {shown(*read_values)}"
        elif all(value == ABSENT for value in stored):
            change = f"{name} is unique, and all rows that lack the field collide"
        else:
            continue
        faults.setdefault(f"{name} has duplicates", SchemaFinding(path, Harm.INDEX, change, _MAKE_DISTINCT))
    return faults


def _can_collide(index: IndexLayout, codec: ValueCodec, raw: bytes, entries: object, read_values: list[Any]) -> bool:
    """Whether we should look for duplicates of the row `raw`, given the entries and values of one reading of it."""
    if not index.is_unique:
        return False
    if entries != index.entries_as_read(codec, raw):
        return False  # A second reading gives another value, so the row collides with no other.
    if VARIES in read_values:
        return False  # We cannot tell which values real rows have.
    # Any number of rows may have None, for which `counts_as_unique` is False.
    return index.counts_as_unique(index.values_of(codec.decode(raw, "")))


def indexed_places(index: IndexLayout) -> list[TreePlace]:
    """The places of the indexed fields. Each has one step, because only a row's outermost record can be indexed."""
    return [(str(part.name),) for part in index.definition.parts]
