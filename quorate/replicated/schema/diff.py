"""Compares two shapes of a class, and says what each change does to the data.

`compare` asks two questions of each field. Can the new class read all that the old one may have written? And can the
old class read what the new one writes, as it must during a deploy and after a rollback? If `age: int` becomes
`age: int | None`, the first answer is yes and the second no, so the finding is that "users.age breaks a rollback".

Only types count here. compatibility.py adds defaults, enums and validators, and says which rows confirm a finding.

A *shape* has the stored names and types of a class (quorate/replicated/encoding/shapes.py). A *path* such as
"users.home.city" leads from a field of the class to a field of a *record*, such as a dataclass. A field that the class
no longer declares is *removed*, and its values stay stored. If the class lists its path in `dropped=`, the field is
*dropped*, and each row loses it when it is next written.

This file also defines `SchemaFinding`, which all checks report, and `Place`, by which compatibility.py pairs the fields
of two versions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from difflib import get_close_matches
from enum import StrEnum
from functools import partial
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from quorate.replicated.encoding.shapes import ANY, RecordShape, Shape, Type

_TEXTS: Final = ("UUID", "date", "datetime", "time", "timedelta", "Decimal", "EmailStr")
"""The kinds that are stored as JSON strings."""
_ALSO_READS: Final = {
    "float": ("int",),
    "Decimal": ("int", "float"),
    "str": _TEXTS,
    "datetime": ("AwareDatetime", "NaiveDatetime"),
    "list": ("set", "tuple"),
    "set": ("list", "tuple"),
}
"""For each kind, the other kinds whose stored values it can read."""
MIGRATE: Final = "keep this field as it was, add one with a new name, and migrate the data to it"
IF_REMOVED: Final = "if you removed it, accept this, which keeps its values for a rollback"
_TWO_RELEASES: Final = "first ship a release that can read such values, and only then a release that writes them"


class Harm(StrEnum):
    """What a change does."""

    HIDES = "hides data"
    UNREADABLE = "cannot read old rows"
    MEANING = "changes old rows"
    INDEX = "breaks an index"
    UNENFORCED = "would not be kept unique"
    ROLLBACK = "breaks a rollback"
    MISSPELLED = "drops nothing"


class SchemaFinding(NamedTuple):
    """One harm of one change.

    A user allows it by writing its `id`, such as "users.age:3fa9c1", into `accept=`. The id has the path and a hash of
    `harm` and `change`. Programs keep those ids, so the last three fields keep an id apart from its message.
    """

    path: str
    harm: Harm
    change: str
    """What has changed. This text is hashed into the id, so it must never be reworded."""
    advice: str
    is_removal: bool = False
    """Whether the change is that a field is gone."""
    is_silent: bool = False
    """Whether a stored value would be read as something else, without any error."""
    is_of_default: bool = False
    """Whether it is about a changed default, so that `PATH:varies` accepts it too."""
    is_of_table: bool = False
    """Whether it blames a whole field of the class, such as "users", because its validators have changed or its index
    misses rows. A deploy does not find out which field of the rows is affected. `check_shape` learns that from its
    samples, so it shows their findings instead, and gives them this one's id."""
    accepted_as: str = ""
    """The id to show in place of this finding's own. `check_shape` sets it to the id that a deploy gives the same harm,
    so that one entry in `accept=` serves both."""
    shown_as: str = ""
    """What the message says in place of `change`."""
    former_change: str = ""
    """How Quorate 0.11.0 worded `change`, if that differs. The id that it made from this text is still accepted."""

    def __str__(self) -> str:
        return f"{self.path} {self.harm}: {self.shown_as or self.change}; {self.advice}"

    @property
    def id(self) -> str:
        """The text for `accept=` that allows this finding, and no other change of the same field."""
        return self.accepted_as or self._id_of(self.change)

    def is_among(self, accepted: Collection[str]) -> bool:
        """Whether `accepted` has the finding's id or its former id, or for a default `PATH:varies`."""
        if self.is_of_default and f"{self.path}:varies" in accepted:
            return True
        return self.id in accepted or self._id_of(self.former_change or self.change) in accepted

    def _id_of(self, change: str) -> str:
        return f"{self.path}:{sha256((self.harm + change).encode()).hexdigest()[:6]}"


class Place(NamedTuple):
    """A field of the class, or of a record in it, as one version sees it."""

    path: str
    record: str
    """The shape's name for the record that has this field, or "" if it is a field of the class."""
    key: str
    """The field's stored name, or its position in a record that is stored as an array."""
    siblings: dict[str, Type]
    """All fields of that record or class."""

    @property
    def name(self) -> str:
        """The key under which its default and its members are recorded (defaults_and_enums.py)."""
        return f"{self.record}.{self.key}" if self.record else self.key

    @property
    def type(self) -> Type | None:
        """The field's type, or None if this version lacks the field."""
        return self.siblings.get(self.key)

    @property
    def field(self) -> str:
        """The first step of the path, which is a field of the class: "users" for "users.home.city"."""
        return self.path.partition(".")[0]

    @property
    def table(self) -> str:
        """The same as `field` for a place inside a record, but "" for a field of the class itself."""
        return self.field if self.record else ""


def compare(old: Shape, new: Shape) -> list[SchemaFinding]:
    """The harms of going from one shape to another."""
    found = []
    if old.name != new.name:
        found.append(SchemaFinding("name", Harm.HIDES, f"{old.name!r} became {new.name!r}", f'keep name="{old.name}"'))
    for name in sorted(old.fields):
        if name in new.fields:
            found += _field_changes(old, new, name)
        elif name not in new.dropped:
            # If just one new field has the same type, the advice names it. `str` leaves out the names of records, which
            # are paths, and so would differ after a rename.
            added = new.fields.keys() - old.fields
            similar = [other for other in added if str(new.fields[other]) == str(old.fields[name])]
            new_name = similar[0] if len(similar) == 1 else "NEW_NAME"
            advice = f'if you renamed it, add stored_as={{"{new_name}": "{name}"}}; {IF_REMOVED}'
            found.append(SchemaFinding(name, Harm.HIDES, "the field is gone", advice, is_removal=True))
    return [*dict.fromkeys(found)]


def paired_places(old: Shape, new: Shape) -> Iterator[tuple[Place, Place]]:
    """Yield an old and a new `Place` for each field of either version, in the class and in the records that both have.

    If a version lacks the field, the `type` of its place is None.
    """
    for key in old.fields | new.fields:
        yield Place(key, "", key, old.fields), Place(key, "", key, new.fields)
    for field in new.fields:
        for (old_name, new_name), path in _paired_records(old, new, field).items():
            before, after = old.records[old_name].fields, new.records[new_name].fields
            for key in before | after:
                yield Place(f"{path}.{key}", old_name, key, before), Place(f"{path}.{key}", new_name, key, after)


def removed_paths(old: Shape, new: Shape) -> list[str]:
    """The paths of the fields that only the old version has."""
    return [place.path for _, place in paired_places(old, new) if not place.type]


def declares(shape: Shape, path: str) -> bool:
    """Whether a class has a field at a path."""
    key = path.rpartition(".")[2]  # `holders` names the records in which the path ends.
    return path in shape.fields or any(key in shape.records[record].fields for record in shape.holders(path))


def repair_advice(kind: str) -> str:
    """How to get rid of the values that a new class cannot take. kind: "Table", "Queue", "Topic" or another field's."""
    if kind == "Table":
        return "first repair such rows with change_rows, in a release without this change"
    if kind == "Queue":
        return "first let the present release finish such jobs, and delete those that have failed"
    if kind == "Topic":
        return "first stop sending such messages, and wait until they have expired"
    return "first assign a value that fits in each instance, in a release without this change"


def _paired_records(old: Shape, new: Shape, field: str) -> dict[tuple[str, str], str]:
    """Pair each old record in a field of the class with the new record that reads it.

    The result maps the two names to the path of the pair. They can differ, because a record is named after the first
    path that leads to it.
    """
    if field not in old.fields or old.fields[field].kind != new.fields[field].kind:
        return {}
    check = _ReadCheck(writer=old, reader=new, field=field, harm=Harm.UNREADABLE)
    for _ in check.findings():  # The check pairs the records as it goes, and we need only those pairs.
        pass
    return check.seen


def misspelled_drops(old: Shape, new: Shape, removed: list[str]) -> Iterator[SchemaFinding]:
    """Yield a finding for each new name in `dropped=` that no field has had, but that resembles one.

    A name that resembles none passes, since its field may have gone before the first shape was saved.

    removed: the paths of the fields that earlier versions had.
    """
    for path in sorted({*new.dropped} - {*old.dropped}):
        outer, dot, name = path.rpartition(".")
        known = _names_beside(path, old, removed)
        candidates = [field for field in known if outer + dot + field not in new.dropped]
        if name not in known and (close := get_close_matches(name, candidates, 1, cutoff=0.75)):
            advice = f'did you mean "{outer}{dot}{close[0]}"?'
            yield SchemaFinding(path, Harm.MISSPELLED, "the file has never had this field", advice)


def _names_beside(path: str, old: Shape, removed: list[str]) -> set[str]:
    """The names of all fields that the record at the end of a path has had, or the class if the path has no dot."""
    outer, holders = path.rpartition(".")[0], old.holders(path)
    names = {field for holder in holders for field in old.records[holder].fields} if outer else {*old.fields}
    for gone in (*removed, *old.dropped):
        gone_outer, _, gone_name = gone.rpartition(".")
        # Another path may lead to the same record.
        if gone_outer == outer or {*holders} & {*old.holders(gone)}:
            names.add(gone_name)
    return names


def _field_changes(old: Shape, new: Shape, name: str) -> Iterator[SchemaFinding]:
    """The harms to a field of the class that both shapes have. A table's `of[0]` is the type of its keys."""
    before, after = old.fields[name], new.fields[name]
    # "value" is the kind of a plain field. It may become a counter or the reverse, since both are stored as one number.
    if before.kind != after.kind and {before.kind, after.kind} != {"value", "Counter"}:
        yield SchemaFinding(name, Harm.HIDES, f"{before} became {after}", MIGRATE)
    elif before.kind == "Table" and _key_form(before.of[0]) != _key_form(after.of[0]):
        yield SchemaFinding(name, Harm.HIDES, f"its key {before.of[0]} became {after.of[0]}", MIGRATE)
    else:
        yield from _ReadCheck(writer=old, reader=new, field=name, harm=Harm.UNREADABLE).findings()
        yield from _ReadCheck(writer=new, reader=old, field=name, harm=Harm.ROLLBACK).findings()


def _key_form(key: Type) -> object:
    """Return a value that is equal for two types of keys if the store spells their keys alike.

    An enum is spelled like its members' values, and a UUID or a date like the str with the same text.
    """
    if key.kind == "tuple":
        return [*map(_key_form, key.of)]
    kind = _plain_kind(key.options()[0])
    return "str" if kind in ("UUID", "date") else kind


def _plain_kind(kind: Type) -> str:
    """The kind of a type. For a member of an enum, it is that of its value."""
    return type(msgspec.json.decode(kind.name)).__name__ if kind.kind == "member" else kind.kind


class _ReadCheck:
    """What goes wrong when code of one shape reads what code of another has written to a field of the class.

    The check walks both types side by side. `_values` pairs each member of the written type with a member of the
    reading type that `_can_read` it, and reports a `_misfit` if there is none. `_parts` then goes one level down.

    A type's `kind` is a name such as "int" or "record", `of` has its inner types, and `options()` gives the members of
    a union. An enum is a union of "member" types. A record has `positions` if it is stored as an array.

    harm: UNREADABLE for an upgrade, in which the old class is the writer, or ROLLBACK if the new class is the writer.
    """

    def __init__(self, writer: Shape, reader: Shape, field: str, harm: Harm) -> None:
        self._writer, self._reader, self._field, self._harm = writer, reader, field, harm
        self._is_upgrade = harm is Harm.UNREADABLE
        """Whether the reader is the new class. If not, this is the check of a rollback."""
        self._dropped = reader.dropped_in(field)
        """The fields that the reader drops, each as the name of a record and that of its field."""
        self.seen: dict[tuple[str, str], str] = {}
        """The path at which each pair of a written and a reading record was met. A pair is compared only once, because
        a record that holds itself would otherwise keep the check going for ever."""

    def findings(self) -> Iterator[SchemaFinding]:
        field = self._field
        # A table has two inner types, for its keys and its rows. Any other field has one.
        for written, read in zip(self._writer.fields[field].of, self._reader.fields[field].of, strict=False):
            yield from self._values(written, read, field)

    def _values(self, written: Type, read: Type, path: str) -> Iterator[SchemaFinding]:
        """Compare two types. Each member of a written union is compared with the reader's most similar member."""
        if ANY in read.options():
            return
        for option in written.options():
            readers = [reader for reader in read.options() if self._can_read(option, reader)]
            if readers:
                yield from self._parts(option, max(readers, key=partial(self._likeness, option)), path)
            else:
                yield self._misfit(option, written, read, path)

    def _misfit(self, option: Type, written: Type, read: Type, path: str) -> SchemaFinding:
        """Make the finding for `option`, a member of the written type that no member of the reading type can read."""
        has_others_of_its_kind = any(reader.kind == option.kind for reader in read.options())
        if option.kind in ("member", "record") and has_others_of_its_kind:
            return self._unknown_option(option, path)
        if self._is_upgrade:
            return self._unreadable_type(option, old=written, new=read, path=path)
        # In a rollback, `read` is the old type and `written` the new one. If the new type takes all old values, as when
        # `int` becomes `int | None`, two releases will do. Otherwise the data has to move to a new field.
        is_wider = all(_is_kind_read(old, written.options()) for old in read.options())
        return SchemaFinding(path, self._harm, f"{read} became {written}", _TWO_RELEASES if is_wider else MIGRATE)

    def _unknown_option(self, option: Type, path: str) -> SchemaFinding:
        """Make the finding for one member of an enum, or one record of a union, that only the writer has."""
        what = f"the member {option}"
        if option.kind == "record":
            # A shape has no names of classes, so we name the record by its constant values, or else by its fields.
            record = self._writer.records[option.name]
            form = "record" if record.positions is None else "array"
            what = f"the {form} of {', '.join(sorted(record.tags().values() or record.fields))}"
        if self._is_upgrade:
            return SchemaFinding(path, self._harm, f"{what} is gone", "keep it until no stored row uses it")
        return SchemaFinding(path, self._harm, f"{what} is new", _TWO_RELEASES)

    def _unreadable_type(self, option: Type, *, old: Type, new: Type, path: str) -> SchemaFinding:
        """Make the finding for a new type that cannot read `option`, which is a member of the old type."""
        # Bytes are stored as text. So an old value may be misread without any error: a `str` if the new type reads
        # bytes, and `bytes` if it does not.
        reads_bytes = any(reader.kind == "bytes" for reader in new.options())
        is_silent = option.kind == ("str" if reads_bytes else "bytes")
        # If the old type takes all new values, as when `int | None` becomes `int`, the present release can repair the
        # rows, and the field can stay.
        is_narrower = all(_is_kind_read(member, old.options()) for member in new.options())
        advice = repair_advice(self._reader.fields[self._field].kind) if is_narrower and not is_silent else MIGRATE
        return SchemaFinding(path, self._harm, f"{old} became {new}", advice, is_silent=is_silent)

    def _can_read(self, written: Type, read: Type) -> bool:
        """Whether `read` takes the outermost level of `written`. Neither is a union, and `_parts` looks inside."""
        if written.kind == "record":
            record = self._writer.records[written.name]
            # A dict can read a record that is stored as an object, and a list one that is stored as an array.
            if read.kind != "record":
                return read.kind == ("dict" if record.positions is None else "list")
            # Another record can read it if both are objects or both are arrays, and no *tag* contradicts. A tag is a
            # field with only one possible value.
            other = self._reader.records[read.name]
            has_its_tags = all(other.tags().get(name, tag) == tag for name, tag in record.tags().items())
            return has_its_tags and (record.positions is None) == (other.positions is None)
        # A member reads only the same value, which is its `name`, and a tuple only a tuple of the same length.
        if read.kind in ("member", "tuple"):
            return (written.kind, written.name, len(written.of)) == (read.kind, read.name, len(read.of))
        # `limits` are constraints such as `max_length`. The writer must have kept to each of the reader's.
        return _is_kind_read(written, (read,)) and all(
            _is_within(name, written.limits.get(name), limit) for name, limit in read.limits.items()
        )

    def _likeness(self, written: Type, read: Type) -> tuple[int, ...]:
        """Rank `read` among the members of a union that could read `written`. The highest is taken to be its successor.

        A shape has no names of classes. So among records, the best one shares the most field names, then has the most
        fields of the same type, and then has the fewest fields. Any record ranks above a dict or a list. Types other
        than records rank by whether they look the same, and then by whether the records in them have the same names.
        """
        if not written.kind == read.kind == "record":
            return 0, str(written) == str(read), written == read
        mine, theirs = self._writer.records[written.name].fields, self._reader.records[read.name].fields
        same = sum(str(kind) == str(theirs.get(name)) for name, kind in mine.items())
        return 1, len(mine.keys() & theirs), same, -len(theirs), written == read

    def _parts(self, written: Type, read: Type, path: str) -> Iterator[SchemaFinding]:
        """Compare the fields or the items of two types that fit."""
        if read.kind == "record":
            if (written.name, read.name) not in self.seen:
                self.seen[written.name, read.name] = path
                yield from self._records(self._writer.records[written.name], read.name, path)
        elif written.kind == "record":  # A dict or a list reads it, whose item type has to read each of the fields.
            for name, kind in sorted(self._writer.records[written.name].fields.items()):
                yield from self._values(kind, read.of[-1], f"{path}.{name}")
        else:
            if self._is_upgrade and read.kind == "set" and written.kind != "set":
                change = f"{written} became a set, which has no order or repeats"
                yield SchemaFinding(path, Harm.HIDES, change, MIGRATE, is_silent=True)
            # If a list now reads a tuple, its one item type has to read each of the tuple's parts.
            for position, part in enumerate(written.of):
                yield from self._values(part, read.of[min(position, len(read.of) - 1)], path)

    def _records(self, written: RecordShape, reader: str, path: str) -> Iterator[SchemaFinding]:
        """Compare a written record with the one named `reader`: its positions, its fields, and the required ones."""
        read = self._reader.records[reader]
        if self._is_upgrade:
            yield from _moved_fields(written, read, path)
        for name, kind in sorted(written.fields.items()):
            if name in read.fields:
                yield from self._values(kind, read.fields[name], f"{path}.{name}")
            else:
                yield from self._unknown(written, read, path, name, is_dropped=(reader, name) in self._dropped)
        # A row may lack a field that the reader requires. In an upgrade, that is so even if the writer had it as an
        # optional field, because some rows may be older than the field. In a rollback, only a missing field counts.
        for name in read.required:
            if self._is_upgrade and name not in written.required:
                yield SchemaFinding(
                    f"{path}.{name}", self._harm, "they may lack this required field", "give it a default"
                )
            elif name not in written.fields:
                advice = "first ship a release that gives the field a default, and only then a release that removes it"
                yield SchemaFinding(f"{path}.{name}", self._harm, "old code requires this field", advice)

    def _unknown(
        self, written: RecordShape, read: RecordShape, outer: str, name: str, *, is_dropped: bool
    ) -> Iterator[SchemaFinding]:
        """The finding, if any, for a written field that the reading record lacks. outer: the record's path.

        the reader                in an upgrade, the field is gone    in a rollback, the field is new
        drops the field           fine, as the user has said so       old code would erase its values
        forbids unknown fields    old rows cannot be read             new rows cannot be read
        does neither              its values are hidden               fine, as old code keeps unknown fields
        """
        path = f"{outer}.{name}"
        if not self._is_upgrade:
            if is_dropped:
                yield SchemaFinding(path, self._harm, "old code drops this field", "choose another name")
            elif read.forbids_unknown:
                advice = "put the value in a new table"
                yield SchemaFinding(path, self._harm, "old code forbids unknown fields here", advice)
            return
        if is_dropped:
            return
        harm, advice = Harm.HIDES, IF_REMOVED
        if read.forbids_unknown:
            harm = self._harm
            advice = f'if you removed it, add dropped=["{path}"], because its record forbids unknown fields'
        if new_name := likely_new_name(name, written, read):
            advice = f'if you renamed it, add stored_as={{"{outer}.{new_name}": "{name}"}}; {advice}'
        yield SchemaFinding(path, harm, "the field is gone, and its values stay stored", advice, is_removal=True)


def _moved_fields(old: RecordShape, new: RecordShape, path: str) -> Iterator[SchemaFinding]:
    """Yield a finding for each field that has moved within an array, because it would silently get another's value."""
    for position, name in enumerate(old.positions or ()):
        new_position = new.place_of(name)  # This returns the name itself if the new record has no such field.
        if new_position not in (name, str(position)):
            change = f"{name} has moved to position {new_position}"
            advice = "keep the order of the fields, because this record is stored as an array"
            yield SchemaFinding(f"{path}.{position}", Harm.HIDES, change, advice)


def likely_new_name(name: str, old: RecordShape, new: RecordShape) -> str | None:
    """The likely new name of a field that is gone; "NEW_NAME" if that is unclear; None if no new field is similar.

    before                    after                       for `phone`
    phone: str                mobile: str                 "mobile", the only new field of its type
    phone: str, mail: str     phone_no: str, email: str   "phone_no", because each is the other's closest name
    phone: str, mail: str     a: str, b: str              "NEW_NAME"
    phone: str                age: int                    None
    """
    kind, added = str(old.fields[name]), sorted(new.fields.keys() - old.fields)
    added_alike = [other for other in added if str(new.fields[other]) == kind]
    gone_alike = [other for other in old.fields.keys() - new.fields if str(old.fields[other]) == kind]
    if len(added_alike) == len(gone_alike) == 1:
        return added_alike[0]
    for close in get_close_matches(name, added_alike or added, 1):
        if get_close_matches(close, gone_alike, 1) == [name]:
            return close
    return "NEW_NAME" if added_alike else None


def _is_kind_read(written: Type, readers: tuple[Type, ...]) -> bool:
    """Whether any of the readers takes this kind of value, whatever its parts and constraints are."""
    kind = _plain_kind(written)
    return any(
        reader.kind in ("any", kind, written.kind) or kind in _ALSO_READS.get(reader.kind, ()) for reader in readers
    )


def _is_within(name: str, written: str | None, read: str) -> bool:
    """Whether a writer's constraint is at least as strict as a reader's.

    name: the constraint, such as "max_length". `written` and `read` are its values, and None means that there is none.
    A value that is no numeric bound has to stay the same, because we cannot tell which of two is stricter.
    """
    if written is None or name in ("multiple_of", "pattern", "tz"):
        return written == read
    try:
        return float(written) >= float(read) if name in ("ge", "gt", "min_length") else float(written) <= float(read)
    except ValueError:
        return written == read
