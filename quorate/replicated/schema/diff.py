"""Compares two shapes of a class, and says what each change does to the data.

`compare` first looks for data that the new class would not find, because the class's name, a field or the form of a
table's keys has changed.

It then asks two questions of each remaining field (read_check.py). Can the new class read all that the old one may have
written? And can the old class read what the new one writes, as it must during a deploy and after a rollback? If
`age: int` becomes `age: int | None`, the first answer is yes and the second no, so the finding is that "users.age
breaks a rollback". Only types count here. compatibility.py adds defaults, enums and validators.

The values of a removed field stay stored, unless the class lists its path in `dropped=`. Each row then loses it when it
is next written. `misspelled_drops` finds typing errors in that list, such as "users.phnoe", which would silently drop
nothing.
"""

from collections.abc import Iterator
from difflib import get_close_matches

from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.schema.findings import IF_REMOVED, MIGRATE, Harm, SchemaFinding
from quorate.replicated.schema.read_check import ReadCheck, plain_kind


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


def _field_changes(old: Shape, new: Shape, name: str) -> Iterator[SchemaFinding]:
    """The harms to a field of the class that both shapes have. A table's `of[0]` is the type of its keys."""
    before, after = old.fields[name], new.fields[name]
    # "value" is the kind of a plain field. It may become a counter or the reverse, since both are stored as one number.
    if before.kind != after.kind and {before.kind, after.kind} != {"value", "Counter"}:
        yield SchemaFinding(name, Harm.HIDES, f"{before} became {after}", MIGRATE)
    elif before.kind == "Table" and _key_form(before.of[0]) != _key_form(after.of[0]):
        yield SchemaFinding(name, Harm.HIDES, f"its key {before.of[0]} became {after.of[0]}", MIGRATE)
    else:
        yield from ReadCheck(writer=old, reader=new, field=name, harm=Harm.UNREADABLE).findings()
        yield from ReadCheck(writer=new, reader=old, field=name, harm=Harm.ROLLBACK).findings()


def _key_form(key: Type) -> object:
    """Return a value that is equal for two types of keys if the store spells their keys alike.

    An enum is spelled like its members' values, and a UUID or a date like the str with the same text.
    """
    if key.kind == "tuple":
        return [*map(_key_form, key.of)]
    kind = plain_kind(key.options()[0])
    return "str" if kind in ("UUID", "date") else kind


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
