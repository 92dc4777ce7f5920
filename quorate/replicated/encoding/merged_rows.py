"""Adds the unknown fields to a row's new JSON, and checks that the row still reads back as its value.

field_owners.py has decided which record gets which fields, and gives an `Addition` for each. `merged_row` then turns
`{"name":"Anna"}` and the unknown `{"phone":"1"}` into `{"name":"Anna","phone":"1"}`.

Usually that is all. But a field that this release does not write may still change what it reads, for example through a
validator. `_without_interfering_fields` then leaves out the fields that do so, or refuses the command if that would
lose data.

A *tree* is parsed JSON. *Gaps* are the fields that a record's JSON lacks because their default is only in its class.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from quorate.replicated.encoding.decoded_parts import DecodedPart, array_length, records_in
from quorate.replicated.encoding.field_owners import Addition, RowWrite, refusal
from quorate.replicated.encoding.json_trees import fields_set, parse, parts_of, read_as
from quorate.replicated.encoding.owner_errors import why_opaque
from quorate.replicated.encoding.values import to_json

type _Field = tuple[int, Any]
"""An unknown field of one record: the id of the record's `Addition`, and the field's name."""
type _FieldFilter = Callable[[_Field], bool]
"""Says whether to add an unknown field."""


def merged_row(write: RowWrite, tree: Any, additions: list[Addition]) -> bytes:
    """The row with its unknown fields.  Raises TypeError unless these bytes read back as the value."""
    # `whole` is the row's JSON with its gaps filled, but still without unknown fields.
    whole = write.codec.fill(write.value, write.raw, write.gaps) if write.gaps else write.raw
    if not additions:
        return whole
    if write.gaps:
        _add_defaults(tree, parse(whole))
    plain = [addition.tree.copy() for addition in additions]  # Each `encode` starts again from these copies.

    # Each addition's tree is an object or an array inside `tree`, so `_set_fields` changes `tree` too.
    def encode(keeps: _FieldFilter) -> bytes:
        for addition, original in zip(additions, plain, strict=True):
            _set_fields(addition, original, keeps)
        return to_json(tree)

    raw = encode(lambda _: True)
    if write.codec.reads_back(write.value, raw):
        return raw
    return _without_interfering_fields(write, additions, encode)


def _without_interfering_fields(
    write: RowWrite, additions: list[Addition], encode: Callable[[_FieldFilter], bytes]
) -> bytes:
    """The row without those unknown fields that change what this release reads.

    Usually such a field is not unknown after all, as when a validator turns an old `name` into `first_name` and
    `last_name`, and would undo the method's change of those. To find it, we begin without any unknown field, and add
    them one at a time. Each trial encodes the whole row, so we try a field in many records together.
    """
    kept: set[_Field] = set()
    if not write.codec.reads_back(write.value, encode(kept.__contains__)):
        raise refusal(write, why_opaque(write.value))
    unchanged = {id(addition) for addition in additions if addition.tree == addition.part.known}

    def with_field(name: Any, records: list[Addition]) -> bytes:
        return encode((kept | {(id(record), name) for record in records}).__contains__)

    def keep_if_readable(name: Any, records: list[Addition]) -> bool:
        is_readable = write.codec.reads_back(write.value, with_field(name, records))
        if is_readable:
            kept.update((id(record), name) for record in records)
        return is_readable

    holders: defaultdict[tuple[type, Any], list[Addition]] = defaultdict(list)
    for addition in additions:
        for name in addition.part.fields:
            holders[type(addition.value), name].append(addition)
    for (kind, name), records in holders.items():
        if keep_if_readable(name, records):
            continue
        ignoring = [record for record in records if _was_ignored(record.part, name)]
        # A field that makes the row unreadable may go only if a validator has converted it, because this release then
        # stores the same data in its own fields. The records that ignored it must still be readable with it.
        if not _has_same_classes(write, with_field(name, records)):
            was_converted = any(_was_used(record.part, name) for record in records)
            if not (was_converted and _has_same_classes(write, with_field(name, ignoring))):
                why = f"this release cannot read a {kind.__name__} that has {name!r:.80}"
                raise refusal(write, f"{why}; run this command with a release that knows that field")
        # A record that ignored the field keeps it, because there it may be the only copy of its value. Only those lose
        # it that the command has changed so that the field would take effect. If the effect shows in some other record,
        # we cannot tell which one has caused it, and only the unchanged records keep the field.
        with suppress(Exception):  # A validator of the whole list may raise anything if only some items have the field.
            misread = _misread(write, with_field(name, ignoring), kind)
            harmless = [
                record for record in ignoring if id(record) in unchanged or to_json(record.value) not in misread
            ]
            if not keep_if_readable(name, harmless):
                keep_if_readable(name, [record for record in ignoring if id(record) in unchanged])
    return encode(kept.__contains__)


def _add_defaults(tree: Any, whole: Any) -> None:
    """Add to a tree the defaults that only `whole` has. This works in place, because the additions refer into it."""
    if isinstance(tree, dict) and isinstance(whole, dict):
        for name, item in whole.items():
            _add_defaults(tree.setdefault(name, item), item)
    elif isinstance(tree, list) and isinstance(whole, list):
        for own, item in zip(tree, whole, strict=False):
            _add_defaults(own, item)


def _set_fields(addition: Addition, original: Any, keeps: _FieldFilter) -> None:
    """Reset a record's tree in place, and add the unknown fields that `keeps` accepts."""
    part, value, tree = addition.part, addition.value, addition.tree
    fields = {name: item for name, item in part.fields.items() if keeps((id(addition), name))}
    # In an opaque part we cannot tell which record each unknown field belongs to, so it is written as it was stored.
    content = part.stored if part.is_opaque else original
    if isinstance(tree, dict):
        tree.clear()
        tree.update(content)
        tree.update({name: item for name, item in fields.items() if name not in content})
        return
    # The record is stored as an array, so the name of a field is its position.
    tree[:] = content
    if fields:
        # With `omit_defaults`, an array may end before its last known field. The unknown fields must keep their
        # positions, so the omitted values are written after all.
        values = msgspec.structs.astuple(value)
        missing = array_length(value) - len(tree)
        tree.extend(values[len(values) - missing :])
        # For the same reason, a rejected field becomes null if a later one is kept.
        positions = [*part.fields]
        last_kept = positions.index(max(fields))
        tree.extend(map(fields.get, positions[: last_kept + 1]))


def _decoded(write: RowWrite, raw: bytes) -> list[Any]:
    """A list of the value that a trial of the row decodes to, which is empty if this release cannot read the trial."""
    try:
        return [write.codec.decode(write.codec.with_stored_names(raw), write.key)]
    except TypeError:
        return []


def _has_same_classes(write: RowWrite, raw: bytes) -> bool:
    """Whether `raw` can be read, and gives records of the same classes as the row's value has.

    An added field can make a union choose another member.
    """
    back = _decoded(write, raw)
    return bool(back) and Counter(map(type, records_in(back))) == Counter(map(type, records_in([write.value])))


def _misread(write: RowWrite, raw: bytes, kind: type) -> Counter[bytes]:
    """The JSON of those records of a class that the row's value has, but that `raw` does not give back."""
    wanted, got = (
        Counter(to_json(part) for part in parts_of(rows) if type(part) is kind)
        for rows in ([write.value], _decoded(write, raw))
    )
    return wanted - got


def _was_used(part: DecodedPart, name: Any) -> bool:
    """Whether a record's own class would have read it differently without a stored field."""
    if not isinstance(part.stored, dict) or isinstance(part.value, dict):
        return False
    kind = type(part.value)
    return read_as(kind, _stored_without(part, name)) != read_as(kind, part.stored)


def _was_ignored(part: DecodedPart, name: Any) -> bool:
    """Whether no validator, not even that of an outer record, has converted a stored field into the record's own."""
    if isinstance(part.stored, list):
        return bool(part.stored[: len(part.known)] == part.known)
    if part.known.items() <= part.stored.items():
        return True
    if isinstance(part.value, dict):
        return False
    # A conversion may give the default, as when `{"is_admin":false}` becomes `{"role":"member"}`. Equal values prove
    # nothing, because they may be a coincidence, but a Pydantic model knows which of its fields were given a value.
    kind, rest = type(part.value), _stored_without(part, name)
    if fields_set(kind, part.stored) != fields_set(kind, rest):
        return False
    # Otherwise the record's class must give the same record without the field. A random default differs in every read,
    # so we compare only the fields that two reads agree on.
    reads = (read_as(kind, tree) for tree in (part.known, rest, part.stored, part.stored))
    known, without, first, second = (parse(read or b"null") for read in reads)
    if not all(isinstance(tree, dict) for tree in (known, without, first, second)):
        return False
    return all(without.get(place) == item for place, item in known.items() if first.get(place) == second.get(place))


def _stored_without(part: DecodedPart, name: Any) -> dict[Any, Any]:
    return {other: item for other, item in part.stored.items() if other != name}
