"""Tells whether a record that a method has made is a copy of one that it has read.

A copy has to get the unknown fields of its original (field_owners.py), but nothing reports that a record was copied.
So we go by identity: `dataclasses.replace`, `attrs.evolve` and `model_copy` put the very same objects into the new
record's fields. After `new = replace(old, age=3)`, `new.name is old.name`. How much that proves depends on the object:

    the shared object                        what follows
    "Ann", 1000 or a list                    `is_made_from`: only the old record can have supplied it.
    7 or "A", which Python keeps only once   `may_be_copy`, if at most one field differs.
    None, True, "" or a default              Nothing, because unrelated records share those too.
"""

from enum import Enum
from typing import Any

from quorate.replicated.encoding.json_trees import (
    constants,
    members,
)
from quorate.replicated.encoding.unknown.decoded_parts import DecodedPart


def is_made_from(record: Any, part: DecodedPart) -> bool:
    """Whether a new record holds an object that it can only have from the old one."""
    return any(suggests_copy(item, record) and not _is_interned(item) for item in _shared(record, part))


def may_be_copy(record: Any, part: DecodedPart) -> bool:
    """Whether a new record may be a copy of an old one. This is weaker than `is_made_from`.

    Two records may share a small number or a letter by chance, so that counts only if at most one field differs.
    """
    shared = _shared(record, part)
    return is_made_from(record, part) or (
        any(suggests_copy(item, record) for item in shared) and len(shared) >= len(part.held) - 1
    )


def suggests_copy(item: Any, record: Any) -> bool:
    """Whether two records that share this object may be copies.

    That does not follow for None, a bool, an enum's member, an empty value, or a default or a `Literal` of the record's
    class, because unrelated records share those too.
    """
    kind: Any = type(record)
    if item is None or isinstance(item, bool | Enum) or any(item is constant for constant in constants(kind)):
        return False
    return bool(item) if isinstance(item, int | str | bytes | tuple | frozenset) else True


def _shared(record: Any, part: DecodedPart) -> list[Any]:
    """The objects that a new record shares with an old one, as after `replace`, `evolve` or `model_copy`."""
    return [item for name, item in members(record).items() if name in part.held and item is part.held[name]]


def _is_interned(item: Any) -> bool:
    """Whether Python keeps only one object with this value, as for small numbers and single letters."""
    if isinstance(item, int):
        return -5 <= item <= 256
    return isinstance(item, str | bytes) and len(item) == 1
