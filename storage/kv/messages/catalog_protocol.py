"""The query with which the status page and the metrics look at replicated classes.

storage/kv/tables/catalog.py answers it.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from msgspec import Struct

WITHIN_MAX: Final = 256
"""The most prefixes in `Browse.within`."""

Kind: TypeAlias = Literal["name", "value", "table", "ready", "delayed", "claimed", "failed"]
"""What a group is: a class or an instance ("name"), a plain field ("value"), a table, or items in one state."""


class Browse(Struct, tag="list_catalog", array_like=True, frozen=True):
    """Ask for a page of what lies under a prefix.

    of: "names" are classes or instances, "fields" are those of instances, and "queues" are only their queues.
    within: the prefixes that a client needs a right to. All other keys count as absent.
    start: the first key of the page; "" for the first one or, with `reverse`, the last.
    reverse: the page ends before `start`. It is in ascending order too.
    """

    of: Literal["names", "fields", "queues", "rows"]
    prefix: str
    within: list[str]
    start: str = ""
    reverse: bool = False


class CatalogRow(Struct, array_like=True, frozen=True):
    """A key with the beginning of its value. deadline_ms: 0 for none.

    size: the length of the whole value.
    failure: the error and the number of attempts, if the key is that of a dead-lettered item.
    """

    key: str
    value: bytes
    size: int
    revision: int
    deadline_ms: int = 0
    failure: tuple[str, int] | None = None
    first_revision: int = 0
    """For a job with a key, the revision at which the first of the jobs that it has replaced began to wait."""

    @property
    def waits_since(self) -> int:
        """The revision from which an item's age counts."""
        return self.first_revision or self.revision


class CatalogGroup(Struct, array_like=True, frozen=True):
    """The keys of a class, an instance or a field. For items in any state, `prefix` is that of the ready ones."""

    prefix: str
    kind: Kind
    count: int
    first: CatalogRow | None = None
    """The value of a plain field, a sample of a table, or the job that has waited longest."""
    retried: int = 0
    """At least so many of these items have failed before. Only the first ones are looked at."""


class Catalog(Struct, tag="catalog", array_like=True):
    """The answer to `Browse`.

    previous, next: the `start` of the pages around it, or "".
    total, before: how many rows there are, and how many of them come before this page.
    """

    revision: int
    groups: list[CatalogGroup] = []
    rows: list[CatalogRow] = []
    previous: str = ""
    next: str = ""
    total: int = 0
    before: int = 0
