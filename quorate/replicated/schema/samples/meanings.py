"""Says what a row means, in a form that can be saved and compared after its class has changed.

The *meaning* of a row is the JSON of the Python values that a method would see, and is mostly the same as the stored
row. But defaults are filled in, and a member of an enum has its name beside its value. So the row `{"role": 2}` may
mean `{"role": "<ADMIN: 2>", "plan": "free"}`. We read a record's attributes ourselves, because its serializers could
hide a change in those values.

`meaning_of` makes a meaning, `shown` spells one in a finding, and `is_same` compares a saved value with a new one. The
last two functions tell a constant default from one that the next run would not see again.
"""

from __future__ import annotations

import inspect
import json
import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import suppress
from decimal import Decimal
from enum import Enum, Flag
from math import isfinite
from typing import Any, Final, cast, get_args

import msgspec

from quorate.replicated.encoding.values import field_names, nested, to_json
from quorate.replicated.schema.generated_values import RANDOM_ID, is_near_today
from quorate.replicated.schema.samples.trees import ABSENT, text_of

VARIES: Final = "<varies>"
"""Stands for a value that differs at each read or each start."""

_MEMBER: Final = re.compile(r"<([^:]*): (.+)>").fullmatch
"""Takes the meaning of a member apart, such as "<ADMIN: 2>", or "<READ|WRITE: 3>" for a flag."""


class _TextWithValue(str):
    """A text in a meaning that still has the member or the number for which it stands.

    Only a meaning that this process has made has these, and one from the file has plain texts. `is_same` needs the
    object to look up the enum's other members, or to compare numbers.
    """

    value: Any


def _text(text: str, value: Any) -> _TextWithValue:
    made = _TextWithValue(text)
    made.value = value
    return made


def meaning_of(value: Any, enums: tuple[type[Enum], ...] = ()) -> Any:
    """Return the meaning of a decoded value.

    enums: with `use_enum_values`, Pydantic keeps a member's value in place of the member. These are then the enums of
    the field, by which we find the member again.
    """
    kind: Any = type(value)
    if kind in (str, int, bool) and not enums:
        return value
    # Only a record has field names. An enum may derive from a dataclass or a tuple, but still counts as an enum.
    if (names := field_names(kind)) is not None and not isinstance(value, Enum):
        return _of_record(value, names)
    if isinstance(value, Mapping):
        pairs = ((meaning_of(key, enums), meaning_of(item, enums)) for key, item in value.items())
        return {key if isinstance(key, str) else text_of(key): item for key, item in pairs}
    if isinstance(value, list | tuple | deque | Set) and not isinstance(value, Enum):
        items = [meaning_of(item, enums) for item in value]
        return sorted(items, key=sort_key) if isinstance(value, Set) else items
    for enum in enums:
        with suppress(ValueError):
            return _of_scalar(enum(value))
    return _of_scalar(value)


def _of_record(record: Any, names: tuple[str, ...]) -> Any:
    """Return the meaning of a record whose fields have these names in Python."""
    values = {name: getattr(record, name, msgspec.UNSET) for name in names}
    # For a Pydantic model, we leave out the excluded fields, because they are never stored.
    if hasattr(record, "model_config"):
        uses_enum_values = record.model_config.get("use_enum_values")
        fields = {
            name: meaning_of(values[name], (*_enums_in(field.annotation),) if uses_enum_values else ())
            for name, field in type(record).model_fields.items()
            if not field.exclude
        }
        # A RootModel is stored as the value of its only field.
        return fields["root"] if record.__pydantic_root_model__ else fields
    # A msgspec Struct is described as it is stored: with its tag, under its encoded names, or as an array.
    if config := getattr(record, "__struct_config__", None):
        tag = {} if config.tag is None else {config.tag_field: config.tag}
        values = tag | dict(zip(record.__struct_encode_fields__, values.values(), strict=True))
        if config.array_like:
            return meaning_of([*values.values()])
    return {name: meaning_of(value) for name, value in values.items() if value is not msgspec.UNSET}


def _enums_in(annotation: Any) -> Iterator[type[Enum]]:
    if isinstance(annotation, type(Enum)):
        yield annotation
    for argument in get_args(annotation):
        yield from _enums_in(argument)


def _of_scalar(value: Any) -> Any:
    if isinstance(value, Enum):
        names = sorted(str(member.name) for member in value) if isinstance(value, Flag) else [value.name]
        return _text(f"<{'|'.join(names)}: {to_json(value).decode()}>", value)
    if isinstance(value, bytes | bytearray):
        return repr(bytes(value))  # This is the same whether the row has them as base64 or as text.
    # JSON has no exact form for these numbers, so they become texts.
    if isinstance(value, Decimal) or (isinstance(value, float) and not isfinite(value)):
        return _text(str(value), value)
    try:
        return msgspec.json.decode(to_json(value))
    except TypeError:
        # The value has no JSON, so its text has to do. A memory address would differ in each process.
        return re.sub(r"<.* at 0x\w+>", "<object>", str(value))


def member_names(meaning: Any) -> list[str]:
    """The name of a member, or the names in a flag.  Any other meaning has none."""
    found = _MEMBER(meaning) if isinstance(meaning, str) else None
    return found[1].split("|") if found else []


def without_name(meaning: Any) -> Any:
    """Return the stored value of a member, such as 2 for "<ADMIN: 2>". Any other meaning stays as it is."""
    if isinstance(meaning, str) and (found := _MEMBER(meaning)):
        with suppress(ValueError):
            return json.loads(found[2])
    return meaning


def sort_key(meaning: Any) -> str:
    """Orders the items of a set or the keys of a dict, whatever their members are called."""
    return str(without_name(meaning))


def shown(*values: Any) -> str:
    """Spell values for a finding. Markers and members such as <ADMIN: 2> get no quotes, and long texts are cut."""
    texts = [value if value in (ABSENT, VARIES) or member_names(value) else text_of(value) for value in values]
    return " and ".join(text if len(text) <= 60 else f"{text[:20]}... ({len(text)} characters)" for text in texts)


def is_same(old: Any, new: Any, old_names: Collection[str]) -> bool:
    """Whether a value from the file (`old`) and the value that the class now reads (`new`) mean the same.

    A member may be renamed, as from `<GUEST: 2>` to `<VISITOR: 2>`. But it must not get one of `old_names`, which are
    the names that the enum's members had, because then two members have been mixed up. For an old `<GUEST: 2>`:

        new             the enum now has        the same?
        <VISITOR: 2>    no GUEST                yes, the member was renamed
        <ADMIN: 2>      GUEST = 3               no, the old name stands for another value
        <USER: 2>       no GUEST                no, if USER is among `old_names`
        <GUEST: 3>      GUEST = 3               yes, as when the row lacks the field and GUEST is its default
    """
    # If `new` stands for a member or a Decimal, it is a `_TextWithValue`, and `value` is that object.
    # `names` are those in `old`: one for a member, any number for a flag, and none for any other value.
    value, names = getattr(new, "value", None), member_names(old)
    if isinstance(value, Enum) and names:
        members = type(value).__members__
        # These are the members that the old names stand for today.
        kept: list[Any] = [members[name] for name in names if name in members]
        is_flag = isinstance(value, Flag)
        if not all(member in cast("Flag", value) if is_flag else member is value for member in kept):
            return False  # An old name still exists, but now stands for another value.
        if any(name in old_names and members[name] not in kept for name in member_names(new) if name):
            return False  # The value has got the name of another old member.
        # All old names still stand for this member, and a flag has gained none, so its value does not matter.
        # Otherwise something was renamed, and the comparison of the values below decides.
        if len(kept) == len(names) == len(member_names(new)):
            return True
    # "1.5" and "1.50" are the same number.
    if isinstance(value, Decimal) and old != new:
        with suppress(ArithmeticError):
            return Decimal(str(old)) == value
    old, new = without_name(old), without_name(new)
    # To `==`, True is 1.
    return bool(old == new) and isinstance(old, bool) == isinstance(new, bool)


def looks_generated(meaning: Any, row: Any = None) -> bool:
    """Whether a value looks like a random UUID or a time near today, so that the next run would see another.

    row: the decoded row that holds it. A UUID that the source of the row's classes spells out is a constant.
    """
    # This comes first, because the start of a UUID such as 03420327-… reads as a date.
    if RANDOM_ID.search(str(meaning)):
        return not is_literal(meaning, row)
    return is_near_today(meaning)


def is_literal(default: Any, row: Any) -> bool:
    """Whether a default is surely a constant, and so is no secret and will be the same at the next run.

    default: the meaning of a value that the class has filled in. row: the decoded row that holds it.

    An empty value, a bool and a member always pass, and so does VARIES, which is neither shown nor compared. Any other
    value must be spelled out after a "=", a "(" or a "[", as in `plan: str = "free"` or `Field(7)`. We look for it in
    the modules that define the records in `row` and their bases.
    """
    if not default or default in (True, VARIES) or member_names(default):
        return True
    for kind in {base for part in nested(row) for base in type(part).__mro__ if field_names(base)}:
        with suppress(OSError, TypeError):
            source = inspect.getsource(inspect.getmodule(kind) or kind)
            if re.search(rf"""[=([] ?["']?{re.escape(str(default))}(?![\w.])""", source):
                return True
    return False
