"""Pairs the fields of two versions of a class, so that a rule can look at the old and the new side of each.

If the rows of `users` change from `User(name, phone)` to `User(name, age)`, `paired_fields` yields these pairs:

    path           old.type   new.type
    users          the table  the table
    users.name     str        str
    users.phone    str        None
    users.age      None       int
"""

from collections.abc import Iterator
from typing import NamedTuple

from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.schema.findings import Harm
from quorate.replicated.schema.read_check import ReadCheck


class ShapeField(NamedTuple):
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
        """The key under which its default and its members are recorded in the registry."""
        return f"{self.record}.{self.key}" if self.record else self.key

    @property
    def type(self) -> Type | None:
        """The field's type, or None if this version lacks the field."""
        return self.siblings.get(self.key)

    @property
    def has_records(self) -> bool:
        """Whether its value is a record, or holds any."""
        return any(self.siblings[self.key].record_names())

    @property
    def is_dict(self) -> bool:
        """Whether an object in its JSON is surely no record, at the outermost level."""
        kind = self.siblings[self.key]
        # A field of the class wraps the type of its value.
        return all(option.kind != "record" for option in (kind if self.record else kind.of[-1]).options())

    @property
    def field(self) -> str:
        """The first step of the path, which is a field of the class: "users" for "users.home.city"."""
        return self.path.partition(".")[0]

    @property
    def table(self) -> str:
        """The same as `field` for a field inside a record, but "" for a field of the class itself."""
        return self.field if self.record else ""


def paired_fields(old: Shape, new: Shape) -> Iterator[tuple[ShapeField, ShapeField]]:
    """Yield the old and the new side of each field of either version, in the class and in the records that both have.

    If a version lacks the field, the `type` of its side is None.
    """
    for key in old.fields | new.fields:
        yield ShapeField(key, "", key, old.fields), ShapeField(key, "", key, new.fields)
    for field in new.fields:
        for (old_name, new_name), path in _paired_records(old, new, field).items():
            before, after = old.records[old_name].fields, new.records[new_name].fields
            for key in before | after:
                yield (
                    ShapeField(f"{path}.{key}", old_name, key, before),
                    ShapeField(f"{path}.{key}", new_name, key, after),
                )


def _paired_records(old: Shape, new: Shape, field: str) -> dict[tuple[str, str], str]:
    """Pair each old record in a field of the class with the new record that reads it.

    The result maps the two names to the path of the pair. They can differ, because a record is named after the first
    path that leads to it.
    """
    if field not in old.fields or old.fields[field].kind != new.fields[field].kind:
        return {}
    check = ReadCheck(writer=old, reader=new, field=field, harm=Harm.UNREADABLE)
    for _ in check.findings():  # The check pairs the records as it goes, and we need only those pairs.
        pass
    return check.seen


def removed_paths(old: Shape, new: Shape) -> list[str]:
    """The paths of the fields that only the old version has."""
    return [side.path for _, side in paired_fields(old, new) if not side.type]


def declares(shape: Shape, path: str) -> bool:
    """Whether a class has a field at a path."""
    key = path.rpartition(".")[2]  # `holders` names the records in which the path ends.
    return path in shape.fields or any(key in shape.records[record].fields for record in shape.holders(path))
