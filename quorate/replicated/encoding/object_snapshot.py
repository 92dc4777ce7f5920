"""`ObjectSnapshot`: remembers what some records and collections hold, so that changes in place can be undone.

A savepoint takes one before its `with` block may run `user.tags.append("x")` (quorate/replicated/tables/saved_rows.py).
A deep copy of the row would not do, because the method's variables still refer to the original objects. So the snapshot
keeps each object together with a shallow copy of its contents, and `restore` puts those contents back into the very
same object.

A command may enter a savepoint for each of many rows, so this has to be quick. It therefore works on whole columns,
such as the `tags` of all users, and handles all objects of one class with a single `map`, without Python code for each.
For a list of users, the first column is the users. Saving them yields one column for each field, and saving the column
of `tags` yields a column of all their items. `_save` takes the objects of one class in a column as a group.
"""

from collections import deque
from collections.abc import Iterable
from functools import lru_cache
from gc import get_referents
from itertools import chain, compress, repeat
from operator import is_, is_not
from types import MemberDescriptorType
from typing import Any, Final

from quorate.replicated.encoding.values import SCALARS, field_names

_UNSET: Final = object()
"""Stands for the value of a slot that is empty."""
_OF_PYDANTIC: Final = ("__pydantic_extra__", "__pydantic_fields_set__")
"""A Pydantic model keeps these collections beside its fields, and an assignment changes them in place too."""


class ObjectSnapshot:
    """What these values hold right now. Unless `is_deep` is false, this includes their parts at any depth."""

    __slots__ = ("_attributes", "_collections", "_slots", "_tuples", "kinds")

    def __init__(self, values: list[Any], *, is_deep: bool = True) -> None:
        self.kinds: set[type] = set()
        """The classes of the values and of their parts."""
        self._collections: list[tuple[list[Any], list[Any]]] = []
        """For each group of collections, the group and a shallow copy of each member, in the same order."""
        self._attributes: list[tuple[list[Any], list[Any]]] = []
        """For each group of records, the group and a shallow copy of each member's `__dict__`."""
        self._slots: list[tuple[Any, list[Any], list[Any]]] = []
        """The descriptor of a slot, records that have the slot, and its value in each."""
        self._tuples: list[Any] = []
        """Tuples and frozen sets. They cannot change, but their items may."""
        columns, seen = [values], set[int]()
        while columns:
            column = columns.pop()
            kinds = {*map(type, column)}
            self.kinds |= kinds
            # Scalars cannot change, so only the other classes are saved, each as one group.
            for kind in kinds - SCALARS:
                group = column
                if len(kinds) > 1:
                    is_of_kind = map(is_, map(type, column), repeat(kind))
                    group = [*compress(column, is_of_kind)]
                ids = [*map(id, group)]
                if not seen.isdisjoint(ids):  # A value may contain itself, and the loop would then never end.
                    group = [value for value in group if id(value) not in seen]
                seen.update(ids)
                if group:
                    inner_columns = self._save(kind, group)
                    if is_deep:
                        columns += inner_columns

    def _save(self, kind: Any, group: list[Any]) -> Iterable[list[Any]]:
        """Save objects of one class, and return the columns of the objects that they hold."""
        if issubclass(kind, tuple | frozenset):
            self._tuples += group
        names = field_names(kind)
        if names is not None:  # This is a class of records, and each of its fields becomes a column.
            self._save_attributes(kind, group)
            if hasattr(kind, "__pydantic_extra__"):
                names += _OF_PYDANTIC
                # We save the dict of each model's private attributes, but do not go on to the objects in it.
                private = map(getattr, group, repeat("__pydantic_private__"), repeat(None))
                self._save(dict, [attributes for attributes in private if attributes is not None])
            return [[*map(getattr, group, repeat(name), repeat(None))] for name in names]
        if issubclass(kind, dict):
            self._collections.append((group, [*map(dict, group)]))
            return [[*chain.from_iterable(map(dict.values, group))]]
        # Of any other object, we first save what can change in place, and then return the items if it has any.
        if issubclass(kind, list | deque | set | bytearray):
            self._collections.append((group, [*map(bytes if kind is bytearray else tuple, group)]))
        elif kind.__hash__ is None:
            # A Pydantic field can store any class. By Python's convention, an unhashable class holds mutable data.
            self._save_attributes(kind, group)
            parts = [part for holder in group for part in getattr(holder, "__dict__", {}).values()]
            return [parts, *(_read(slot, group) for slot in _slots_of(kind))]
        if issubclass(kind, list | deque | set | tuple | frozenset):
            return [[*chain.from_iterable(group)]]
        return []

    def _save_attributes(self, kind: Any, group: list[Any]) -> None:
        """Save the `__dict__` and the slots of each object. A class may have both."""
        if hasattr(group[0], "__dict__"):
            self._attributes.append((group, [record.__dict__.copy() for record in group]))
        self._slots += [(slot, group, _read(slot, group)) for slot in _slots_of(kind)]

    def parts(self) -> list[Any]:
        """Return each object through which the contents can be changed, once.

        Those are the records, their `__dict__`s, the collections, and the tuples that hold any of these.
        """
        groups = [group for group, _ in self._collections + self._attributes]
        groups += [records for _, records, _ in self._slots]
        groups += [[*map(vars, records)] for records, _ in self._attributes]
        parts = {id(part): part for group in groups for part in group}
        # We go backwards, so that an inner tuple is in `parts` before the tuple that holds it is tested. A tuple with
        # no changeable part is left out, because it may be a constant such as `()`, which the whole program shares.
        for items in reversed(self._tuples):
            if not parts.keys().isdisjoint(map(id, items)):
                parts[id(items)] = items
        return [*parts.values()]

    def referents(self) -> list[Any]:
        """Return the saved objects, each as often as this snapshot refers to it.

        A savepoint uses reference counts to find out whether the method still holds a row, and must not take these
        references for the method's.
        """
        holders = [self._tuples]
        for group, copies in self._collections + self._attributes:
            holders += group, *copies
        for _, records, values in self._slots:
            holders += records, values
        # `get_referents` lists what each of our lists and copies refers to directly. A group is in `holders` once for
        # each of its slots, but it is a single list, and so must count once.
        return get_referents(*{id(holder): holder for holder in holders}.values())

    def restore(self) -> list[Any]:
        """Put the contents back, and return the collections, `__dict__`s and records with slots that had changed.

        An unchanged collection is left alone, because the method may be looping over it.
        """
        changed = []
        for records, copies in self._attributes:
            # We look each `__dict__` up anew, because Pydantic's `validate_assignment` may have replaced it.
            changed += [
                attributes
                for attributes, copy in zip(map(vars, records), copies, strict=True)
                if _refill(attributes, copy)
            ]
        for collections, copies in self._collections:
            changed += [items for items, copy in zip(collections, copies, strict=True) if _refill(items, copy)]
        for slot, records, values in self._slots:
            has_changed = map(is_not, _read(slot, records), values)
            for record, value in compress(zip(records, values, strict=True), has_changed):
                changed.append(record)
                if value is _UNSET:
                    slot.__delete__(record)
                else:
                    slot.__set__(record, value)
        return changed


def _refill(collection: Any, copy: Any) -> bool:
    """Give a collection the contents of its copy again. Returns whether it had changed."""
    # The members of a dict are its keys. If only its values have changed, it is not cleared, which would break a loop.
    has_same_members = len(collection) == len(copy) and all(map(is_, collection, copy))
    if not has_same_members:
        collection.clear()
    if isinstance(collection, dict):
        if has_same_members and all(map(is_, collection.values(), copy.values())):
            return False
        # A Counter's `update` would add the values up, so each one is assigned.
        for key, value in copy.items():
            collection[key] = value
        return True
    if has_same_members:
        return False
    if isinstance(collection, set):
        collection.update(copy)
    else:
        collection.extend(copy)
    return True


def _read(slot: Any, records: list[Any]) -> list[Any]:
    """The value of a slot in each record, with _UNSET where it is empty."""
    try:
        return [*map(slot.__get__, records)]
    except AttributeError:  # The slot is empty in some record, so we read the records one at a time.
        if len(records) == 1:
            return [_UNSET]
        return [_read(slot, [record])[0] for record in records]


@lru_cache(maxsize=1024)
def _slots_of(kind: type) -> list[MemberDescriptorType]:
    # Only the bases that declare `__slots__` count. A class in C has such descriptors too, but they may be read-only.
    bases = [vars(base) for base in kind.__mro__ if "__slots__" in vars(base)]
    return [member for members in bases for member in members.values() if isinstance(member, MemberDescriptorType)]
