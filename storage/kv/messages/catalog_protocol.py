"""The query with which the status page and the metrics look at replicated classes.

Servers know no classes, so storage/kv/tables/catalog.py works out the answer from the layout of the keys. An answer is
one page of either rows or groups. A `CatalogGroup` stands for all keys of a class, an instance or a field. A queue has
a group for each state of its items.
"""

from typing import Final, Literal, TypeAlias

from msgspec import Struct

WITHIN_MAX: Final = 256
"""The most prefixes in `Browse.within`."""

Kind: TypeAlias = Literal["name", "value", "table", "ready", "delayed", "claimed", "failed"]
"""What a group is: a class or an instance ("name"), a plain field ("value"), a table, or items in one state."""


class Browse(Struct, tag="list_catalog", array_like=True, frozen=True):
    """Ask for a page of what lies under a prefix.

    of: what to list. "names" gives a group for each class or instance, "fields" one for each field of the instances,
        and "queues" the same for their queues alone. "rows" gives the keys themselves.
    within: the prefixes that the client may read, which the gateway checks. All other keys count as absent.
    start: the first key of the page, or "" for the first page.
    reverse: for "names" and "rows", ask for the page that ends before `start`, or for the last page if that is "". The
        page itself is still in ascending order.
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
    """A job with a key replaces the waiting job with the same key. This is the revision at which the first job of that
    chain began to wait, or 0 for any other row."""

    @property
    def waits_since(self) -> int:
        """The revision from which an item's age counts."""
        return self.first_revision or self.revision


class CatalogGroup(Struct, array_like=True, frozen=True):
    """The keys of a class, an instance or a field. All groups of a queue have the prefix of its ready items."""

    prefix: str
    kind: Kind
    count: int
    """How many keys the group has."""
    first: CatalogRow | None = None
    """The value of a plain field, a sample of a table, or the job that has waited longest."""
    retried: int = 0
    """How many of the group's first items have failed before. The others are not looked at, so there may be more."""


class Catalog(Struct, tag="catalog", array_like=True):
    """The answer to `Browse`.

    previous, next: the `start` for the page before, with `reverse`, and for the page after; "" if there is none.
    total, before: for "rows", how many rows there are, and how many of them come before this page.
    """

    revision: int
    groups: list[CatalogGroup] = []
    rows: list[CatalogRow] = []
    previous: str = ""
    next: str = ""
    total: int = 0
    before: int = 0
