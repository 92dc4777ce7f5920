"""`after=` continues a lookup or a range: each row comes once, and every page costs the same."""

import json
from dataclasses import make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import msgspec
import pytest

from quorate.replicated.transactions.index_reads import FIRST_PAGE_ROWS
from quorate.testing import count_requests
from storage.kv.messages import protocol as kv
from storage.kv.messages.keys import KEY_BYTES_MAX
from storage.levels import LEVEL
from tests.unit.quorate.replicated.sites import (
    Local,
    Metered,
    Plan,
    Rank,
    Site,
    User,
    fill,
    people,
    put,
    ranged,
    site_of,
)

WAYS = {
    "table": lambda users, key, **more: users.range(after=key, **more),
    "find": lambda users, key, **more: users.by("plan").find(Plan.FREE, after=key, **more),
    "range": lambda users, key, **more: users.by("plan").range(after=(Plan.FREE, key), **more),
}


def page(state, way, after, reverse=False, limit=2):
    return [key for key, _ in WAYS[way](state.users, after, reverse=reverse, limit=limit)]


@pytest.mark.parametrize("way", WAYS)
async def test_a_page_continues_after_the_key_0_also_when_its_row_is_gone(way):
    site = Site.on(Local())
    await site.change.aio(fill, {key: User(None) for key in range(-3, 4)})
    for method in site.ask, site.change, site.ask:
        assert await method.aio(page, way, 0) == [1, 2]
        assert await method.aio(page, way, 0, True) == [-1, -2]
        assert await method.aio(page, way, 0, False, None) == [1, 2, 3]
        assert await method.aio(page, way, 3) == await method.aio(page, way, -3, True) == []
        await site.change.aio(lambda state: state.users.pop(0, None))


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (str, ["", "\0", "#", "1", "a", "a\0", "a#", "a" * 300, "\ufffd", "\U0010ffff"]),
        (int, [-1, 0, 10]),
        (UUID, [UUID(int=0), UUID(int=10)]),
        (date, [date.min, date.max]),
        (datetime, [datetime(2030, 1, 1, microsecond=at, tzinfo=UTC) for at in range(2)]),
        (Plan, [Plan.FREE, Plan.PRO]),
        (Rank, [Rank.LOW, Rank.HIGH]),
    ],
)
def test_a_cursor_may_go_through_json(kind, values, reverse):
    def walk(source, cursor_of):
        seen, after = list[object](), None
        while len(seen) <= len(rows) and (last := next(source.range(after=after, reverse=reverse, limit=1), None)):
            seen.append(last[0])
            after = json.loads(msgspec.json.encode(cursor_of(*last)))
        assert seen == [key for key, _ in source.range(reverse=reverse)]

    row_type = make_dataclass("Row", [("value", kind | None), ("flag", bool)])
    pairs = {(key, at): row_type(value, False) for key in values[:2] for at, value in enumerate([None, *values])}
    for key_type, rows in (tuple[kind, int], pairs), (kind, dict.fromkeys(values, row_type(None, True))):
        site = site_of(row_type, key_type, index=["value", ("flag", "value")]).in_memory()
        site.change(fill, rows)
        site.ask(lambda state: walk(state.users, lambda key, _: key))
        site.ask(lambda state: walk(state.users.by("value"), lambda key, row: (row.value, key)))
        site.ask(lambda state: walk(state.users.by("flag", "value"), lambda key, row: ((row.flag, row.value), key)))


@pytest.mark.parametrize("way", WAYS)
async def test_a_page_continues_after_the_longest_key(way):
    site = site_of(User, str, index=["plan"]).on(Local(level=LEVEL))
    longest = "m" * (KEY_BYTES_MAX - len("replicated/site/default/users/"))
    await site.change.aio(fill, {key: User(None) for key in ("a", longest, "z")})
    assert await site.ask.aio(page, way, longest, True) == ["a"]
    assert await site.change.aio(lambda state: (put(state, "b", User(None)), page(state, way, longest))[1]) == ["z"]


def test_a_forged_cursor_stays_within_the_range_and_a_wrong_one_is_explained():
    def check(state):
        index = state.users.by("plan", "age")
        assert [key for key, _ in index.range(prefix=(Plan.PRO,), after=(("free", 0), 0))] == [9]
        assert not index.range(prefix=(Plan.FREE,), after=(("pro", None), 0))
        for wrong in 1, "ab", (), (1, 1), (("free",), 1), ("free", 1, 1):
            with pytest.raises(TypeError, match=r"takes after=\(\(plan, age\), key\) of the last row"):
                index.range(after=wrong)
        with pytest.raises(TypeError, match="expected age of type int, got '1'"):
            index.range(after=(("free", "1"), 1))
        with pytest.raises(TypeError, match="expected a key of type int, got '1'"):
            index.range(after=(("free", 1), "1"))
        with pytest.raises(TypeError, match="key of the previous page's last row as after="):
            index.find((Plan.FREE, 1), after=(1, 1))
        with pytest.raises(TypeError, match=r"use range\(prefix="):
            index.find((Plan.FREE,), after=1)

    site = Site.in_memory()
    site.change(fill, people(3) | {9: User(None, Plan.PRO)})
    site.ask(check)


async def test_a_page_of_20_by_index_fetches_no_spare_rows():
    def count(state, limit):
        return len([*state.users.by("email").find(None, limit=limit)])

    first = Local(level=LEVEL)
    for key in range(40):
        first.store.apply(kv.put(f"replicated/site/default/users/{key:020}", b'{"email":null}'))
    await Site.on(first).change.aio(count, 1)
    short, long = Metered(first.store, LEVEL), Metered(first.store, LEVEL)

    assert [await Site.on(short).ask.aio(count, 20), await Site.on(long).ask.aio(count, 21)] == [20, 21]
    assert short.requests == long.requests == 1
    assert short.received < long.received


async def test_page_1000_costs_what_page_1_does():
    async def cost(way, after, reverse):
        client = Metered(first.store, LEVEL)
        assert len(await Site.on(client).ask.aio(page, way, after, reverse)) == 2
        return client.requests, client.received

    first = Local(level=LEVEL)
    for key in range(2_100):
        first.store.apply(kv.put(f"replicated/site/default/users/{key:020}", b'{"email":null}'))
    await Site.on(first).change.aio(page, "find", None)
    for way in WAYS:
        costs = {await cost(way, *at) for at in ((-1, False), (1_997, False), (2_100, True), (102, True))}
        assert len(costs) == 1
        assert costs.pop() < (1, FIRST_PAGE_ROWS * 200)


@pytest.mark.parametrize("way", WAYS)
async def test_a_loop_over_pages_fetches_each_once(way):
    def walk(state):
        keys = [-1]
        while more := page(state, way, keys[-1], limit=20):
            keys += more
        return keys[1:]

    site = Site.on(client := Metered(level=LEVEL))
    await site.change.aio(fill, people(100))
    await site.change.aio(page, way, -1)
    client.received = 0
    assert await site.ask.aio(walk) == [*range(100)]
    assert client.received < 100 * 200


async def test_a_loop_over_cursors_of_different_ranges_takes_few_requests():
    def unread(state, cursors):
        return [key for last in cursors for key, _ in state.users.range(prefix=last[:1], after=last)]

    site = site_of(int, tuple[str, int]).on(Local(level=LEVEL))
    await site.change.aio(fill, {(f"chat {chat}", at): 0 for chat in range(50) for at in range(3)})
    with count_requests() as cost:
        assert len(await site.ask.aio(unread, [(f"chat {chat}", chat % 2) for chat in range(50)])) == 75
    assert cost.requests <= 4


@pytest.mark.parametrize(("changed", "commits"), [(2, 1), (3, 2)])
@pytest.mark.parametrize("way", WAYS)
async def test_a_command_conflicts_only_within_its_page(way, changed, commits):
    client = Local(level=LEVEL)
    site, rival = Site.on(client), Site.on(Local(client.store, LEVEL))
    await site.change.aio(fill, {key: User(None) for key in range(0, 10, 2)})
    await site.change.aio(page, way, 2)
    client.before_commit, client.commits = lambda: rival.change.aio(put, changed, User(None, age=1)), 0
    await site.change.aio(lambda state: put(state, -1, User(None, age=sum(page(state, way, 2)))))
    assert client.commits == commits


@pytest.mark.parametrize(("price", "rest"), [("19.990", [1, 2, 3]), (19.99, [1, 2, 3]), (20, [2, 3]), ("NaN", [2, 3])])
def test_a_price_in_a_cursor_may_be_a_text_or_a_number(price, rest):
    row_type = make_dataclass("Row", [("tags", list[Plan]), ("price", Decimal)])
    site = site_of(row_type, index=[("tags", "price")]).in_memory()
    site.change(fill, {key: row_type([*Plan], Decimal(text)) for key, text in enumerate(["19.99"] * 2 + ["NaN"] * 2)})
    assert site.ask(ranged, ("tags", "price"), {"prefix": (Plan.FREE,), "after": [["free", price], 0]}) == rest
