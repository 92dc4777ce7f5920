"""Takes the fields that a class has dropped out of a row's JSON.

The shape leads the way through the JSON.  So a key of a dict, or a field of another record, stays even if it has the
name of a dropped field.
"""

from __future__ import annotations

from typing import Any

from msgspec import DecodeError

from quorate.replicated.encoding.json_trees import parse
from quorate.replicated.encoding.shapes import RecordShape, Shape, Type
from quorate.replicated.encoding.values import to_json


def check_dropped(shape: Shape, label: str) -> None:
    """Raise TypeError if a dropped path leads nowhere, or to a field that exists.  label: the class."""
    for path in shape.dropped:
        outer, _, name = path.rpartition(".")
        records = [shape.records[one] for one in shape.holders(path)]
        if path in shape.fields or (records and all(one.place_of(name) in one.fields for one in records)):
            raise TypeError(
                f"{label} drops {path!r}, but still has that field. Remove the field, or take it out of dropped"
            )
        if outer and not records and not any(path.startswith(other + ".") for other in shape.dropped):
            raise TypeError(f"{label} drops {path!r}, but has no record at {outer!r}. Check the spelling")
        if records and not name.isdigit() and all(one.positions is not None for one in records):
            position = f"{outer}.{len(records[0].fields)}"
            raise TypeError(
                f"{label} drops {path!r}, but that record is stored as an array, without field names. Name the field "
                f"by its position, as in {position!r}"
            )


class Dropper:
    """Removes the dropped fields from the rows of one field of a class."""

    def __init__(self, shape: Shape, field: str) -> None:
        self._records, self._row, self._dropped = shape.records, shape.fields[field].of[-1], shape.dropped_in(field)

    def __call__(self, raw: bytes) -> bytes:
        """A row without them."""
        try:
            tree = parse(raw)
        except (DecodeError, ValueError):
            return raw  # A failed item need not be JSON.
        return to_json(tree) if self._remove(tree, [self._row]) else raw

    def _remove(self, tree: Any, types: list[Type]) -> bool:
        """Change a tree that has one of these types; returns whether it had a dropped field."""
        if not isinstance(tree, dict | list):
            return False
        is_array = isinstance(tree, list)
        items = {str(at): item for at, item in enumerate(tree)} if is_array else dict(tree)
        options = [option for one in types for option in one.options()]
        records = self._records_for(items, options, is_array=is_array)
        others = [one for one in options if one.kind in (("list", "set", "tuple") if is_array else ("dict",))]
        has_changed = False
        for name, item in reversed(items.items()):
            inner = [record.fields[name] for record in records.values() if name in record.fields]
            for one in others:
                inner += one.of[int(name) : int(name) + 1] if one.kind == "tuple" else one.of[-1:]
            if inner:
                has_changed |= self._remove(item, inner)
            elif any((record, name) in self._dropped for record in records):
                has_changed = True
                if isinstance(tree, dict):
                    del tree[name]
                elif int(name) == len(tree) - 1:
                    tree.pop()
                else:
                    tree[int(name)] = None  # The fields after it must keep their positions.
        return has_changed

    def _records_for(self, items: dict[str, Any], options: list[Type], *, is_array: bool) -> dict[str, RecordShape]:
        """The records of a union that these stored fields may belong to."""
        records = {one.name: self._records[one.name] for one in options if one.kind == "record"}
        records = {name: one for name, one in records.items() if (one.positions is not None) == is_array}
        if len(records) < 2:
            return records
        fitting = {
            name: record
            for name, record in records.items()
            if all(field in items for field in record.required)
            and all(to_json(items[field]).decode() == tag for field, tag in record.tags().items() if field in items)
        }
        return fitting or records
