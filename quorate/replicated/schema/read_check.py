"""`ReadCheck`: whether one version of a class can read all that another may have written to one of its fields.

Say that the rows of `users` were `User(tags: list[int | None])`, and are now `User(tags: list[int])`. The check walks
the written and the reading type side by side:

1. `_values` looks for a reader of each member of the written type. The new `User` can read the old one (`_can_read`).
2. `_parts` goes one level down. For two records, `_records` passes each of their fields to `_values` again.
3. So the walk goes through `tags` to the items of the list. There `int` has a reader, but None has not, and `_misfit`
   reports that "users.tags cannot read old rows".

diff.py runs the check in both directions: for an upgrade, in which the old class is the writer, and for a rollback.

A type's `kind` is a name such as "int" or "record", `of` has its inner types, and `options()` gives the members of a
union. An enum is a union of "member" types. A record has `positions` if it is stored as an array.
"""

from collections.abc import Iterator
from difflib import get_close_matches
from functools import partial
from typing import Final

import msgspec

from quorate.replicated.encoding.shapes import ANY, RecordShape, Shape, Type
from quorate.replicated.schema.findings import IF_REMOVED, MIGRATE, Harm, SchemaFinding, repair_advice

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
_TWO_RELEASES: Final = "first ship a release that can read such values, and only then a release that writes them"


class ReadCheck:
    """What goes wrong when code of one shape reads what code of another has written to a field of the class.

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
        """Walk the field's types, and yield each harm. This also fills `seen`."""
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
            # Another record can read it if both are objects or both are arrays, and none of their `tags` contradicts.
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
                yield from self._unknown_field(written, read, path, name, is_dropped=(reader, name) in self._dropped)
        # A row may lack a field that the reader requires. In an upgrade, that is so even if the writer had it as an
        # optional field, because some rows may be older than the field. In a rollback, only a missing field counts.
        for name in read.required:
            if self._is_upgrade and name not in written.required:
                yield newly_required(f"{path}.{name}", self._harm)
            elif name not in written.fields:
                advice = "first ship a release that gives the field a default, and only then a release that removes it"
                yield SchemaFinding(f"{path}.{name}", self._harm, "old code requires this field", advice)

    def _unknown_field(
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
        new_position = new.key_of(name)  # This returns the name itself if the new record has no such field.
        if new_position not in (name, str(position)):
            change = f"{name} has moved to position {new_position}"
            advice = "keep the order of the fields, because this record is stored as an array"
            yield SchemaFinding(f"{path}.{position}", Harm.HIDES, change, advice)


def newly_required(path: str, harm: Harm = Harm.UNREADABLE) -> SchemaFinding:
    """The finding for a required field that is new, or that has had a default."""
    return SchemaFinding(path, harm, "they may lack this required field", "give it a default")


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


def plain_kind(kind: Type) -> str:
    """The kind of a type. For a member of an enum, it is that of its value."""
    return type(msgspec.json.decode(kind.name)).__name__ if kind.kind == "member" else kind.kind


def _is_kind_read(written: Type, readers: tuple[Type, ...]) -> bool:
    """Whether any of the readers takes this kind of value, whatever its parts and constraints are."""
    kind = plain_kind(written)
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
