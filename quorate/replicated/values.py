"""Values as JSON.  A value is stored only if it reads back as it was.

A record is an instance of a dataclass, an attrs class, a msgspec Struct or a Pydantic model.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache
from typing import Any

import attrs
import msgspec

SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_FAILURES = (msgspec.MsgspecError, TypeError, ValueError, RecursionError)


def _is_model(kind: type) -> bool:
    """Recognises Pydantic without importing it."""
    return hasattr(kind, "model_validate_json")


def _dump_model(value: Any) -> Any:
    if _is_model(type(value)):
        return value.model_dump(mode="json", by_alias=False, round_trip=True, warnings=False)
    raise TypeError(f"{type(value).__name__} has no JSON form; use a dataclass, or an attrs, msgspec or Pydantic class")


def _load_model(kind: Any, tree: Any) -> Any:
    if kind is object:
        return tree
    if not _is_model(kind):
        raise TypeError(f"{kind} has no JSON form")
    return kind.model_validate_json(to_json(tree), **_by_name(kind))


@lru_cache(maxsize=1024)
def _by_name(kind: Any) -> dict[str, bool]:
    """Rows have the names of fields, since an alias may work in one direction only.  The option is new in 2.11."""
    has_option = "by_name" in inspect.signature(kind.model_validate_json).parameters
    return {"by_name": True, "by_alias": False} if has_option else {}


to_json = msgspec.json.Encoder(enc_hook=_dump_model).encode


class ValueCodec:
    """Encodes and decodes the values of one field.  `label` names the field in errors."""

    def __init__(self, annotation: Any, label: str) -> None:
        self.label = label
        try:
            self._decode = msgspec.json.Decoder(annotation, dec_hook=_load_model).decode
        except TypeError as error:
            raise TypeError(f"{label}: {error}") from None

    def decode(self, raw: bytes, key: str) -> Any:
        """The value that is stored at a key."""
        try:
            return self._decode(raw)
        except (msgspec.DecodeError, ValueError) as error:
            raise TypeError(
                f"{self.label} cannot read {key!r}: {_one_line(error)}; "
                "give a new field a default, and a field with a new type a new name"
            ) from None

    def encode(self, value: Any) -> bytes:
        """The value's JSON.  Raises TypeError unless that reads back as the value."""
        try:
            raw = to_json(value)
        except _FAILURES as error:
            raise self._refusal(error) from None
        self.check_reads_back(value, raw)
        return raw

    def check_reads_back(self, value: Any, raw: bytes) -> None:
        """Raises TypeError unless these bytes decode to this value."""
        try:
            _check_same(value, self._decode(raw), "$")
        except _FAILURES as error:
            raise self._refusal(error) from None

    def _refusal(self, error: Exception) -> TypeError:
        hint = " (JSON has null for None, NaN and infinity)" if "`float`, got `null`" in str(error) else ""
        return TypeError(f"{self.label} cannot store this value: {_one_line(error)}{hint}")


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())


@lru_cache(maxsize=1024)
def _field_names(kind: Any) -> tuple[str, ...] | None:
    """The fields of a record's class; None for any other class."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    if attrs.has(kind):
        return tuple(field.name for field in attrs.fields(kind))
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    return tuple(kind.model_fields) if _is_model(kind) else None


def _check_same(value: Any, back: Any, path: str) -> None:
    """Compare field by field, since a record's own `==` may skip fields or compare identities."""
    kind: Any = type(value)
    if kind in SCALARS and value == back:
        return
    names = _field_names(kind)
    if names is not None and kind is type(back):
        for name in getattr(value, "__dict__", ()):
            if name not in names and not hasattr(back, name):
                raise TypeError(f"{kind.__name__} has no field {name!r}")
        for name in names:
            _check_same(getattr(value, name), getattr(back, name), f"{path}.{name}")
    elif isinstance(value, dict) and isinstance(back, dict) and value.keys() == back.keys():
        for key, item in value.items():
            _check_same(item, back[key], f"{path}[...]")
    elif isinstance(value, list | tuple) and isinstance(value, type(back)) and len(value) == len(back):
        for item, other in zip(value, back, strict=True):
            _check_same(item, other, f"{path}[...]")
    # A time in the hour that repeats in autumn equals no time of another zone.
    elif value != back and not (isinstance(value, datetime) and isinstance(back, datetime)):
        raise TypeError(f"{value!r:.80} would be read back as {back!r:.80} - at `{path}`")


def nested(value: Any) -> Iterator[Any]:
    """Every record and collection in a value, at any depth."""
    kind: Any = type(value)
    if (names := _field_names(kind)) is not None:
        items = [getattr(value, name, None) for name in names]
    elif isinstance(value, dict | list | tuple | set | frozenset):
        items = list(value.values() if isinstance(value, dict) else value)
    else:
        return
    yield value
    for item in items:
        yield from nested(item)


def copy_data(value: Any) -> Any:
    """A deep copy of records and built-in collections.  Any other object is shared."""
    kind: Any = type(value)
    if kind in SCALARS:
        return value
    if kind is dict:
        return {key: copy_data(item) for key, item in value.items()}
    if kind in (list, tuple):
        return kind(map(copy_data, value))
    if kind in (set, bytearray) or isinstance(value, dict | list | tuple) or _field_names(kind) is not None:
        try:
            return copy.deepcopy(value)
        except TypeError:
            pass  # It holds a socket, a lock or the like, so it is not data.
    return value
