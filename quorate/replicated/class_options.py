"""Checks and applies `stored_as`, `dropped` and `accept`, by which a class says how it differs from its stored data.

    class Bank(Replicated, name="bank", stored_as={"wallets": "accounts", "wallets.cents": "sum"}, dropped=["log"]):
        wallets: Table[str, Wallet]

These options name things by paths, such as "wallets" or "wallets.cents". classes.py uses this file in two steps:

1. At the class statement, the `checked_` functions raise TypeError unless the options have the right form.
2. Once the class has its fields, `add_schema` does the rest. The field `wallets` already has the stored name "accounts"
   by then. It now gets a `Renamer`, which writes `cents` as "sum" in each row's JSON, and reads it back. A field whose
   records have dropped something gets a `Dropper` in the same way. At last the class gets its `ClassSchema`, which is
   compared with the stored data before the first call.
"""

from collections.abc import Iterable, Mapping
from functools import cache, partial
from typing import Any

from quorate.replicated.encoding.dropped_fields import Dropper, check_dropped
from quorate.replicated.encoding.renamed_fields import Renamer
from quorate.replicated.encoding.shapes import Renames, Shape, describe
from quorate.replicated.encoding.stored_names import StoredNames
from quorate.replicated.fields import Field
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.gate import DECLARED


def checked_names(cls: type, stored_as: object) -> dict[str, str]:
    """The argument `stored_as` as a dict."""
    if isinstance(stored_as, Mapping) and all(
        _is_path(path) and _is_stored_name(name, path) for path, name in stored_as.items()
    ):
        return dict(stored_as)
    raise TypeError(
        f"stored_as of {cls.__name__} must map fields to their stored names, as in "
        f'{{"new_name": "old_name"}} or {{"users.new_name": "old_name"}}, not {stored_as!r:.80}'
    )


def checked_paths(cls: type, dropped: object) -> list[str]:
    """The argument `dropped` as a list."""
    if isinstance(dropped, Iterable) and not isinstance(dropped, str | Mapping):
        paths = list(dropped)
        if all(map(_is_path, paths)):
            return paths
    raise TypeError(
        f'dropped of {cls.__name__} must be a list of fields, as in ["users.phone", "old_table"], not {dropped!r:.80}'
    )


def checked_ids(cls: type, accept: object) -> list[str]:
    """The argument `accept` as a list."""
    if isinstance(accept, Iterable) and not isinstance(accept, str):
        ids = list(accept)
        if all(isinstance(change_id, str) for change_id in ids):
            return ids
    raise TypeError(f'accept of {cls.__name__} must be a list of ids, as in ["users.plan:6df08f"], not {accept!r:.80}')


def _is_path(path: object) -> bool:
    """Whether a text names a field, as "users" does, or a field of its records, as "users.phone" does."""
    if not isinstance(path, str):
        return False
    steps = path.split(".")
    return all(steps) and steps[0].isidentifier()


def _is_stored_name(name: object, path: str) -> bool:
    if not isinstance(name, str):
        return False
    if "." in path:  # A field of a record is stored under a name in JSON, which can be any text.
        return bool(name) and "." not in name
    return name.isidentifier()


def add_schema(cls: Any, fields: dict[str, Field], stored_as: dict[str, str]) -> None:
    """Tell the fields what is renamed or dropped inside their records, and record the class's schema."""
    label = cls.__name__
    # A class without a name is only a base. Its types may still be variables, so its paths cannot be followed yet.
    has_name = cls._quorate_name is not None
    stored = _by_stored_name(cls, fields)
    forms = {name: field.form() for name, field in stored.items()}
    dropped = [_from_stored_field(path, stored_as) for path in _inherited(cls, "_quorate_dropped")]

    # The class's own fields already have their stored names, which leaves the renamed fields inside records.
    renamed = [(_from_stored_field(path, stored_as), name) for path, name in stored_as.items() if "." in path]
    renames: Renames = ()
    if renamed and has_name:
        names = StoredNames(label, forms, renamed)
        _add_renamers(label, fields, names)
        dropped = [*map(names.stored_path, dropped)]
        renames = names.by_annotation()

    # The shape describes all that the class stores, under the stored names. That takes time, so we put it off until
    # `shape` is first called.
    shape = cache(partial(describe, cls._quorate_name or "", forms, dropped, renames))
    if dropped and has_name:
        _add_droppers(label, stored, shape())

    codecs = {name: field.codec for name, field in stored.items()}
    defaults = {name: stored[name].default for name, (kind, _) in forms.items() if kind == "value"}
    accepted = _inherited(cls, "_quorate_accept")
    cls._quorate_declared = ClassSchema(cls, shape, forms, renames, codecs, defaults, accepted)
    if has_name:
        DECLARED.add(cls._quorate_declared)  # The readiness check finds the program's classes there.


def _by_stored_name(cls: Any, fields: dict[str, Field]) -> dict[str, Field]:
    """The fields by their stored names. Raises TypeError if `stored_as` names no field, or gives two the same name."""
    label = cls.__name__
    if unknown := {name for name in cls._quorate_stored_as if "." not in name} - fields.keys():
        raise TypeError(
            f"{label} has no field {min(unknown)!r}, which stored_as names. Put the new name first, as in "
            'stored_as={"new_name": "old_name"}'
        )
    stored: dict[str, Field] = {}
    for field in fields.values():
        if stored.setdefault(field.stored_name, field) is not field:
            raise TypeError(f"two fields of {label} are stored as {field.stored_name!r}. Remove or rename one of them")
    return stored


def _inherited(cls: type, attribute: str) -> list[str]:
    return [item for base in cls.__mro__ for item in vars(base).get(attribute, ())]


def _from_stored_field(path: str, stored_as: dict[str, str]) -> str:
    """Turn "wallets.cents" into "accounts.cents", if the field `wallets` is stored as "accounts".

    A path without a dot stays as it is, because it names a dropped field, which the class no longer has.
    """
    first, dot, rest = path.partition(".")
    return (stored_as.get(first, first) + dot + rest) if dot else first


def _add_renamers(label: str, fields: dict[str, Field], names: StoredNames) -> None:
    """Give each field whose records have renamed fields a `Renamer`, which translates its rows in both directions."""
    for name, field in fields.items():
        row_type = names.shape.fields[field.stored_name].of[-1]  # For `Table[int, User]`, that is `User`.
        renamer = Renamer(names, row_type, f"{label}.{name}")
        if renamer.pairs:
            field.rename_with(renamer)


def _add_droppers(label: str, stored: dict[str, Field], shape: Shape) -> None:
    """Give each field whose records have dropped fields a `Dropper`, which removes those from the JSON of a row."""
    check_dropped(shape, label)
    for name, field in stored.items():
        if shape.dropped_in(name):
            field.drop_with(Dropper(shape, name))
