"""Finds the indexes that miss a row, because it is read with another value than it is stored with.

Say that a row was stored with "Ann@example.org", and a later release adds a validator that lowers the case. The servers
have indexed the stored text, so `find("ann@example.org")` misses the row, although that is the value which the program
sees. A call that reads such a row logs a warning, and the check of a changed class refuses the release.

We compare the index's entries of the stored JSON (`raw`) with those of the JSON that the class would write for what it
has read (`known`).
"""

from collections.abc import Callable
from functools import lru_cache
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
        self._indexed_fields = _decoder_of_indexed_fields(layouts)
        self._harmless_end = b"}"
        """What `known` had in place of the closing brace of `raw`, in the last row that only gained harmless fields.

        If the class has gained `age: int = 0`, then `{"name":"Ann"}` is read as `{"name":"Ann","age":0}`, and this is
        `,"age":0}`. Most old rows gain the same end, so one comparison of bytes shows that their entries are right.
        """

    def report(self, raw: bytes, value: Any, known: bytes | None = None) -> bool:
        """Warn of each index that misses a stored row; returns whether any does. known: the JSON of its value."""
        known = known or to_json(value)
        if self._renamer:
            known = self._renamer.to_stored(known)
        # There are three comparisons, each slower than the one before: of the bytes, the fields and the entries.
        if known == raw[:-1] + self._harmless_end:
            return False
        try:
            if known == raw or self._indexed_fields(raw) == self._indexed_fields(known):
                # If `known` is `raw` with further fields at its end, remember those for the next row.
                if raw.endswith(b"}") and known.startswith(raw[:-1] + b","):
                    self._harmless_end = known[len(raw) - 1 :]
                return False
        except msgspec.DecodeError:  # `raw` has another form, such as a text, from which a validator makes the record.
            pass
        old, new = tree_of(raw), tree_of(known)
        missing = [
            layout
            for layout in self._layouts
            if layout.definition.entries_of_tree(old) != layout.definition.entries_of_tree(new)
        ]
        for layout in missing:
            layout.warn_of_missed_rows()
        return bool(missing)


def _decoder_of_indexed_fields(layouts: list[IndexLayout]) -> Callable[[bytes], Any]:
    """A function that picks the raw JSON of the indexed fields out of a row, with the default for a missing one."""
    # A part's `name` is the field's stored name, or its position if the record is stored as an array.
    defaults = {part.name: part.default for layout in layouts for part in layout.definition.parts}
    positions = [step for step in defaults if isinstance(step, int)]
    # A record that is stored as an array has to be read up to its last indexed position.
    steps = range(max(positions) + 1) if positions else defaults
    # We define a Struct with only these fields, so that msgspec skips all others. A stored name need not be an
    # identifier, and so the fields are called f0, f1 and so on.
    by_field = {f"f{number}": step for number, step in enumerate(steps)}
    fields = [(name, msgspec.Raw, msgspec.Raw(defaults.get(step) or b"")) for name, step in by_field.items()]
    indexed = msgspec.defstruct(
        "Indexed", fields, rename=lambda name: str(by_field[name]), array_like=bool(positions), gc=False
    )
    return msgspec.json.Decoder(indexed).decode


@lru_cache(maxsize=1_024)
def missed_rows(codec: ValueCodec) -> MissedRows | None:
    """The comparison for a table; None if its indexed fields are always read as they are stored."""
    layouts = [layout for layout in codec.indexes if layout.may_miss]
    return MissedRows(layouts, codec.renamer) if layouts else None
