"""Watches what a method changes when a command has called it.

A query must change nothing. A command that changes something and then raises draws a warning. The caller may have
changed the same objects, so the stored rows cannot show either. Only the objects that the inner method is handed are
compared, because a command may call a method for each row of a large table.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import msgspec

from quorate.replicated.encoding.alignment import is_dump_of, parse
from quorate.replicated.encoding.values import SCALARS, field_names, nested, to_json
from quorate.replicated.tables.rows import ABSENT, Rows
from transport.telemetry.logs import logger

_WATCHED_VALUES_MAX: Final = 32
_WATCHED_BYTES_MAX: Final = 32_768
"""For one object in a whole run. A warning is not worth encoding a large value again for each of many calls."""

_warned: set[tuple[str, str]] = set()


class _NestedCall:
    """The block in which the inner method runs."""

    def __init__(self, rows: Rows) -> None:
        self._rows, self._outer = rows, rows.on_read
        self._before: dict[int, tuple[Any, bytes | None]] = {}
        """Each object with its JSON when the method got it, by `id`."""

    def __enter__(self) -> None:
        self._rows.on_read = self._note

    def _note(self, value: Any) -> None:
        if type(value) not in SCALARS and value is not ABSENT and id(value) not in self._before:
            self._watch(value)
            if self._outer:
                self._outer(value)

    def _watch(self, value: Any) -> None:
        self._before[id(value)] = value, _json_of(value)

    def _field_with(self, changed: set[int]) -> str | None:
        """The label of a field that contains an object with one of these ids."""
        for label, value in self._rows.held() if changed else ():
            if id(value) in changed or not changed.isdisjoint(map(id, _parts(value))):
                return label
        return None


class NestedQuery(_NestedCall):
    """A change in place makes the whole command fail."""

    def __init__(self, rows: Rows, arguments: Iterable[Any]) -> None:
        _NestedCall.__init__(self, rows)
        for argument in arguments:
            if type(argument) not in SCALARS:
                # Any part of an argument may be a part of a row.
                for part in _parts(argument):
                    self._watch(part)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        rows = self._rows
        rows.on_read = self._outer
        changed = {
            at
            for at, (value, before) in self._before.items()
            if (now := _json_of(value)) != before
            and not (now and before and is_dump_of(value, parse(before), parse(now)))
        }
        if changed and (label := self._field_with(changed)):
            rows.refusal = rows.query_error(label)
            if kind is None:
                raise rows.refusal


class NestedCommand(_NestedCall):
    """Notes in `Rows.half_done` if the command raises after a change. names: those of its caller and of the command."""

    def __init__(self, rows: Rows, arguments: Iterable[Any], names: tuple[str, str]) -> None:
        _NestedCall.__init__(self, rows)
        self._names, self._changes, self._half_done = names, rows.changes, rows.half_done
        self._watched_bytes = rows.watched_bytes = rows.watched_bytes or {}
        for argument in arguments if names not in rows.with_own_arguments else ():
            self._note(argument)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        rows = self._rows
        rows.on_read = self._outer
        if kind is None or not issubclass(kind, Exception):
            return
        # The exception may come from a deeper call. Only the method that catches the exception is to be named.
        rows.half_done = self._half_done
        is_known = self._names in _warned or self._names in rows.half_done
        if not is_known and (rows.changes != self._changes or self._has_changed_in_place()):
            rows.half_done |= {self._names}

    def _has_changed_in_place(self) -> bool:
        changed = {at for at, (value, before) in self._before.items() if _fingerprint(value) != before}
        if changed and not self._field_with(changed):
            # That search has gone through all of the run's rows, which is too slow to repeat for each failed call.
            self._rows.with_own_arguments |= {self._names}
            return False
        return bool(changed)

    def _watch(self, value: Any) -> None:
        is_settled = self._rows.changes != self._changes or self._names in _warned
        spent = self._watched_bytes.get(id(value), 0)
        if not is_settled and len(self._before) < _WATCHED_VALUES_MAX and spent < _WATCHED_BYTES_MAX:
            self._before[id(value)] = value, (dump := _fingerprint(value))
            self._watched_bytes[id(value)] = spent + (len(dump) if dump else _WATCHED_BYTES_MAX)


def warn_of_half_done(rows: Rows) -> None:
    """Warn once about each pair of methods, at the end of a run that keeps the changes of a failed command."""
    for outer, inner in sorted(rows.half_done - _warned):
        _warned.add((outer, inner))
        logger("quorate.calls").warning(
            "%s has caught an exception from %s, which had already changed the state. Those changes are kept. To undo "
            "them, put the call into `with savepoint(self):`, inside the `try`. This is logged once",
            outer,
            inner,
        )


def _parts(value: Any) -> list[Any]:
    """The records and collections in a value, which may contain itself."""
    parts: dict[int, Any] = {}
    with suppress(RecursionError):
        for part in nested(value):
            parts[id(part)] = part
    return list(parts.values())


def _plain_form(value: Any) -> Any:
    kind: Any = type(value)
    if (names := field_names(kind)) is not None:
        return [getattr(value, name, None) for name in (*names, "__pydantic_extra__")]
    return [*value] if kind is deque else id(value)


_encode_plainly = msgspec.json.Encoder(enc_hook=_plain_form).encode


def _fingerprint(value: Any) -> bytes | None:
    """Like `_json_of`, but without a model's serializers, because those may be slow or may use up an iterator."""
    try:
        return _encode_plainly(value)
    except Exception:
        return None


def _json_of(value: Any) -> bytes | None:
    """A value's JSON, or None if it has none: an argument need not be data, and a row may still be incomplete."""
    try:
        return to_json(value)
    except Exception:
        return None
