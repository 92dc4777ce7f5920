"""Tells whether a class could read a row, using only its stored shape.

A `ShapeReader` translates the shape of one field into a type of msgspec, and decodes rows with that type. So a row
costs one pass in C, and its error is the one that the class would give. Where msgspec has no type for a rule,
`_checked` makes a class that stands for a checking function.

A class may accept more than its shape says, and has stored notes about that (quorate/replicated/schema/coercions.py).
The notes are:

- CONVERTED: the program's own code sees the value first, so it may accept anything. A note that begins with SCHEMA
  comes with it, and is a digest of how the value is validated.
- LAX: Pydantic reads the value, and takes "7" for 7. The argument `is_lax` carries this to all inner types.
- FLAG: the enum is a `Flag`, so combinations of its members are valid too.
- LIMITED: msgspec enforces the constraints. A shape also lists constraints that nothing enforces.
- `enforced(...)`: Pydantic enforces this one constraint.
- RUST_ENGINE, PYTHON_ENGINE: some model in the row matches its patterns with that engine.

There are two kinds of reader. A *strict* one (`Strictness.WRITTEN`) takes only what the class writes, and its refusal
leads to a warning. A *lenient* one (any other strictness) may get an import refused, so it takes a value unless the
notes prove that the class would not. This is what a reader demands of a value:

    where the value is     strict                   lenient, follows models     lenient, AS_IN_0_6
    CONVERTED              as in the rows below     nothing (*)                 nothing
    in a Pydantic model    _MODEL_SCALARS, and      model_values.py, and the    _LAX_SCALARS, and
                           the constraints          enforced constraints        no constraints
    anywhere else          _SCALARS, and            _SCALARS, and the constraints only if LIMITED
                           the constraints

(*) unless the converting code belongs to a type such as `HttpUrl`, which Pydantic can check for us.

So for `age: int` in a model, a strict reader refuses "7", while a lenient one takes "7" and refuses "seven".
"""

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
"""The types in which Pydantic writes scalars. It differs from msgspec only for bytes and durations."""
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
"""The kinds that we can translate. Any other kind is just the name of a class, such as "HttpUrl"."""
_KEY_EXAMPLES: Final = {
    "int": f"{7:020}",
    "UUID": str(UUID(int=0xABC)),
    "date": "2026-03-01",
    "datetime": "2026-03-01T14:05:00.000000Z",
}


class Strictness(Enum):
    """Which rows a reader takes. Each takes at least those of the one before it."""

    WRITTEN = auto()
    """The rows that the class itself may write."""
    WITHIN_ALL_LIMITS = auto()
    """Also the rows that the class may convert, but every constraint of a model counts as enforced.

    An export uses this, because the cluster may have notes about more constraints by the time of the import.
    """
    CONVERTIBLE = auto()
    """All rows that the class may read. A model's constraint counts only if a note says that it is enforced."""
    AS_IN_0_6 = auto()
    """All rows that the `export` of release 0.6.0 took for readable. It knew less about Pydantic.

    The files of that release must still import, so an import has to know which unreadable rows they did not mark.
    """


class ShapeReader:
    """Reads the rows of one field of a class. `coercions` are the notes."""

    def __init__(self, shape: Shape, field: str, coercions: Set[CoercionNote], strictness: Strictness) -> None:
        self._shape, self._field, self._coercions, self._strictness = shape, field, coercions, strictness
        self._is_lenient = strictness is not Strictness.WRITTEN
        self._follows_models = strictness in (Strictness.WITHIN_ALL_LIMITS, Strictness.CONVERTIBLE)
        """Whether it imitates Pydantic closely, instead of going by the rough bounds of _LAX_SCALARS."""
        self._records: dict[Any, Any] = {}
        """The type for each record that has been translated, by the arguments of `_record`."""
        self.unchecked: set[str] = set()
        """The fields in which the reader has met a value that it could not check."""
        # Only a table has a type for its keys, so `keys` is empty for other fields.
        *keys, row = shape.fields[field].of
        self._keys: KeyCodec | None = None
        self._read_value: Callable[[bytes], Any] = bytes
        # A later release may have types that this one cannot make. Then any value or key passes.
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
            # That we cannot check the row is no proof that the class cannot read it.
            return "" if self._is_lenient else "It is nested too deeply to check"
        return ""

    def has_key(self, key: str) -> bool:
        """Whether a key is spelled as the table stores its keys. Any key passes if we do not know their type."""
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
        except TypeError, ValueError:
            return None

    def _has_note(self, how: str, location: str) -> bool:
        return (self._field, location, how) in self._coercions

    def _key_type(self, kind: Type) -> Any:
        """The Python type from which `KeyCodec` learns how the table spells its keys."""
        if kind.kind == "tuple":
            return GenericAlias(tuple, tuple(map(self._key_type, kind.of)))
        if not (members := _members(kind)):
            return _SCALARS.get(kind.kind)
        # A Flag or an enum that converts may have keys beyond its members, so only their type is checked.
        if self._has_note(FLAG, KEY) or (self._is_lenient and self._has_note(CONVERTED, KEY)):
            return type(members[0])
        return Enum("Key", {f"m{number}": member for number, member in enumerate(members)})

    def _type(self, kind: Type, location: str, *, is_lax: bool) -> Any:
        """Translate a type of the shape into a type of msgspec. is_lax: whether it is inside a Pydantic model.

        Every type is treated as a union, perhaps of one option. Its records, its enum members and its other options are
        translated separately, and then joined again.
        """
        if self._is_lenient and self._has_note(CONVERTED, location) and not self._has_only_model_types(kind, location):
            return Any
        is_lax |= self._has_note(LAX, location)
        records = [option.name for option in kind.options() if option.kind == "record"]
        tags = [{*self._shape.records[name].tags()} for name in records]
        # A tag is a field with one fixed value. msgspec demands it only in a union, where it tells the records apart.
        # So if all records here share exactly one such field, that field becomes required.
        shared = set.intersection(*tags) if len(tags) > 1 and not is_lax else set()
        options = [self._record(name, shared if len(shared) == 1 else (), is_lax=is_lax) for name in records]
        others = [option for option in kind.options() if option.kind not in ("record", "member")]
        options += [self._other_type(option, location, is_lax=is_lax) for option in others]
        if members := _members(kind):
            options.append(self._choice(members, location, is_lax=is_lax))
        return _union(options)

    def _other_type(self, kind: Type, location: str, *, is_lax: bool) -> Any:
        """The type for a scalar or a collection, from the first of three translations that applies."""
        if named := self._of_name(kind, location):
            return named
        if is_lax and (of_model := self._of_model(kind, location)):
            return of_model
        return self._limited(self._plain(kind, location, is_lax=is_lax), kind, location, is_lax=is_lax)

    def _schemas(self, location: str) -> set[str]:
        """The digests of the code that converts the values at a location."""
        return {
            how
            for field, at, how in self._coercions
            if (field, at) == (self._field, location) and how.startswith(SCHEMA)
        }

    def _has_only_model_types(self, kind: Type, location: str) -> bool:
        """Whether the only code that converts values here belongs to types that we can have Pydantic check."""
        # The location must have some digest, and each of its digests must be that of such a type.
        return self._follows_models and set() < self._schemas(location) <= _notes_of_model_types(kind)

    def _of_name(self, kind: Type, location: str) -> Any:
        """The type for a class of which the shape has only the name, such as `HttpUrl`; None for any other kind."""
        if kind.kind in _KNOWN_KINDS:
            return None
        if not self._is_lenient and kind.kind in TIME_ZONES:
            return Annotated[datetime, Meta(tz=TIME_ZONES[kind.kind] == "aware")]
        # This is Pydantic's check for the type of that name, or None if we have none.
        known = model_type(kind.kind, is_lenient=self._is_lenient)
        if self._is_lenient:
            # The program may have added a validator, or have its own class of that name. So we refuse a value only if
            # the type has digests, and the location has exactly the same ones.
            is_proven = known and self._follows_models and set() < known.notes == self._schemas(location)
            return _checked(known.check) if known and is_proven else Any

        def check(tree: Any) -> None:
            if known:
                known.check(tree)
            # The check of the bare type knows nothing of the field's constraints.
            if not known or kind.limits:
                self._note_unchecked(location, str(kind))

        return _checked(check)

    def _note_unchecked(self, location: str, what: str) -> None:
        """Add the field at a location to `unchecked`. what: the type or the constraint that could not be checked."""
        name = ".".join(filter(None, (self._field, location.removesuffix(KEYS))))
        self.unchecked.add(f"{name} ({what})")

    def _matches(self, location: str, pattern: str, text: str) -> bool | None:
        """Whether a text matches a field's pattern. If we cannot tell, return None and note it as unchecked."""
        # Rust's engine is the usual one, so its verdict is enough for a warning. Only a refusal needs proof.
        needs_proof = self._is_lenient
        trusts_rust = not self._has_note(PYTHON_ENGINE, ROW) and (self._has_note(RUST_ENGINE, ROW) or not needs_proof)
        if trusts_rust and (found := rust_matches(pattern, text)) is not None:
            return found
        if (found := any_engine_matches(pattern, text)) is None:
            self._note_unchecked(location, "its pattern")
        return found

    def _model_key(self, kind: Type, location: str) -> Any:
        """The type for the keys of a dict in a Pydantic model, which reads them from their texts."""
        # A lenient reader takes any key, unless it follows models and a note says that Pydantic reads these keys.
        if self._is_lenient and not (self._follows_models and self._has_note(LAX, location)):
            return str
        members = _members(kind)
        is_choice = len(members) == len(kind.options()) and {*map(type, members)} in ({str}, {int})
        # A key is always a text in JSON, so these are checked as Pydantic would read them from a text.
        if not self._is_lenient and kind.kind in ("bool", "float", "timedelta"):
            return _checked(partial(model_values.check_scalar, kind.kind, kind.limits))
        # A scalar, or a choice among only strings or only ints, is read like a value. Other keys stay unchecked.
        if (is_choice and not self._has_note(FLAG, location)) or not (
            kind.of or members or kind.kind in ("record", "None")
        ):
            return self._type(kind, location, is_lax=True)
        return _checked(lambda _: self._note_unchecked(location, "its keys"))

    def _choice(self, members: list[Any], location: str, *, is_lax: bool) -> Any:
        """The type for the members of an enum or a Literal, or Any if the class may convert other values to them."""
        kinds = {*map(type, members)}
        if kinds == {int} and self._has_note(FLAG, location):
            # No combination of members is above this number. msgspec's bounds must fit into 64 bits.
            all_bits = reduce(or_, members)
            return Annotated[int, Meta(ge=0, le=all_bits)] if 0 <= all_bits < 1 << 63 else int
        if is_lax and self._follows_models and int in kinds and kinds <= {str, int}:
            return _checked(partial(model_values.check_member, members))
        exact_kinds = {str} if is_lax and self._is_lenient else {str, int}  # Pydantic may convert "1" to the member 1.
        if kinds <= exact_kinds:
            return Literal[tuple(members)]
        # msgspec has no Literal for other members, such as floats.
        return Any if self._is_lenient else _checked(partial(_check_among, members))

    def _of_model(self, kind: Type, location: str) -> Any:
        """The type for a scalar in a Pydantic model, if no type of msgspec can stand for it; else None."""
        # Follow Pydantic's conversions, such as that of "7" to 7.
        if self._follows_models and kind.kind in model_values.KINDS:
            limits, matches = self._enforced(kind, location), partial(self._matches, location)
            return _checked(partial(model_values.check_scalar, kind.kind, limits, matches=matches))
        # msgspec would ignore the constraints of a Decimal, and take NaN.
        if not self._is_lenient and kind.kind == "Decimal":
            return _checked(partial(model_values.check_own_decimal, kind.limits))
        return None

    def _enforced(self, kind: Type, location: str) -> dict[str, str]:
        """The constraints that a Pydantic model checks on a stored value."""
        return {
            name: text
            for name, text in kind.limits.items()
            if self._strictness is Strictness.WITHIN_ALL_LIMITS
            or self._has_note(enforced(kind.kind, name, text), location)
        }

    def _plain(self, kind: Type, location: str, *, is_lax: bool) -> Any:
        """The type for a collection or a scalar, without its constraints. A set is a list in JSON."""
        parts = tuple(self._type(part, location, is_lax=is_lax) for part in kind.of)
        if kind.kind == "dict":
            return GenericAlias(dict, (self._model_key(kind.of[0], location + KEYS) if is_lax else parts[0], parts[1]))
        if kind.kind in ("list", "set", "tuple"):
            return GenericAlias(tuple if kind.kind == "tuple" else list, parts)
        of_model = _LAX_SCALARS if self._is_lenient else _MODEL_SCALARS
        return (of_model if is_lax else _SCALARS).get(kind.kind, Any)

    def _limited(self, plain: Any, kind: Type, location: str, *, is_lax: bool) -> Any:
        """Add to the type `plain` those constraints of `kind` that this reader enforces."""
        texts = kind.limits
        if is_lax and self._follows_models and kind.kind in ("list", "set", "dict"):
            texts = self._enforced(kind, location)
            if kind.kind != "list":  # Pydantic counts after it has merged equal items.
                texts.pop("max_length", None)
        # Nothing proves that the class enforces them. A model's scalars are checked in `_of_model`, if at all.
        elif self._is_lenient and (is_lax or not self._has_note(LIMITED, location)):
            texts = {}
        if not texts:
            return plain
        # This pattern is not msgspec's, which would match it with Python's `re` (see patterns.py).
        if "pattern" in texts and plain is str and (is_lax or not self._has_note(LIMITED, location)):
            return _checked(partial(model_values.check_own_text, texts, partial(self._matches, location)))
        try:
            # A shape has each limit as Python's text for it, such as "5" or "True".
            limits = {
                name: text if name == "pattern" else msgspec.json.decode(text.lower()) for name, text in texts.items()
            }
            # Making a decoder raises now if msgspec does not support the constraints for this type.
            return msgspec.json.Decoder(Annotated[plain, Meta(**limits)]).type  # type: ignore[arg-type]
        except TypeError, ValueError, re.error:  # Only Pydantic has this constraint.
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
            step = record.key_of(field)
            kind = self._type(record.fields[step], field, is_lax=is_lax)
            default = msgspec.NODEFAULT if step in required else None
            # A stored name need not be an identifier, so the Struct's own names are just numbers.
            fields.append((f"f{number}", kind, msgspec.field(name=field, default=default)))
        # Old rows may still have a field that the class has declared as dropped, so unknown members must pass.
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
    """The values of the enum or the Literal in a type; empty if it has none."""
    return [msgspec.json.decode(option.name) for option in kind.options() if option.kind == "member"]


def _notes_of_model_types(kind: Type) -> set[str]:
    """The digests that the types such as `HttpUrl` within this type have if nothing was added to them."""
    known = None if kind.of or kind.kind in _KNOWN_KINDS else model_type(kind.kind)
    return known.notes if known else {note for part in kind.of for note in _notes_of_model_types(part)}


def _key_example(kind: Type) -> str:
    """A stored key of this type, for a message that shows the right spelling."""
    if kind.kind == "tuple":
        return "#".join(map(_key_example, kind.of))
    if members := _members(kind):
        return KeyCodec(type(members[0]), "").encode(members[0])
    return _KEY_EXAMPLES.get(kind.kind, "ann")


class _Checked:
    """Stands for a type that msgspec lacks. `check` raises ValueError for a value that does not fit."""

    check: ClassVar[Callable[[Any], None]]


def _checked(check: Callable[[Any], None]) -> Any:
    """Make a type that msgspec does not know, so that it hands each value to `_read_checked`, and so to `check`."""
    return type("Checked", (_Checked,), {"check": staticmethod(check)})


def _read_checked(kind: type[_Checked], tree: Any) -> _Checked:
    """msgspec's `dec_hook` for the types of `_checked`. It has to return an instance, which nobody uses."""
    kind.check(tree)
    return kind()


def _check_among(members: list[Any], tree: Any) -> None:
    if tree not in members:
        raise ValueError(f"Expected one of {', '.join(map(repr, members))}")


def _either(options: list[Any]) -> Any:
    """The type for a union that msgspec refuses, or for a record within itself."""
    return _checked(partial(_check_either, options))


def _union(options: list[Any]) -> Any:
    """A union of msgspec if it supports these options together, or else a type that tries them one by one."""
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
