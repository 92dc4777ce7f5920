"""Loops over rows, as an ordinary application writes them, each beside the SQL that does the same work.

Every loop takes the keys of its passes. A command gets keys that no earlier call has used, and a query gets the first
keys of the filled tables.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple

from pydantic import BaseModel

from quorate import Replicated, Table, run_command, run_query, transaction

CHILDREN_EACH: Final = 3
FORMS: Final = ("blocking", "aio", "block")
_GROUPS: Final = 50
_FILL_STEP: Final = 1_000


@dataclass
class Entry:
    """A row of every table."""

    name: str
    parent: int
    amount: int = 1


class EntryModel(BaseModel):
    """The same row in Pydantic."""

    name: str
    parent: int
    amount: int = 1


class Ledger(Replicated, name="ledger"):
    """Queries read `parents` and `children`, and commands write the other tables."""

    record: ClassVar[Any] = Entry
    parents: Table[int, Entry]
    children: Table[int, Entry] = Table(index=["parent"])
    plain: Table[int, Entry]
    unique: Table[int, Entry] = Table(unique=["name"])
    indexed: Table[int, Entry] = Table(index=["parent"])


class ModelLedger(Replicated, name="model-ledger"):
    """The same tables with Pydantic's rows."""

    record: ClassVar[Any] = EntryModel
    parents: Table[int, EntryModel]
    children: Table[int, EntryModel] = Table(index=["parent"])
    plain: Table[int, EntryModel]
    unique: Table[int, EntryModel] = Table(unique=["name"])
    indexed: Table[int, EntryModel] = Table(index=["parent"])


def _entry(ledger: Any, key: int, parent: int = 0) -> Any:
    return ledger.record(name=f"entry {key}", parent=parent)


def add_families(ledger: Any, children: Iterable[int]) -> None:
    """Add the children with these keys, and their parents."""
    for key in children:
        ledger.children[key] = _entry(ledger, key, key // CHILDREN_EACH)
        if key % CHILDREN_EACH == 0:
            ledger.parents[key // CHILDREN_EACH] = _entry(ledger, key)


def fill(ledger: Any, children: int) -> None:
    """Add so many children, with their parents."""
    for start in range(0, children, _FILL_STEP):
        run_command(ledger, add_families, range(start, min(start + _FILL_STEP, children)))


def _scattered(keys: list[int]) -> list[str]:
    """Numbers as a form would send them. They follow no series."""
    return [str(key**3 * 7_919 % 33_331) for key in keys]


def _find_converted(ledger: Any, texts: list[str]) -> int:
    return sum(child.amount for text in texts for _, child in ledger.children.by("parent").find(int(text)))


def _find_children(ledger: Any, keys: list[int]) -> int:
    parents = ledger.parents.range(limit=len(keys))
    return sum(child.amount for key, _ in parents for _, child in ledger.children.by("parent").find(key))


def _get_parents(ledger: Any, keys: list[int]) -> int:
    return sum(ledger.parents[child.parent].amount for _, child in ledger.children.range(limit=len(keys)))


def _scan(ledger: Any, keys: range) -> int:
    return sum(child.amount for _, child in ledger.children.range(stop=len(keys)))


def _page(ledger: Any, keys: list[int]) -> int:
    return sum(child.amount for _, child in ledger.children.by("parent").range(limit=len(keys)))


def _insert(ledger: Any, keys: list[int]) -> int:
    for key in keys:
        ledger.plain[key] = _entry(ledger, key)
    return len(keys)


def _insert_indexed(ledger: Any, keys: list[int]) -> int:
    for key in keys:
        ledger.indexed[key] = _entry(ledger, key, key)
    return len(keys)


def _names(keys: range) -> dict[int, str]:
    return {key: f"entry {key}" for key in keys}


def _insert_unique(ledger: Any, names: dict[int, str]) -> int:
    for key, name in names.items():
        ledger.unique[key] = ledger.record(name=name, parent=0)
    return len(names)


def _insert_after_last(ledger: Any, keys: list[int]) -> int:
    for _ in keys:
        key = next(reversed(ledger.plain), 0) + 1
        ledger.plain[key] = _entry(ledger, key)
    return len(keys)


def _insert_and_find(ledger: Any, keys: list[int]) -> int:
    found = 0
    for key in keys:
        ledger.indexed[key] = _entry(ledger, key, key)
        found += sum(row.amount for _, row in ledger.indexed.by("parent").find(key))
    return found


def _insert_and_count(ledger: Any, keys: list[int]) -> int:
    counted = 0
    for key in keys:
        ledger.indexed[key] = _entry(ledger, key, -1 - key % _GROUPS)
        counted += ledger.indexed.by("parent").count(-1 - key % _GROUPS) > 0
    return counted


def _insert_and_len(ledger: Any, keys: list[int]) -> int:
    sizes = set()
    for key in keys:
        ledger.plain[key] = _entry(ledger, key)
        sizes.add(len(ledger.plain))
    return len(sizes)


def _get_or_create(ledger: Any, names: dict[int, str]) -> int:
    created = 0
    for key, name in names.items():
        if not ledger.unique.by("name").find(name):
            ledger.unique[key] = _entry(ledger, key)
            created += 1
    return created


def _change(ledger: Any, keys: list[int]) -> int:
    for _, parent in ledger.parents.range(limit=len(keys)):
        parent.name = str(keys[0])
    return len(keys)


class Loop(NamedTuple):
    """One pattern, at the larger of its two sizes. The smaller has a tenth of the passes.

    sql: gets `%(first)s` and `%(size)s`, or `%(key)s` if it is sent once for each pass.
    each: the answer that each pass adds.
    """

    title: str
    function: Callable[[Any, Any], int]
    size: int
    sql: str
    is_query: bool = False
    each: int = 1
    argument: Callable[[Any], Any] = list

    def run(self, ledger: Any, keys: range, form: str, runner: asyncio.Runner) -> None:
        """Make one call, and check its answer."""
        call, argument = run_query if self.is_query else run_command, self.argument(keys)
        if form == "block":
            with transaction(ledger) as state:
                answer = self.function(state, argument)
        elif form == "aio":
            answer = runner.run(call.aio(ledger, self.function, argument))
        else:
            answer = call(ledger, self.function, argument)
        assert answer == self.each * len(keys), f"{self.title}: {len(keys)} passes have given {answer}"


_NEW: Final = "SELECT id, 'entry ' || id, 0, 1 FROM generate_series(%(first)s::int, %(first)s::int + %(size)s - 1) id"
_ONE: Final = "VALUES (%(key)s::int, 'entry ' || %(key)s::int, %(key)s::int, 1)"

LOOPS: Final = {
    "find": Loop(
        "`find(int(text))` in a loop",
        _find_converted,
        200,
        "SELECT * FROM children WHERE parent = %(key)s::bigint * %(key)s * %(key)s * 7919 %% 33331",
        is_query=True,
        each=CHILDREN_EACH,
        argument=_scattered,
    ),
    "children": Loop(
        "parents, each with a `find` of its children",
        _find_children,
        1_000,
        "SELECT * FROM parents JOIN children ON children.parent = parents.id WHERE parents.id < %(size)s",
        is_query=True,
        each=CHILDREN_EACH,
    ),
    "parents": Loop(
        "rows, each with a lookup of its parent",
        _get_parents,
        1_000,
        "SELECT * FROM children JOIN parents ON children.parent = parents.id WHERE children.id < %(size)s",
        is_query=True,
    ),
    "scan": Loop(
        "a loop over rows, where SQL fetches them too",
        _scan,
        100_000,
        "SELECT * FROM children WHERE id < %(size)s",
        is_query=True,
        argument=lambda keys: keys,
    ),
    "sum": Loop(
        "a sum, which SQL computes in the server",
        _scan,
        100_000,
        "SELECT sum(amount) FROM children WHERE id < %(size)s",
        is_query=True,
        argument=lambda keys: keys,
    ),
    "page": Loop("a page by index", _page, 200, "SELECT * FROM children ORDER BY parent LIMIT %(size)s", is_query=True),
    "insert": Loop("inserts", _insert, 1_000, f"INSERT INTO plain {_NEW}"),
    "indexed": Loop("inserts with an index", _insert_indexed, 1_000, f"INSERT INTO indexed {_NEW}"),
    "unique": Loop(
        "inserts with a unique index", _insert_unique, 1_000, f"INSERT INTO unique_names {_NEW}", argument=_names
    ),
    "last": Loop(
        "inserts, each after the last key",
        _insert_after_last,
        900,
        "INSERT INTO plain SELECT coalesce(max(id), 0) + 1, 'entry ' || %(key)s::int, 0, 1 FROM plain",
    ),
    "find-between": Loop(
        "a `find` after each insert",
        _insert_and_find,
        4_000,
        f"WITH new AS (INSERT INTO indexed {_ONE}) SELECT * FROM indexed WHERE parent = %(key)s",
    ),
    "count-between": Loop(
        "a `count` by index after each insert",
        _insert_and_count,
        4_000,
        f"WITH new AS (INSERT INTO indexed {_ONE}) SELECT count(*) FROM indexed WHERE parent = %(key)s",
    ),
    "len": Loop(
        "`len` after each insert",
        _insert_and_len,
        1_000,
        f"WITH new AS (INSERT INTO plain {_ONE}) SELECT count(*) FROM plain WHERE id >= %(first)s",
    ),
    "get-or-create": Loop(
        "a `find` by a unique index before each insert",
        _get_or_create,
        1_000,
        f"INSERT INTO unique_names {_ONE} ON CONFLICT DO NOTHING RETURNING id",
        argument=_names,
    ),
    "change": Loop(
        "rows changed in place", _change, 1_000, "UPDATE parents SET name = %(first)s::int::text WHERE id < %(size)s"
    ),
}
