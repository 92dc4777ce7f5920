"""Says which stored values a new version of a class would read wrongly. This is pure logic.

The earlier versions give only *suspicions*. Each comes with a test, and counts once a stored value fails that test. So
any change to an empty table passes, and so does a change for which the rows have been prepared.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, time
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from quorate.replicated.encoding.shape_changes import Finding, Harm, compare, heir_of, paired_records
from quorate.replicated.encoding.shapes import Record, Shape, Type
from quorate.replicated.encoding.traits import COMPUTED, Traits, in_order
from quorate.replicated.encoding.values import ValueCodec, to_json
from storage.kv.messages.index_entries import tree_of

Rename: TypeAlias = tuple[str, str, str]
"""The path of a record, a field that it has lost, and a new field of the same type."""

_CLASS: Final = ""
"""The class, where it is treated like a record."""
_SAVE_FIRST: Final = "keep the old default until change_rows(..., name=None) has stored it in all rows"
_ASSIGN_FIRST: Final = "keep the old default until a command has assigned the field in each instance"
_FILL_FIRST: Final = "first ship it with the default None, and fill it in with change_rows"


class Version(NamedTuple):
    """A class that has written, or wants to. traits: None for 0.10.0."""

    by: str
    shape: Shape
    traits: Traits | None
    is_script: bool = False


class Suspicion(NamedTuple):
    """A finding, and what confirms it."""

    finding: Finding
    field: str
    is_shown_by: Callable[[bytes], bool] | None
    """Tests one stored value of the field. None: it is confirmed by an instance that has no value there."""
    rename: Rename | None = None


class _Past(NamedTuple):
    """What one of the class's records was in an earlier version."""

    version: Version
    name: str
    record: Record

    def place(self, field: str) -> str:
        return f"{self.name}.{field}" if self.name else field

    def members(self, field: str) -> set[tuple[str, str]]:
        return {*self.version.traits.members.get(self.place(field), ())} if self.version.traits else set()


class Suspicions:
    """Compares a class with the versions before it, oldest first. codecs: those of its fields, by stored name."""

    def __init__(
        self,
        earlier: Sequence[Version],
        own: Version,
        codecs: Mapping[str, ValueCodec],
        factories: Mapping[str, Callable[[], Any]],
    ) -> None:
        assert own.traits is not None, "this release describes the class"
        self._earlier, self._own, self._shape, self._traits = earlier, own, own.shape, own.traits
        self._codecs, self._factories = codecs, factories

    def all(self) -> list[Suspicion]:
        """Each suspicion once."""
        found = [*self._of_types()]
        pasts = [_Past(one, _CLASS, Record(one.shape.fields)) for one in self._earlier]
        found += self._of_record("", _CLASS, "", pasts)
        for field in self._shape.fields:
            records, paths = defaultdict[str, list[_Past]](list), dict[str, str]()
            for version in self._earlier:
                for (old, new), path in paired_records(version.shape, self._shape, field).items():
                    records[new].append(_Past(version, old, version.shape.records[old]))
                    paths.setdefault(new, path)
            for name, its_pasts in records.items():
                found += self._of_record(field, name, paths[name], its_pasts)
        return [*{one.finding.id: one for one in found}.values()]

    def _of_types(self) -> Iterator[Suspicion]:
        """A change that another version has made too is not new, unless it takes back the last release's change."""
        last = max((at for at, one in enumerate(self._earlier) if one.by == self._own.by), default=-1)
        for at, old in enumerate(self._earlier):
            found = {*compare(old.shape, self._shape)}
            found = {one for one in found if one.harm is not Harm.ROLLBACK and not one.is_removal}
            for other in self._earlier[at + 1 if at == last else 0 :]:
                found = found and found.difference(compare(old.shape, other.shape))
            for one in sorted(found):
                field = one.path.partition(".")[0]
                is_silent = one.harm is Harm.HIDES or one.is_silent
                yield Suspicion(one, field, _always if is_silent else partial(_is_unreadable, self._codecs[field]))

    def _of_record(self, field: str, name: str, path: str, pasts: list[_Past]) -> Iterator[Suspicion]:
        record = self._shape.records[name] if name else Record(self._shape.fields)
        if not pasts:
            return
        known = {key for past in pasts for key in past.record.fields}
        if added := {key: one for key, one in record.fields.items() if key not in known}:
            for gone in sorted(known - record.fields.keys()):
                yield from self._of_rename(field, name, path, pasts, gone, added)
        latest = max(pasts[::-1], key=self._kinship)
        for key in record.fields:
            place, its_path = (f"{name}.{key}", f"{path}.{key}") if name else (key, key)
            lacks = partial(self._any_record, field, name, partial(_lacks, key)) if name else None
            described = [one for one in pasts if key in one.record.fields and one.version.traits]
            past = max(described[::-1], key=self._kinship, default=None)
            if past and (moved := self._moved_member(past, described, key, place)):
                yield Suspicion(
                    Finding(its_path, Harm.MEANING, moved, "give each member its old value"), field or key, _always
                )
            if (
                past
                and key in latest.record.fields
                and (change := self._changed_default(past, key, place, record.fields[key]))
            ):
                advice = _SAVE_FIRST if name else _ASSIGN_FIRST
                yield Suspicion(Finding(its_path, Harm.MEANING, change, advice), field or key, lacks)
            elif key in added and place in self._factories and _varies(self._factories[place]):
                change = "each query would give an old row another default"
                yield Suspicion(Finding(its_path, Harm.MEANING, change, _FILL_FIRST), field, lacks)

    def _kinship(self, past: _Past) -> tuple[bool, bool]:
        """Is greatest for the earlier releases of this program. A script may use the same name for a part of it."""
        return past.version.by == self._own.by, past.version.is_script == self._own.is_script

    def _of_rename(
        self, field: str, name: str, path: str, pasts: list[_Past], gone: str, added: dict[str, Type]
    ) -> Iterator[Suspicion]:
        """A field that only disappears cannot be misread, but one that disappears while another appears can."""
        at = max(at for at, one in enumerate(pasts) if gone in one.record.fields)
        holder, its_path = pasts[at], f"{path}.{gone}" if name else gone
        if self._has_ended(field, name, gone, pasts) or self._has_left_earlier(gone, pasts, at):
            return
        kept = self._shape.records[name].fields if name else self._shape.fields
        lost = {key: one for key, one in holder.record.fields.items() if key not in kept}
        heir = heir_of(gone, Record(lost), Record(added))
        # Several classes can share a name, each with the fields that it needs.
        signs = heir is None, len(lost) > len(added)
        was_own = any(one.version.by == self._own.by and gone in one.record.fields for one in pasts)
        if not was_own and (all(signs) if name else any(signs)):
            return
        renamed = f'stored_as={{"{path}{"." * bool(name)}{heir or "NEW_NAME"}": "{gone}"}}'
        advice = f'if you renamed it, add {renamed}; if you removed it, add dropped=["{its_path}"]'
        finding = Finding(its_path, Harm.HIDES, f"the field is gone, and {', '.join(added)} is new", advice)
        if not name:
            yield Suspicion(finding, gone, _always)
        else:
            is_alike = heir in added and str(added[heir]) == str(lost[gone])
            rename = (path, gone, heir) if heir and is_alike else None
            yield Suspicion(finding, field, partial(self._any_record, field, name, partial(_has, gone)), rename)

    def _has_ended(self, field: str, name: str, gone: str, pasts: list[_Past]) -> bool:
        shapes = [(self._shape, name), *((one.version.shape, one.name) for one in pasts)]
        return any((its, gone) in shape.dropped_in(field) if name else gone in shape.dropped for shape, its in shapes)

    def _has_left_earlier(self, gone: str, pasts: list[_Past], at: int) -> bool:
        """Whether a release has already done without a field. A script that leaves it out is no release."""
        holder = pasts[at].version
        if any((one.version.by, one.version.is_script) == (holder.by, holder.is_script) for one in pasts[at + 1 :]):
            return True
        own = [one for one in pasts if one.version.by == self._own.by]
        return holder.by != self._own.by and bool(own) and gone not in own[-1].record.fields

    def _moved_member(self, past: _Past, others: list[_Past], key: str, place: str) -> str:
        """A member may get a new name, but not that of another member, nor may its name go to another value."""
        old, new = past.members(key), {*self._traits.members.get(place, ())}
        old_names, new_names = ({name for name, _ in some} for some in (old, new))
        for name, value in sorted(old - new):
            for other, its_value in sorted(new - old):
                if value == its_value and (name in new_names or other in old_names):
                    return f"a stored {name} would be read as {other}"
        # A release that was rolled back may have stored a member whose value is now given out again.
        added = {value: name for name, value in new if all(value != its_value for _, its_value in old)}
        stored = sorted({member for one in others for member in one.members(key)} - new)
        return next(
            (f"a stored {name} would be read as {added[value]}" for name, value in stored if value in added), ""
        )

    def _changed_default(self, past: _Past, key: str, place: str, kind: Type) -> str:
        assert past.version.traits
        old, new = past.version.traits.defaults.get(past.place(key), ...), self._traits.defaults.get(place, ...)
        if ... in (old, new) or _is_same(old, new, has_records=any(kind.record_names())):
            return ""
        if new == COMPUTED and not _varies(factory := self._factories[place]):
            old, new = in_order(old), in_order(msgspec.json.decode(to_json(factory())))
        if old == COMPUTED or _is_same(old, new, has_records=any(kind.record_names())):
            return ""
        return f"its default {to_json(old).decode():.80} became {to_json(new).decode():.80}"

    def _any_record(self, field: str, name: str, test: Callable[[Any], bool], raw: bytes) -> bool:
        return any(map(test, records_in(self._shape, self._shape.fields[field].of[-1], tree_of(raw), name)))


def records_in(shape: Shape, kind: Type, tree: Any, name: str) -> Iterator[Any]:
    """The records with this name in some decoded JSON of a type."""
    if not isinstance(tree, dict | list):
        return
    parts: dict[str, Any] = tree if isinstance(tree, dict) else {str(at): one for at, one in enumerate(tree)}
    for option in kind.options():
        if option.kind != "record":
            for at, one in enumerate(parts.values() if option.of else ()):
                inner = option.of[min(at, len(option.of) - 1) if option.kind == "tuple" else -1]
                yield from records_in(shape, inner, one, name)
            continue
        record = shape.records[option.name]
        has_its_tags = all(to_json(parts[key]).decode() == tag for key, tag in record.tags().items() if key in parts)
        if kind.kind != "union" or (has_its_tags and isinstance(tree, dict) == (record.positions is None)):
            if option.name == name:
                yield parts
            for key in record.fields.keys() & parts:
                yield from records_in(shape, record.fields[key], parts[key], name)


def rename_guard(shape: Shape, rename: Rename) -> Callable[[bytes], None] | None:
    """Raises ValueError for a row that the release on the other side of a rename has written.

    That rename has passed because no row had the old name, but old and new code then run side by side.
    """
    path, *names = rename
    for name in shape.holders(f"{path}.{names[0]}"):
        for own, other in (names, names[::-1]):
            if own in shape.records[name].fields and other not in shape.records[name].fields:
                kind = shape.fields[path.partition(".")[0]].of[-1]
                return partial(_check_names, shape, kind, name, own, other, to_json(other))
    return None


def _check_names(shape: Shape, kind: Type, name: str, own: str, other: str, text: bytes, raw: bytes) -> None:
    if text in raw and any(other in one and own not in one for one in records_in(shape, kind, tree_of(raw), name)):
        raise ValueError(f"another release has stored {other!r} in place of {own!r}")


def _always(_raw: bytes) -> bool:
    return True


def _has(key: str, record: dict[str, Any]) -> bool:
    return key in record


def _lacks(key: str, record: dict[str, Any]) -> bool:
    return key not in record


def _is_unreadable(codec: ValueCodec, raw: bytes) -> bool:
    try:
        return _has_lost_flags(tree_of(raw), tree_of(codec.rewritten(raw)))
    except Exception:  # A record's own code may raise anything.
        return True


def _has_lost_flags(stored: Any, read: Any) -> bool:
    """A `Flag` may drop the bits that it does not know, where any other enum raises."""
    if isinstance(stored, dict) and isinstance(read, dict):
        return any(_has_lost_flags(stored[key], read[key]) for key in stored.keys() & read)
    if isinstance(stored, list) and isinstance(read, list):
        # A set may have changed its order.
        return sorted(map(repr, stored)) != sorted(map(repr, read)) and any(map(_has_lost_flags, stored, read))
    return type(stored) is type(read) is int and stored != read == stored & read


def _varies(factory: Callable[[], Any]) -> bool:
    """A clock may not move between two calls. A factory that needs the record's other fields follows from those."""
    with suppress(Exception):
        first = factory()
        is_time = isinstance(first, date | time) or (isinstance(first, int | float) and first > 10**9)
        return is_time or any(to_json(factory()) != to_json(first) for _ in range(8))
    return False


def _is_same(old: Any, new: Any, *, has_records: bool) -> bool:
    """A record in a default may have gained or lost a field."""
    if isinstance(old, dict) and isinstance(new, dict) and (has_records or old.keys() == new.keys()):
        return all(_is_same(old[key], new[key], has_records=has_records) for key in old.keys() & new)
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return all(_is_same(*pair, has_records=has_records) for pair in zip(old, new, strict=True))
    return bool(old == new)
