"""Takes the fields that a class has dropped out of a row's JSON.

A field that a record no longer declares normally stays in the store (unknown/unknown_fields.py). With
`dropped=["users.phone"]`, the row `{"name":"Ann","phone":"1"}` is instead written back as `{"name":"Ann"}`.

The class's shape (shapes.py) leads the way through the JSON. So a key of a dict, or a field of another record, stays
even if it is called "phone" too.

In the shape, `Type.options()` gives the members of a union. A record with `positions` is stored as an array, so its
fields are called "0", "1" and so on, and `key_of` turns a field's name into that position.

`check_dropped` refuses a mistaken path when the class is declared, and a `Dropper` then works on each row.
"""

from typing import Any

from msgspec import DecodeError

from quorate.replicated.encoding.json_trees import parse
from quorate.replicated.encoding.shapes import RecordShape, Shape, Type
from quorate.replicated.encoding.values import to_json


def check_dropped(shape: Shape, label: str) -> None:
    """Raise TypeError if a dropped path leads nowhere, or to a field that exists.  label: the class."""
    for path in shape.dropped:
        outer, _, name = path.rpartition(".")
        # For "users.address.zip", these are the records at "users.address". A union has several, and a path without a
        # dot has none, because it names a field of the class itself.
        records = [shape.records[holder] for holder in shape.holders(path)]
        # In a union, some records may keep a field that the others have dropped.
        is_in_all_records = bool(records) and all(record.key_of(name) in record.fields for record in records)
        if path in shape.fields or is_in_all_records:
            raise TypeError(
                f"{label} drops {path!r}, but still has that field. Remove the field, or take it out of dropped"
            )
        # If "users.address" is dropped too, the shape has no record there any more, and that is no mistake.
        is_inside_dropped_field = any(path.startswith(other + ".") for other in shape.dropped)
        if outer and not records and not is_inside_dropped_field:
            raise TypeError(f"{label} drops {path!r}, but has no record at {outer!r}. Check the spelling")
        if records and not name.isdigit() and all(record.positions is not None for record in records):
            position = f"{outer}.{len(records[0].fields)}"  # This is right if the dropped field was the last one.
            raise TypeError(
                f"{label} drops {path!r}, but that record is stored as an array, without field names. Name the field "
                f"by its position, as in {position!r}"
            )


class Dropper:
    """Removes the dropped fields from the rows of one field of a class."""

    def __init__(self, shape: Shape, field: str) -> None:
        self._records = shape.records
        self._row_type = shape.fields[field].of[-1]
        self._dropped = shape.dropped_in(field)
        """Pairs of a record's name in the shape and the name of a field that it has dropped."""

    def __call__(self, raw: bytes) -> bytes:
        """Return a row without its dropped fields. A row that has none keeps its exact bytes."""
        try:
            tree = parse(raw)
        except DecodeError, ValueError:
            return raw  # A queue's item may have failed because it is no JSON at all.
        return to_json(tree) if self._remove(tree, [self._row_type]) else raw

    def _remove(self, tree: Any, types: list[Type]) -> bool:
        """Remove the dropped fields from parsed JSON, in place and at any depth, and return whether it had any.

        types: The types that the JSON may have. There are several if it is inside a union.
        """
        if not isinstance(tree, dict | list):
            return False
        is_array = isinstance(tree, list)
        items = {str(index): item for index, item in enumerate(tree)} if is_array else dict(tree)
        options = [option for kind in types for option in kind.options()]
        records = self._records_for(items, options, is_array=is_array)
        collection_kinds = ("list", "set", "tuple") if is_array else ("dict",)
        collections = [option for option in options if option.kind in collection_kinds]
        has_changed = False
        # The loop goes backwards, so that an array can lose several items at its end.
        for name, item in reversed(items.items()):
            item_types = [record.fields[name] for record in records.values() if name in record.fields]
            for collection in collections:
                item_types += collection.item_types(name)
            if item_types:  # Some type still declares this item, so it stays.
                has_changed |= self._remove(item, item_types)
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
        """Return the records of a union that these stored fields may belong to.

        An array can only be a record that is stored as one, and likewise for an object. If that leaves several, we keep
        those whose required fields are there and whose tags match. A tag is a field with only one possible value, such
        as `kind: Literal["cat"]`. If none fits, all of them stay possible.
        """
        records = {option.name: self._records[option.name] for option in options if option.kind == "record"}
        records = {name: record for name, record in records.items() if (record.positions is not None) == is_array}
        if len(records) < 2:
            return records
        fitting = {
            name: record
            for name, record in records.items()
            if all(field in items for field in record.required)
            and all(to_json(items[field]).decode() == tag for field, tag in record.tags().items() if field in items)
        }
        return fitting or records
