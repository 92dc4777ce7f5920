"""`NestedQuery`: fails a command if a query that it calls changes a row in place.

A query that is called on its own fails if its rows differ at its end from what it has read. Inside a command that does
not work, because the command may have changed the same objects. So we note the JSON of each object when the query gets
it, as an argument or from a table, and compare it afterwards. We do not compare all rows of the run, because a command
may call a query for each row of a large table.

`Rows` (rows.py) holds the run's decoded rows, and we use two of its fields. `on_read` is a hook that gets each value
which a table hands to the query. `refusal` is an error that `Rows` raises at the end of the run, before anything is
written, so the command fails even if it catches the exception.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from quorate.replicated.encoding.json_trees import is_dump_of, parse
from quorate.replicated.encoding.values import SCALARS, nested, to_json
from quorate.replicated.tables.rows import ABSENT, Rows


class NestedQuery:
    """A context manager around one call of a query by a command."""

    def __init__(self, rows: Rows, arguments: Iterable[Any]) -> None:
        self._rows = rows
        self._before: dict[int, tuple[Any, bytes | None]] = {}
        """Each object with its JSON when the query got it, by `id`. We keep the object, so its id is not reused."""
        for argument in arguments:
            if type(argument) not in SCALARS:
                # We note each part by itself. In the argument `[user]`, the list is in no row, but the user may be one.
                for part in _parts(argument):
                    self._note(part)

    def __enter__(self) -> None:
        self._rows.on_read = self._note

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        rows = self._rows
        rows.on_read = None
        changed = set()
        for object_id, (value, before) in self._before.items():
            now = _json_of(value)
            if now == before:
                continue
            # A serializer that encrypts gives other bytes each time, so we also compare what the two texts stand for.
            # If the value has had JSON at only one of the two times, it has changed.
            means_the_same = now and before and is_dump_of(value, parse(before), parse(now))
            if not means_the_same:
                changed.add(object_id)
        # There is no label if the changed objects belong to no row, and a query may change those.
        label = self._field_with(changed) if changed else None
        if label:
            rows.refusal = rows.query_error(label)  # The command fails even if it catches the exception.
            if kind is None:  # Otherwise the query has raised an exception of its own, which goes on.
                raise rows.refusal

    def _note(self, value: Any) -> None:
        if type(value) not in SCALARS and value is not ABSENT and id(value) not in self._before:
            self._before[id(value)] = value, _json_of(value)

    def _field_with(self, changed: set[int]) -> str | None:
        """The name, as errors give it, of a field whose rows contain an object with one of these ids; None if none."""
        for label, value in self._rows.held():
            if id(value) in changed or not changed.isdisjoint(map(id, _parts(value))):
                return label
        return None


def _parts(value: Any) -> list[Any]:
    """The records and collections in a value, at any depth and including the value itself."""
    parts: dict[int, Any] = {}
    with suppress(RecursionError):  # A value may contain itself. We then make do with the parts that we have found.
        for part in nested(value):
            parts[id(part)] = part
    return list(parts.values())


def _json_of(value: Any) -> bytes | None:
    """A value's JSON, or None if it has none: an argument need not be data, and a row may still be incomplete."""
    try:
        return to_json(value)
    except Exception:
        return None
