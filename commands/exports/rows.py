"""What a key and the stored shapes say about a row, without the application's code.

The keys are described in quorate/replicated/encoding/layout.py and storage/kv/state/claims.py.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from transport.errors import QuorateError

_INSTANCE: Final = "replicated/([^/]+)/([^/]+)/"
_FIELD: Final = re.compile(_INSTANCE + "([^/~][^/]*)(?:/(.*))?", re.DOTALL).fullmatch
_WAITING: Final = re.compile(_INSTANCE + "~queue/([^/]+)/(delayed|claimed|failed|errors)/(.*)", re.DOTALL).fullmatch
_PASSING: Final = re.compile(_INSTANCE + r"(~turns\Z|~queue/[^/]+/errors/alone-)").match
_SCHEMA: Final = re.compile(r"replicated/[^/]+/(~shape\Z|[^/]+/~index/)").match
_ITEM: Final = re.compile(r"000[0-9]{21}(~failures=[0-9]+)?(~lost)?\Z").search


class Row(NamedTuple):
    """A key of the store. deadline: in milliseconds since 1970; 0 for none."""

    key: str
    value: bytes
    deadline: int = 0


class Place(NamedTuple):
    """The parts of a replicated class's key, as they are stored."""

    name: str
    instance: str
    field: str
    row: str | None
    """None for a plain field or a counter."""
    state: str = ""
    """That of an item which is not ready."""

    @property
    def folder(self) -> str:
        """The prefix of the instance."""
        return f"replicated/{self.name}/{self.instance}/"

    @property
    def table(self) -> str:
        """The prefix of the table or the queue."""
        return f"{self.folder}{self.field}/"

    @property
    def index_folder(self) -> str:
        """The prefix of the definitions of the table's indexes."""
        return f"{self.folder}~index/{self.field}/"

    @property
    def is_row(self) -> bool:
        """Whether the key begins with `table`."""
        return self.row is not None and not self.state


def place_of(key: str) -> Place | None:
    """None for a key that belongs to no field."""
    if found := _FIELD(key):
        return Place(*found.groups())
    return Place(*found.group(1, 2, 3, 5, 4)) if (found := _WAITING(key)) else None


def is_passing(key: str) -> bool:
    """Whether a key means something only to running calls and consumers."""
    return "/~" in key and _PASSING(key) is not None


def is_schema(key: str) -> bool:
    """Whether a key holds shapes or defines an index. It travels with the rows, but does not count as one."""
    return "/~" in key and _SCHEMA(key) is not None


def check_server(status: dict[str, Any]) -> None:
    """Raise QuorateError unless the server with this status can export and import."""
    if not status.get("has_keys", True):
        raise QuorateError(f"the cluster runs {status['app']}, which has no rows: use `backup` and `restore`")
    if status.get("leader") and status.get("level", 1) < 4:
        raise QuorateError("the cluster is below level 4: upgrade every server, or export --from a `backup`")


# --- shapes -----------------------------------------------------------------------------------------------------------


def shape_keys(prefix: str) -> list[str]:
    """Where the shapes are stored that describe the keys of a prefix, if not within it."""
    parts = prefix.split("/")
    return [f"replicated/{parts[1]}/~shape"] if len(parts) > 2 and parts[0] == "replicated" else []


class Declared(NamedTuple):
    """What a shape says of a table or a queue."""

    is_queue: bool
    fields: list[str]
    int_keys: list[bool]
    """For each part of its keys, whether it is an int."""
    indexes: dict[bytes, bool]
    """For each definition, whether it is unique."""


class Shapes:
    """The latest declaration of each table. Data of release 0.4.0 has none."""

    def __init__(self) -> None:
        self._declared: dict[tuple[str, str], Declared] = {}

    def add(self, key: str, value: bytes) -> None:
        """Take the shapes in a key, if it has some."""

    def is_job(self, place: Place) -> bool:
        """Whether a key belongs to a queue. A field may have changed its kind, so the key must also look like it."""
        if place.state or not _ITEM(place.row or ""):
            return bool(place.state)
        declared = self._declared.get((place.name, place.field))
        return declared is None or declared.is_queue

    def indexes(self, place: Place) -> dict[bytes, bool]:
        """Those of a table."""
        declared = self._declared.get((place.name, place.field))
        return declared.indexes if declared else {}

    def tables_within(self, prefixes: tuple[str, ...]) -> Iterator[tuple[str, str, Declared]]:
        """The class, field and declaration of each table that can have keys with one of the prefixes."""
        for (name, field), declared in self._declared.items():
            for prefix in prefixes:
                table = Place(name, "".join(prefix.split("/")[2:3]), field, None).table
                if table.startswith(prefix) or prefix.startswith(table):
                    yield name, field, declared
                    break
