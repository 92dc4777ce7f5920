"""`NestedQuery`: finds a change in place by a query that a command has called.

The command's own changes to the same objects are allowed, so the stored rows cannot show it.  Only what the query is
handed is compared: a command may call one for each row of a large table.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from quorate.replicated.encoding.alignment import is_dump_of, parse
from quorate.replicated.encoding.values import SCALARS, nested, to_json
from quorate.replicated.rows import ABSENT, Rows


class NestedQuery:
    """The block in which the query runs.  A change makes the whole command fail, since it cannot be undone."""

    def __init__(self, rows: Rows, arguments: Iterable[Any]) -> None:
        self._rows = rows
        self._before: dict[int, tuple[Any, bytes | None]] = {}
        """Each object with its JSON when the query got it, by `id`."""
        for argument in arguments:
            if type(argument) not in SCALARS:
                # Any part of an argument may be a part of a row.
                for part in _parts(argument):
                    self._note(part)

    def __enter__(self) -> None:
        self._rows.on_read = self._note

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        rows = self._rows
        rows.on_read = None
        changed = {
            at
            for at, (value, before) in self._before.items()
            if (now := _json_of(value)) != before
            and not (now and before and is_dump_of(value, parse(before), parse(now)))
        }
        if not changed:
            return
        for label, value in rows.held():
            if id(value) in changed or not changed.isdisjoint(map(id, _parts(value))):
                rows.refusal = rows.query_error(label)
                if kind is None:
                    raise rows.refusal
                return

    def _note(self, value: Any) -> None:
        if type(value) not in SCALARS and value is not ABSENT and id(value) not in self._before:
            self._before[id(value)] = value, _json_of(value)


def _parts(value: Any) -> list[Any]:
    """The records and collections in a value, which may contain itself."""
    parts: dict[int, Any] = {}
    with suppress(RecursionError):
        for part in nested(value):
            parts[id(part)] = part
    return list(parts.values())


def _json_of(value: Any) -> bytes | None:
    """A value's JSON, or None if it has none: an argument need not be data, and a row may still be incomplete."""
    try:
        return to_json(value)
    except Exception:
        return None
