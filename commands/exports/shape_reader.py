"""Reads rows by a stored shape, in place of the class.

The shape becomes a type of msgspec. So a row costs one pass in C, and its error is the one that the class would give.

The class may accept more than its shape says, and has stored notes on where (quorate/replicated/schema/coercions.py).
A strict reader takes only what the class writes, so for `age: int` it refuses "7". A lenient one follows the notes. If
they say that Pydantic reads the field, which we call *lax*, it takes "7" and refuses only "seven". Where msgspec has no
type for a rule, `_checked` makes a class that stands for a function.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Set
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from functools import partial, reduce
from operator import or_
from types import GenericAlias
from typing import Annotated, Any, ClassVar, Final, Literal, Union
from uuid import UUID

import msgspec
from msgspec import Meta

from commands.exports import model_values
from commands.exports.model_types import TIME_ZONES, model_type
from commands.exports.patterns import any_engine_matches, rust_matches
from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.schema.coercions import (
    CONVERTED,
    FLAG,
    KEY,
    KEYS,
    LAX,
    LIMITED,
    PYTHON_ENGINE,
    ROW,
    RUST_ENGINE,
    SCHEMA,
    CoercionNote,
    enforced,
)

_SCALARS: Final[dict[str, Any]] = {"None": None} | {
    cls.__name__: cls for cls in (bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta)
}
_MODEL_SCALARS: Final = _SCALARS | {"bytes": str, "timedelta": float | Annotated[str, Meta(pattern="^-?P")]}
"""What Pydantic writes."""
_NUMBER_LIKE: Final[Any] = bool | float | Annotated[str, Meta(pattern=r"(?i)\d|inf|nan")]
_LAX_SCALARS: Final[dict[str, Any]] = {
    **dict.fromkeys(("int", "float", "date", "datetime", "time", "timedelta"), _NUMBER_LIKE),
    "Decimal": _NUMBER_LIKE | list[Any],
    "bool": bool | float | Annotated[str, Meta(pattern="(?i)^([01tfyn]|true|false|yes|no|on|off)$")],
    "str": str | float,
    "bytes": str,
    "UUID": Annotated[str, Meta(min_length=32)],
    "None": None,
}
"""A rough bound on what Pydantic takes for each type. model_values.py has a close one."""
_KNOWN_KINDS: Final = {*_SCALARS, "any", "record", "member", "list", "set", "tuple", "dict"}
_KEY_EXAMPLES: Final = {
    "int": f"{7:020}",
    "UUID": str(UUID(int=0xABC)),
    "date": "2026-03-01",
    "datetime": "2026-03-01T14:05:00.000000Z",
}


class Strictness(Enum):
    """Which rows a reader takes. Each takes at least those of the one before it."""

    WRITTEN = auto()
    """Those that the class itself may write."""
    WITHIN_ALL_LIMITS = auto()
    """Also those that the class may convert, unless they break a constraint that a model may enforce."""
    CONVERTIBLE = auto()
    """All that the class may read."""
    AS_IN_0_6 = auto()
    """All that the `export` of release 0.6.0 took for readable. It knew less about Pydantic."""


class ShapeReader:
    """Reads one field of a class."""

    def __init__(self, shape: Shape, field: str, coercions: Set[CoercionNote], strictness: Strictness) -> None:
        self._shape, self._field, self._coercions, self._strictness = shape, field, coercions, strictness
        self._is_lenient = strictness is not Strictness.WRITTEN
        self._follows_models = strictness in (Strictness.WITHIN_ALL_LIMITS, Strictness.CONVERTIBLE)
        """Whether it imitates Pydantic closely, instead of going by the rough bounds of _LAX_SCALARS."""
        self._records: dict[Any, Any] = {}
        self.unchecked: set[str] = set()
        """The fields in which the reader has met a value that it could not check."""
        *keys, row = shape.fields[field].of
        self._keys: KeyCodec | None = None
        self._read_value: Callable[[bytes], Any] = bytes
        # A later release may have types that this one cannot make.
        with suppress(TypeError, ValueError):
            self._read_value = msgspec.json.Decoder(self._type(row, ROW, is_lax=False), dec_hook=_read_checked).decode
        with suppress(TypeError, ValueError):
            self._keys = KeyCodec(self._key_type(keys[0]), field) if keys else None

    def why_not(self, key: str, value: bytes) -> str:
        """Why a row does not fit; "" if it does. key: what follows the table's prefix."""
        if not self.has_key(key):
            kind = self._shape.fields[self._field].of[0]
            return f"Expected a key of type `{kind}`, spelled like {_key_example(kind)}"
        try:
            self._read_value(value)
        except (msgspec.DecodeError, ValueError) as error:
            return str(error)
        except RecursionError:
            return "" if self._is_lenient else "It is nested too deeply to check"
        return ""

    def has_key(self, key: str) -> bool:
        """Whether a key is spelled as the table stores its keys."""
        try:
            if self._keys:
                self._keys.decode(key)
        except TypeError:
            return False
        return True

    def stored_key(self, typed: str) -> str | None:
        """The stored spelling of a key as a person writes it; None if the table can have no such key."""
        try:
            return self._keys.encode_typed(typed) if self._keys else None
        except (TypeError, ValueError):
            return None

    def _has_note(self, how: str, place: str) -> bool:
        return (self._field, place, how) in self._coercions

    def _key_type(self, kind: Type) -> Any:
        if kind.kind == "tuple":
            return GenericAlias(tuple, tuple(map(self._key_type, kind.of)))
        if not (members := _members(kind)):
            return _SCALARS.get(kind.kind)
        if self._has_note(FLAG, KEY) or (self._is_lenient and self._has_note(CONVERTED, KEY)):
            return type(members[0])
        return Enum("Key", {f"m{number}": member for number, member in enumerate(members)})

    def _type(self, kind: Type, place: str, *, is_lax: bool) -> Any:
        """The type of msgspec for a type of the shape. is_lax: whether it is inside a Pydantic model."""
        if self._is_lenient and self._has_note(CONVERTED, place) and not self._has_only_model_types(kind, place):
            return Any
        is_lax |= self._has_note(LAX, place)
        records = [option.name for option in kind.options() if option.kind == "record"]
        tags = [{*self._shape.records[name].tags()} for name in records]
        # msgspec needs the tag of a record only in a union.
        shared = set.intersection(*tags) if len(tags) > 1 and not is_lax else set()
        options = [self._record(name, shared if len(shared) == 1 else (), is_lax=is_lax) for name in records]
        others = [option for option in kind.options() if option.kind not in ("record", "member")]
        options += [self._other_type(option, place, is_lax=is_lax) for option in others]
        if members := _members(kind):
            options.append(self._choice(members, place, is_lax=is_lax))
        return _union(options)

    def _other_type(self, kind: Type, place: str, *, is_lax: bool) -> Any:
        """The type for a scalar or a collection."""
        if named := self._of_name(kind, place):
            return named
        if is_lax and (of_model := self._of_model(kind, place)):
            return of_model
        return self._limited(self._plain(kind, place, is_lax=is_lax), kind, place, is_lax=is_lax)

    def _schemas(self, place: str) -> set[str]:
        return {
            how for field, at, how in self._coercions if (field, at) == (self._field, place) and how.startswith(SCHEMA)
        }

    def _has_only_model_types(self, kind: Type, place: str) -> bool:
        """Whether the only code that converts values here belongs to types that we can have Pydantic check."""
        return self._follows_models and set() < self._schemas(place) <= _notes_of_model_types(kind)

    def _of_name(self, kind: Type, place: str) -> Any:
        """The type for a class that msgspec does not know; None for any other."""
        if kind.kind in _KNOWN_KINDS:
            return None
        if not self._is_lenient and kind.kind in TIME_ZONES:
            return Annotated[datetime, Meta(tz=TIME_ZONES[kind.kind] == "aware")]
        known = model_type(kind.kind, is_lenient=self._is_lenient)
        if self._is_lenient:
            is_proven = known and self._follows_models and set() < known.notes == self._schemas(place)
            return _checked(known.check) if known and is_proven else Any

        def check(tree: Any) -> None:
            if known:
                known.check(tree)
            if not known or kind.limits:
                self._note_unchecked(place, str(kind))

        return _checked(check)

    def _note_unchecked(self, place: str, what: str) -> None:
        name = ".".join(filter(None, (self._field, place.removesuffix(KEYS))))
        self.unchecked.add(f"{name} ({what})")

    def _matches(self, place: str, pattern: str, text: str) -> bool | None:
        # Rust's engine is the usual one, so its verdict is enough for a warning. Only a refusal needs proof.
        needs_proof = self._is_lenient
        trusts_rust = not self._has_note(PYTHON_ENGINE, ROW) and (self._has_note(RUST_ENGINE, ROW) or not needs_proof)
        if trusts_rust and (found := rust_matches(pattern, text)) is not None:
            return found
        if (found := any_engine_matches(pattern, text)) is None:
            self._note_unchecked(place, "its pattern")
        return found

    def _model_key(self, kind: Type, place: str) -> Any:
        """The type for the keys of a dict in a Pydantic model, which reads them from their texts."""
        if self._is_lenient and not (self._follows_models and self._has_note(LAX, place)):
            return str
        members = _members(kind)
        is_choice = len(members) == len(kind.options()) and {*map(type, members)} in ({str}, {int})
        if not self._is_lenient and kind.kind in ("bool", "float", "timedelta"):
            return _checked(partial(model_values.check_scalar, kind.kind, kind.limits))
        if (is_choice and not self._has_note(FLAG, place)) or not (
            kind.of or members or kind.kind in ("record", "None")
        ):
            return self._type(kind, place, is_lax=True)
        return _checked(lambda _: self._note_unchecked(place, "its keys"))

    def _choice(self, members: list[Any], place: str, *, is_lax: bool) -> Any:
        kinds = {*map(type, members)}
        if kinds == {int} and self._has_note(FLAG, place):
            all_bits = reduce(or_, members)
            return Annotated[int, Meta(ge=0, le=all_bits)] if 0 <= all_bits < 1 << 63 else int
        if is_lax and self._follows_models and int in kinds and kinds <= {str, int}:
            return _checked(partial(model_values.check_member, members))
        exact_kinds = {str} if is_lax and self._is_lenient else {str, int}  # Pydantic may convert "1" to the member 1.
        return Literal[tuple(members)] if kinds <= exact_kinds else Any

    def _of_model(self, kind: Type, place: str) -> Any:
        """The type for a scalar in a Pydantic model, if no type of msgspec can stand for it; else None."""
        if self._follows_models and kind.kind in model_values.KINDS:
            limits, matches = self._enforced(kind, place), partial(self._matches, place)
            return _checked(partial(model_values.check_scalar, kind.kind, limits, matches=matches))
        if not self._is_lenient and kind.kind == "Decimal":
            return _checked(partial(model_values.check_own_decimal, kind.limits))
        return None

    def _enforced(self, kind: Type, place: str) -> dict[str, str]:
        """The constraints that a Pydantic model checks on a stored value."""
        return {
            name: text
            for name, text in kind.limits.items()
            if self._strictness is Strictness.WITHIN_ALL_LIMITS
            or self._has_note(enforced(kind.kind, name, text), place)
        }

    def _plain(self, kind: Type, place: str, *, is_lax: bool) -> Any:
        parts = tuple(self._type(part, place, is_lax=is_lax) for part in kind.of)
        if kind.kind == "dict":
            return GenericAlias(dict, (self._model_key(kind.of[0], place + KEYS) if is_lax else parts[0], parts[1]))
        if kind.kind in ("list", "set", "tuple"):
            return GenericAlias(tuple if kind.kind == "tuple" else list, parts)
        of_model = _LAX_SCALARS if self._is_lenient else _MODEL_SCALARS
        return (of_model if is_lax else _SCALARS).get(kind.kind, Any)

    def _limited(self, plain: Any, kind: Type, place: str, *, is_lax: bool) -> Any:
        texts = kind.limits
        if is_lax and self._follows_models and kind.kind in ("list", "set", "dict"):
            texts = self._enforced(kind, place)
            if kind.kind != "list":  # Pydantic counts after it has merged equal items.
                texts.pop("max_length", None)
        elif self._is_lenient and (is_lax or not self._has_note(LIMITED, place)):
            texts = {}
        if not texts:
            return plain
        if "pattern" in texts and plain is str and (is_lax or not self._has_note(LIMITED, place)):
            return _checked(partial(model_values.check_own_text, texts, partial(self._matches, place)))
        try:
            limits = {
                name: text if name == "pattern" else msgspec.json.decode(text.lower()) for name, text in texts.items()
            }
            return msgspec.json.Decoder(Annotated[plain, Meta(**limits)]).type  # type: ignore[arg-type]
        except (TypeError, ValueError, re.error):  # Only Pydantic has this constraint.
            return plain

    def _record(self, name: str, tags: Collection[str], *, is_lax: bool) -> Any:
        """A Struct for a record. tags: the fields that it must have, to tell it from the others in its union."""
        key = name, is_lax, *tags
        if key in self._records:
            return self._records[key]
        record = self._shape.records[name]
        # A record may hold itself. Its fields then get this stand-in, whose list we fill when the Struct exists.
        itself: list[Any] = []
        self._records[key] = _either(itself)
        required = {*record.required, *tags}
        fields = []
        for number, field in enumerate(record.positions or record.fields):
            place = record.place_of(field)
            kind = self._type(record.fields[place], field, is_lax=is_lax)
            default = msgspec.NODEFAULT if place in required else None
            fields.append((f"f{number}", kind, msgspec.field(name=field, default=default)))
        has_dropped = any(holder == name for holder, _ in self._shape.dropped_in(self._field))
        self._records[key] = msgspec.defstruct(
            "Record",
            fields,
            kw_only=True,
            array_like=record.positions is not None,
            forbid_unknown_fields=record.forbids_unknown and not has_dropped,
        )
        itself.append(self._records[key])
        return self._records[key]


def _members(kind: Type) -> list[Any]:
    return [msgspec.json.decode(option.name) for option in kind.options() if option.kind == "member"]


def _notes_of_model_types(kind: Type) -> set[str]:
    known = None if kind.of or kind.kind in _KNOWN_KINDS else model_type(kind.kind)
    return known.notes if known else {note for part in kind.of for note in _notes_of_model_types(part)}


def _key_example(kind: Type) -> str:
    if kind.kind == "tuple":
        return "#".join(map(_key_example, kind.of))
    if members := _members(kind):
        return KeyCodec(type(members[0]), "").encode(members[0])
    return _KEY_EXAMPLES.get(kind.kind, "ann")


class _Checked:
    """Stands for a type that msgspec lacks. `check` raises ValueError for a value that does not fit."""

    check: ClassVar[Callable[[Any], None]]


def _checked(check: Callable[[Any], None]) -> Any:
    return type("Checked", (_Checked,), {"check": staticmethod(check)})


def _read_checked(kind: type[_Checked], tree: Any) -> _Checked:
    kind.check(tree)
    return kind()


def _either(options: list[Any]) -> Any:
    """The type for a union that msgspec refuses, or for a record within itself."""
    return _checked(partial(_check_either, options))


def _union(options: list[Any]) -> Any:
    if len(options) == 1:
        return options[0]
    try:
        return msgspec.json.Decoder(Union[tuple(options)]).type  # noqa: UP007 - their number varies
    except TypeError:
        return _either(options)


def _check_either(options: list[Any], tree: Any) -> None:
    errors = []
    for option in options:
        try:
            msgspec.convert(tree, option, str_keys=True, dec_hook=_read_checked)
        except msgspec.ValidationError as error:
            errors.append(str(error))
        else:
            return
    raise ValueError(f"({', or '.join(dict.fromkeys(errors))})")
