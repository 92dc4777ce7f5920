"""Adds the unknown fields to a row's new JSON, and checks that the row still reads back as its value.

field_owners.py has decided which record gets which fields, and gives an `Addition` for each. `merged_row` then turns
`{"name":"Anna"}` and the unknown `{"phone":"1"}` into `{"name":"Anna","phone":"1"}`.

But a field that this release does not write may still change what it reads, for example through a validator. The
command is then refused, because only the class's `dropped=` may remove a stored field.
"""

from typing import Any

import msgspec

from quorate.replicated.encoding.json_trees import parse
from quorate.replicated.encoding.unknown.decoded_parts import array_length
from quorate.replicated.encoding.unknown.field_owners import Addition, RowWrite, refusal
from quorate.replicated.encoding.unknown.owner_errors import ADVICE_FOR_CONVERSIONS, why_opaque
from quorate.replicated.encoding.values import to_json


def merged_row(write: RowWrite, tree: Any, additions: list[Addition]) -> bytes:
    """The row with its unknown fields.  Raises TypeError unless these bytes read back as the value."""
    # `whole` is the row's JSON with its gaps filled, but still without unknown fields.
    whole = write.codec.fill(write.value, write.raw, write.gaps) if write.gaps else write.raw
    if not additions:
        return whole
    if write.gaps:
        _add_defaults(tree, parse(whole))
    for addition in additions:  # Each addition's tree is inside `tree`, so this changes `tree` too.
        _add_fields(addition)
    raw = to_json(tree)
    if write.codec.reads_back(write.value, raw):
        return raw
    names = ", ".join(sorted({f"{name!r:.80}" for addition in additions for name in addition.part.fields}))
    if not names:
        raise refusal(write, why_opaque(write.value))
    why = f"this release would not read back what it has written beside the stored {names}"
    raise refusal(write, f"{why}; {ADVICE_FOR_CONVERSIONS}. If a newer release has the field, run this command there")


def _add_defaults(tree: Any, whole: Any) -> None:
    """Add to a tree the defaults that only `whole` has. This works in place, because the additions refer into it."""
    if isinstance(tree, dict) and isinstance(whole, dict):
        for name, item in whole.items():
            _add_defaults(tree.setdefault(name, item), item)
    elif isinstance(tree, list) and isinstance(whole, list):
        for own, item in zip(tree, whole, strict=False):
            _add_defaults(own, item)


def _add_fields(addition: Addition) -> None:
    """Add a record's unknown fields to its tree, in place."""
    part, value, tree = addition.part, addition.value, addition.tree
    # In an opaque part we cannot tell which record each unknown field belongs to, so it is written as it was stored.
    content = part.stored if part.is_opaque else tree.copy()
    if isinstance(tree, dict):
        tree.clear()
        tree.update(content)
        tree.update({name: item for name, item in part.fields.items() if name not in content})
        return
    # The record is stored as an array, so the name of a field is its position.
    tree[:] = content
    if part.fields:
        # With `omit_defaults`, an array may end before its last known field. The unknown fields must keep their
        # positions, so the omitted values are written after all.
        values = msgspec.structs.astuple(value)
        missing = array_length(value) - len(tree)
        tree.extend((*values[len(values) - missing :], *part.fields.values()))
