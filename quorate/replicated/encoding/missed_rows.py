"""Finds the indexes that miss a row, because it is read with another value than it is stored with."""

from __future__ import annotations

from functools import lru_cache
from operator import ne
from typing import Any

import msgspec

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.renamed_fields import Renamer
from quorate.replicated.encoding.values import ValueCodec, to_json
from storage.kv.messages.index_entries import tree_of


class MissedRows:
    """Compares the rows of one table with their entries. Most old rows differ only in fields without an index."""

    def __init__(self, layouts: list[IndexLayout], renamer: Renamer | None) -> None:
        self._layouts, self._renamer = layouts, renamer
        defaults = {part.name: part.default for layout in layouts for part in layout.definition.parts}
        last = max((place for place in defaults if isinstance(place, int)), default=None)
        places = {f"f{at}": place for at, place in enumerate(defaults if last is None else range(last + 1))}
        fields = [(name, msgspec.Raw, msgspec.Raw(defaults.get(place) or b"")) for name, place in places.items()]
        indexed = msgspec.defstruct(
            "Indexed", fields, rename=lambda one: str(places[one]), array_like=last is not None, gc=False
        )
        self._indexed_fields = msgspec.json.Decoder(indexed).decode
        self._harmless_end = b"}"
        """The fields that reading has added to an old row, without changing an entry. Most rows get the same."""

    def report(self, raw: bytes, value: Any, known: bytes | None = None) -> bool:
        """Warn of each index that misses a stored row; returns whether any does. known: the JSON of its value."""
        known = known or to_json(value)
        if self._renamer:
            known = self._renamer.to_stored(known)
        if known == raw[:-1] + self._harmless_end:
            return False
        try:
            if known == raw or self._indexed_fields(raw) == self._indexed_fields(known):
                if raw.endswith(b"}") and known.startswith(raw[:-1] + b","):
                    self._harmless_end = known[len(raw) - 1 :]
                return False
        except msgspec.DecodeError:  # A validator has made a record of other JSON.
            pass
        old, new = tree_of(raw), tree_of(known)
        missing = [one for one in self._layouts if ne(*map(one.definition.entries_of_tree, (old, new)))]
        for layout in missing:
            layout.warn_of_missed_rows()
        return bool(missing)


@lru_cache(maxsize=1_024)
def missed_rows(codec: ValueCodec) -> MissedRows | None:
    """The comparison for a table; None if its indexed fields are always read as they are stored."""
    layouts = [one for one in codec.indexes if one.may_miss]
    return MissedRows(layouts, codec.renamer) if layouts else None
