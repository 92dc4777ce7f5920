"""The loops of `make bench-wide` take few requests, and fetch little that they do not use, at two sizes."""

import asyncio
import weakref
from collections import defaultdict
from dataclasses import dataclass
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from bench.workloads.loops import CHILDREN_EACH, LOOPS, Entry, Ledger, add_families, fill
from quorate import SyncClient, query, run_command, run_query, transaction
from quorate.replicated.tables import run_index
from quorate.replicated.transactions import columns
from quorate.replicated.transactions.transaction import LONG_SCAN_ROWS
from quorate.replicated.transactions.working_set import WorkingSet
from quorate.testing import MemoryClient, Servers, count_requests

ROWS = 3_300
SIZES = 30, 300
ANSWERS_EACH = dict.fromkeys(LOOPS, 3) | {"children": 8, "find": 7}
"""How many rows, ranges and counts a pass may fetch. A `find` of three rows counts as four."""
first_keys = count(0, 1_000)


@pytest.fixture(scope="module")
def ledger():
    with Servers(1) as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        ledger = Ledger.on(client)
        fill(ledger, ROWS)
        sought = map(int, LOOPS["find"].argument(range(SIZES[-1])))
        run_command(ledger, add_families, [CHILDREN_EACH * key + nth for key in sought for nth in range(CHILDREN_EACH)])
        yield ledger


@pytest.fixture
def fetched(monkeypatch):
    sizes, learn = [], WorkingSet.learn

    def counting(self, query, answer):
        sizes.append(len(answer.rows) + len(answer.counts) + sum(1 + len(rows) for rows, _ in answer.pages))
        return learn(self, query, answer)

    monkeypatch.setattr(WorkingSet, "learn", counting)
    return sizes


@pytest.mark.parametrize(
    "form", ["blocking", *(pytest.param(form, marks=pytest.mark.slow) for form in ("aio", "block"))]
)
@pytest.mark.parametrize("name", [name for name in LOOPS if name != "sum"])
def test_requests_and_fetched_rows_grow_no_faster_than_the_work(ledger, fetched, name, form):
    loop = LOOPS[name]

    def call(size):
        first = 0 if loop.is_query else next(first_keys)
        with asyncio.Runner() as runner:
            loop.run(ledger, range(first, first + size), form, runner)

    call(SIZES[0])
    for size in SIZES:
        fetched.clear()
        with count_requests() as cost:
            call(size)
        attempts = 1 if form == "block" else 2  # On a slow machine a call counts as long, and begins again alone.
        # No forecast can know the values of `find`, so that loop may need a request for each pass.
        assert cost.requests <= attempts * (size + 5 if name == "find" else 10)
        assert sum(fetched) <= attempts * (600 + ANSWERS_EACH[name] * size)


def add_in_capitals(ledger, entries):
    first = next(first_keys)
    with transaction(ledger) as state:
        for key, entry in enumerate(entries, first):
            state.unique[key] = Entry(entry.name.upper(), 0)
    return run_query(ledger, lambda ledger: ledger.unique.count(start=first, stop=first + len(entries)))


def test_a_block_with_unique_values_leaves_the_proxies_of_its_callers_alone(ledger):
    dead = weakref.proxy(Entry("gone", 0))
    nested = [dead, (dead,)]
    assert add_in_capitals(ledger, [Entry(f"proxy {number}", 0) for number in range(3)]) == 3
    assert nested[0] is dead


def test_a_block_with_unique_values_loads_nothing_for_the_objects_of_its_callers(ledger):
    loads = []

    @dataclass(init=False)
    class Expired:
        name: str = property(lambda self: loads.append("field"))

    class LazyList(list):
        def __len__(self):
            loads.append("length")
            return 0

        def __iter__(self):
            loads.append("items")
            return iter(())

    class LazyDict(dict):
        __iter__ = values = LazyList.__iter__

    held = LazyList([Expired(), LazyDict(name="lazy")])
    assert add_in_capitals(ledger, [Entry(f"beside lazy {number}", 0) for number in range(3)]) == 3
    assert loads == []
    del held


def test_many_long_dicts_in_a_list_are_searched_no_further_than_one():
    parts = defaultdict(list)
    for _ in range(10):
        columns._take_apart(dict.fromkeys(range(columns.COLUMN_MAX - 1)), parts, argument=None)
    assert [len(values) for values in parts.values()] == [columns.COLUMN_MAX] * 2


def test_a_record_may_add_to_a_column_that_a_dict_has_filled(ledger):
    @dataclass
    class Setting:
        key: str

    mixed = [dict.fromkeys(range(columns.COLUMN_MAX)), Setting("a"), {"b": 2}]
    assert add_in_capitals(ledger, [Entry(f"beside mixed {number}", 0) for number in range(3)]) == 3
    del mixed


def test_a_short_block_with_unique_values_does_not_search_a_long_list_of_its_caller(ledger, monkeypatch):
    monkeypatch.setattr(columns, "_take_apart", take_apart := Mock(wraps=columns._take_apart))
    entries = [Entry(f"imported {number}", 0) for number in range(5_000)]
    assert add_in_capitals(ledger, entries[-10:]) == 10
    assert take_apart.call_count < 2_000


@pytest.mark.parametrize("form", ["block", "closure", "object"])
def test_unique_values_from_the_end_of_a_long_list_are_looked_up_together(ledger, form):
    first, names = next(first_keys), [f"{form} {number}" for number in range(10_000)]

    source = SimpleNamespace(names=names) if form == "object" else names

    def add_last(state):
        for number in range(100):
            name = getattr(source, "names", source)[9_900 + number]
            state.unique[first + number] = Entry(name, 0)

    with count_requests() as cost:
        if form != "block":
            run_command(ledger, add_last)
        else:
            with transaction(ledger) as state:
                add_last(state)
    assert cost.requests <= 10


class WatchedLedger(Ledger, name="ledger"):
    @query
    def amounts(self, reverse):
        return [(key, row.amount) for key, row in self.children.range(reverse=reverse)]


@pytest.mark.parametrize("reverse", [False, True])
def test_a_long_scan_yields_each_row_once_and_a_watch_follows_its_far_end(reverse):
    with MemoryClient() as client:
        ledger = WatchedLedger.on(client)
        fill(ledger, ROWS)
        keys = sorted(range(ROWS), reverse=reverse)
        answers = iter(ledger.amounts.watch(reverse))
        assert next(answers) == [(key, 1) for key in keys]
        run_command(ledger, lambda ledger, key: setattr(ledger.children[key], "amount", 2), keys[-1])
        assert next(answers)[-1] == (keys[-1], 2)


def test_a_long_scan_raises_only_when_it_gets_to_an_unreadable_row():
    def keys_until(ledger, last):
        return next(key for key, _ in ledger.children.items() if key == last)

    with MemoryClient() as client:
        ledger, broken = Ledger.on(client), LONG_SCAN_ROWS + 100
        fill(ledger, 2_000)
        client.kv.put(f"replicated/ledger/default/children/{broken:020}", b"[]")
        assert run_query(ledger, keys_until, broken - 1) == broken - 1
        with pytest.raises(TypeError, match=str(broken)):
            run_query(ledger, keys_until, broken + 1)


@pytest.mark.parametrize("way", ["kept", "asked again", "its __dict__", "let go after the change"])
def test_a_lookup_among_many_written_rows_finds_one_that_was_changed_in_place(monkeypatch, way):
    monkeypatch.setattr(run_index, "_COMPARED_ROWS_MAX", 20)

    def move_one(ledger):
        table, kept = ledger.indexed, None
        for key in range(100):
            table[key] = ledger.record("entry", key)
            assert table.by("parent").count(key) == 1
            if key == 40 and way != "asked again":
                kept = vars(table[key]) if way == "its __dict__" else table[key]
        assert len(table.by("parent")._index._changes._records) < 10
        if way == "its __dict__":
            kept["parent"] = -1
        else:
            (kept or table[40]).parent = -1
        if way == "let go after the change":
            del kept
        return [key for key, _ in table.by("parent").find(-1)], table.by("parent").count(40)

    assert run_command(Ledger.in_memory(), move_one) == ([40], 0)
