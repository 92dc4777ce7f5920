"""`offset=` yields what a slice of the whole result has, without fetching the rows before it."""

import asyncio
from random import Random

import pytest

from quorate import Replicated, Table, run_query
from quorate.replicated.following.partial_copy import Miss, PartialCopy
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, OffsetPage
from storage.kv.messages.protocol import PutMany, encode
from storage.levels import LEVEL
from tests.support.tiny_pages import use_tiny_pages
from tests.unit.quorate.replicated.sites import Local, Metered, fill, put
from tests.unit.quorate.replicated.slices import COUNTED, WAYS, Row, Site, alike, compare, keys_at, random_row


def test_in_memory_a_page_is_a_slice(monkeypatch):
    use_tiny_pages(monkeypatch)
    site = Site.in_memory()
    for seed in range(60):
        site.change(compare, seed, True)
        site.ask(compare, seed + 1_000)


@pytest.mark.parametrize("rounds", [5, pytest.param(60, marks=pytest.mark.slow)])
async def test_in_batches_and_beside_a_rival_a_page_is_a_slice(monkeypatch, rounds):
    use_tiny_pages(monkeypatch)
    client, rng = Local(), Random(1)
    site, rival = Site.on(client), Site.on(Local(client.store))
    await site.change.aio(fill, {key: random_row(rng) for key in range(50)})
    for _ in range(rounds):
        commands = [site.change.aio(compare, rng.random(), True) for _ in range(3)]
        await asyncio.gather(*commands, *(rival.ask.aio(compare, rng.random()) for _ in range(3)))


@pytest.mark.slow
async def test_a_late_page_takes_one_small_fetch_and_fits_into_a_commit():
    client, late = Metered(level=LEVEL), ROWS_READ_MAX + 50
    site = Site.on(client)
    for first in range(0, late + 100, 100):
        keys = [f"replicated/site/default/users/{key:020}" for key in range(first, first + 100)]
        client.store.apply(encode(PutMany(keys, [b'{"offset":1,"tags":[1]}'] * 100)))

    def insert_and_skip(state, way):
        state.users[-1] = Row(1, [1])
        found = keys_at(state, way, late)
        del state.users[-1]
        return found

    for way in COUNTED:
        assert await site.change.aio(insert_and_skip, way) == [late - 1, late]
        client.requests = client.received = 0
        assert await site.ask.aio(keys_at, way, late) == [late, late + 1]
        assert client.requests == 1
        assert client.received < 400


@pytest.mark.parametrize("way", COUNTED)
@pytest.mark.parametrize(
    ("offset", "reverse", "change", "expected"),
    [
        (3, False, lambda state: fill(state, alike([5])), [20, 30]),
        (3, False, lambda state: state.users.pop(10), [40, 50]),
        (3, False, lambda state: fill(state, alike([25])), [25, 30]),
        (3, True, lambda state: state.users.pop(40), [10, 0]),
        (3, True, lambda state: fill(state, alike([25])), [25, 20]),
        (6, False, lambda state: fill(state, alike([5])), [50]),
    ],
)
async def test_a_change_among_the_skipped_rows_is_a_conflict(way, offset, reverse, change, expected):
    def skip_and_write(state):
        Site.on(state, "other").change(put, 1, Row(0, []))
        return keys_at(state, way, offset, reverse)

    client = Local(level=LEVEL)
    site, rival = Site.on(client), Site.on(Local(client.store, LEVEL))
    await site.change.aio(fill, alike(range(0, 60, 10)))
    await site.ask.aio(keys_at, way, 0)
    client.before_commit = lambda: rival.change.aio(change)
    assert await site.change.aio(skip_and_write) == expected


@pytest.mark.parametrize("way", WAYS)
def test_an_offset_from_a_url_may_be_anything(way):
    site = Site.in_memory()
    site.change(fill, alike(range(3)))
    assert site.ask(keys_at, way, 10**30) == []
    for wrong in -1, 1.5, "1":
        with pytest.raises(ValueError, match="offset must be 0 or more rows"):
            site.ask(keys_at, way, wrong)


@pytest.mark.parametrize("wrong", [-1, 1.5, "1"])
def test_a_wrong_limit_from_a_url_is_named(wrong):
    class Shelf(Replicated, name="shelf"):
        books: Table[int, str]

    with pytest.raises(ValueError, match=f"limit must be 0 or more rows, not {wrong!r}"):
        run_query(Shelf.in_memory(), lambda shelf: [*shelf.books.range(limit=wrong)])


def test_a_local_copy_does_not_count_across_a_gap():
    known = PartialCopy(1)
    for key in b"a", b"b", b"m", b"x", b"y":
        known.set_row(key, b"")
    known.set_span((b"a", b"c"))
    known.set_span((b"w", b"z"))
    for reverse, second in (False, "b"), (True, "x"):
        assert known.page_at(None, OffsetPage("a", "z", reverse, 5, 1)) == ([(second, b"")], True)
        with pytest.raises(Miss):
            known.page_at(None, OffsetPage("a", "z", reverse, 5, 2))


@pytest.mark.parametrize("way", WAYS)
async def test_reverse_may_be_any_true_or_false_value(way):
    site = Site.on(Local(level=LEVEL))
    await site.change.aio(fill, alike(range(3)))
    for call in site.ask.aio, site.change.aio:
        pages = [await call(keys_at, way, offset, reverse) for reverse in (None, 1) for offset in (0, 1)]
        assert pages == [[0, 1], [1, 2], [2, 1], [1, 0]]
