"""The list of the versions of a class that have written, oldest first. Its JSON is a stored format.

admission.py compares a class with that list, and the commands read it to understand the rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.client import Client
from quorate.errors import Conflict
from quorate.internals import plain_store
from quorate.replicated.early_builds import EarlyBuilds
from quorate.replicated.encoding.leeway import ShapeNote, leeway_of
from quorate.replicated.encoding.misreadings import Rename, Version
from quorate.replicated.encoding.shape_changes import Finding
from quorate.replicated.encoding.shapes import Renames, Shape
from quorate.replicated.encoding.traits import Traits, traits_of
from quorate.replicated.encoding.unenforced import unenforced_in
from quorate.replicated.encoding.values import ValueCodec
from storage.kv.messages.index_entries import Definition

_KEPT_BYTES: Final = 256 << 10
"""A longer list loses its oldest shapes."""

IndexParts: TypeAlias = tuple[tuple[str | int, str], ...]


def parts_of(definition: Definition) -> IndexParts:
    """The name and the kind of each part.  Its default may differ at each start."""
    return tuple((part.name, part.kind) for part in definition.parts)


class _IndexShape(msgspec.Struct):
    parts: IndexParts
    unique: bool


class StoredShape(msgspec.Struct):
    """An entry of the list."""

    by: str
    """The name in Python.  Only it tells the next version of a class from another class with the same `name=`."""
    shape: Shape
    indexes: dict[str, list[_IndexShape]] = {}


class AnnotatedShape(StoredShape):
    """An entry with all that has been added to it."""

    leeway: list[ShapeNote] | None = None
    """That of all classes that have written it.  Those of 0.5.0 have None."""
    traits: Traits | None = None
    """None until a program later than 0.10.0 has used it."""
    is_script: bool = False
    renames: list[Rename] = []
    """The renames that it has made while no row had the old name."""
    turn: int = 0
    """Puts the entries in the order in which they last began to serve, which shows a rollback."""

    @property
    def version(self) -> Version:
        """What encoding/misreadings.py needs of it."""
        return Version(self.by, self.shape, self.traits, self.is_script)

    def stands_for(self, own: AnnotatedShape) -> bool:
        """Whether a class is the one that has left this entry, as far as the entry can tell."""
        is_alike = (self.by, self.shape, self.indexes) == (own.by, own.shape, own.indexes)
        return is_alike and self.traits in (None, own.traits)

    def has_index(self, table: str, parts: IndexParts, *, is_unique: bool = False) -> bool:
        """Whether it declares such an index."""
        return any(one.parts == parts and one.unique >= is_unique for one in self.indexes.get(table, ()))


def is_rolled_back_to(known: AnnotatedShape, entries: list[AnnotatedShape]) -> bool:
    """Whether another version of an entry's class has begun to serve since that entry last did."""
    rivals = [one for one in in_turns(entries) if (one.by, one.is_script) == (known.by, known.is_script)]
    return rivals[-1] is not known


def in_turns(entries: list[AnnotatedShape]) -> list[AnnotatedShape]:
    """The entries, with the one that has last begun to serve at the end."""
    return sorted(entries, key=lambda one: one.turn)


def entries_in(value: bytes | None) -> list[AnnotatedShape]:
    """Raises msgspec.DecodeError for a list in the format of a later release."""
    return msgspec.json.decode(value, type=list[AnnotatedShape]) if value else []


class Declaration:
    """What one class of this process declares. Its mappings have the stored names of its fields as their keys.

    defaults: those of the plain fields, each with its name in Python.
    accepted: the ids of the findings that the class allows.
    """

    def __init__(
        self,
        cls: type,
        shape: Callable[[], Shape],
        forms: Mapping[str, tuple[str, tuple[Any, ...]]],
        renames: Renames,
        codecs: Mapping[str, ValueCodec],
        defaults: Mapping[str, tuple[str, Any]],
        accepted: Iterable[str],
    ) -> None:
        self.cls, self.shape, self.codecs, self.accepted = cls, shape, codecs, frozenset(accepted)
        self.name: str = vars(cls)["_quorate_name"] or ""
        self._forms, self._renames, self._defaults = forms, renames, defaults
        self.early_builds = EarlyBuilds({name: codec.indexes for name, codec in codecs.items()})
        self.factories: dict[str, Callable[[], Any]] = {}
        """As `traits_of` returns them, once `entry` has been used."""
        self.is_bound = False
        """Whether the program has made an object of the class."""

    @cached_property
    def unenforced(self) -> list[Finding]:
        """The unique values that it declares in vain."""
        tables = ((name, types[1]) for name, (kind, types) in self._forms.items() if kind == "Table")
        return [one for name, rows in tables for one in unenforced_in(name, rows, self.codecs[name].indexes)]

    @cached_property
    def entry(self) -> AnnotatedShape:
        """Its entry in the list."""
        traits, self.factories = traits_of(self._forms, self._renames, self._defaults, self.cls)
        traits.unenforced = sorted(one.path for one in self.unenforced)
        own = AnnotatedShape(self.cls.__name__, self.shape(), traits=traits)
        own.is_script = self.cls.__module__ == "__main__"
        for table, codec in self.codecs.items():
            for layout in sorted(codec.indexes, key=lambda one: one.names):
                own.indexes.setdefault(table, []).append(_IndexShape(parts_of(layout.definition), layout.is_unique))
        return own

    def added_to(self, value: bytes | None, renames: list[Rename], *, is_starting: bool = False) -> bytes | None:
        """A list with its entry; None if the list has that. A new validator makes no new entry, but adds leeway."""
        own, leeway = self.entry, leeway_of(self._forms, self._renames)
        stored, entries = msgspec.json.decode(value or b"[]", type=list[msgspec.Raw]), entries_in(value)
        at = next((at for at, one in enumerate(entries) if one.stands_for(own)), None)
        turn = 1 + max((one.turn for one in entries), default=0)
        if at is None:
            while stored and sum(map(len, stored)) > _KEPT_BYTES:
                del stored[0]
            return msgspec.json.encode([*stored, replace(own, leeway=sorted(leeway), renames=renames, turn=turn)])
        known = entries[at]
        is_back = is_starting and is_rolled_back_to(known, entries)
        if known.traits and known.leeway is not None and leeway.issubset(known.leeway) and not is_back:
            return None
        more: dict[str, object] = {"turn": turn} if is_back else {}
        more |= {"leeway": sorted(leeway.union(known.leeway or ())), "traits": own.traits, "is_script": own.is_script}
        return msgspec.json.encode([*stored[:at], msgspec.json.decode(stored[at]) | more, *stored[at + 1 :]])

    async def store(self, client: Client, key: str, renames: list[Rename]) -> None:
        """Add its entry to the list at a key."""
        store = plain_store(client)
        while True:
            found = await store.get(key)
            if not (value := self.added_to(found.value if found else None, renames)):
                return
            with suppress(Conflict):
                await store.put(key, value, revision=found.revision if found else 0)
                return
