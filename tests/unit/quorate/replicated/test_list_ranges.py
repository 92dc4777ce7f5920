"""A range over several items of a list has each row once."""

import json
from dataclasses import dataclass, make_dataclass
from datetime import date
from random import Random
from typing import Any

import pytest

from quorate.testing import count_requests
from storage.kv.messages.index_entries import IndexDefinition
from tests.unit.quorate.replicated.sites import Local, fill, put, ranged, site_of


@dataclass
class Article:
    """A row with a list."""

    tags: list[str]
    cents: int = 1_000


Shop = site_of(Article, index=["tags", ("tags", "cents"), ("cents", "tags")])
TAGS = ["gift", "tea/black", "tea/green", "tea/loose", "tea/smoked", "wine"]


def shop_with(*lists: list[str]) -> Any:
    """A shop whose keys are the positions of these lists."""
    shop = Shop.in_memory()
    shop.change(fill, dict(enumerate(map(Article, lists))))
    return shop


@pytest.mark.parametrize("reverse", [False, True])
def test_a_discount_is_given_once(reverse: bool) -> None:
    shop = shop_with(TAGS, ["tea/green", "tea/green"], ["gift"], [])

    def discount(self: Any) -> list[int]:
        for _, article in self.users.by("tags").range(prefix="tea/", reverse=reverse):
            article.cents -= 100
        return [article.cents for article in self.users.values()]

    assert shop.change(discount) == [900, 900, 1_000, 1_000]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("level", [5, 7])
async def test_pages_and_counts_agree_with_the_whole_range(level: int, reverse: bool) -> None:
    """Each page is a call of its own, and its cursor has been to a browser. At level 5 the calls scan the table."""
    rng, shop = Random(1), Shop.on(Local(level=level))
    rows = {key: Article(rng.sample(TAGS, rng.randrange(7))) for key in range(40)}
    await shop.change.aio(fill, rows)
    teas = {key: [tag for tag in row.tags if tag.startswith("tea/")] for key, row in rows.items()}
    wanted = sorted(filter(teas.get, teas), key=lambda key: (min(teas[key]), key), reverse=reverse)

    pages, after = list[list[int]](), None
    while page := await shop.ask.aio(
        ranged, "tags", {"prefix": "tea/", "after": after, "limit": 4, "reverse": reverse}
    ):
        pages.append(page)
        after = json.loads(json.dumps((rows[page[-1]].tags, page[-1])))

    assert pages == [wanted[first : first + 4] for first in range(0, len(wanted), 4)]
    counts = await shop.ask.aio(
        lambda self: [self.users.by("tags").count(prefix="tea/", limit=n) for n in (None, 9, 0)]
    )
    assert counts == [len(wanted), 9, 0]


def test_a_cursor_takes_a_list_as_any_part_and_items_as_text() -> None:
    row = make_dataclass("Event", [("room", int), ("days", set[date])])
    site = site_of(row, index=[("room", "days")]).in_memory()
    site.change(fill, {key: row(1, {date(2030, 1, day) for day in (1, key, 20)}) for key in (2, 5, 6, 7)})
    options = {"start": (1, date(2030, 1, 3)), "after": [[1, ["2030-01-20", "2030-01-01", "2030-01-05"]], 5]}
    assert site.ask(ranged, ("room", "days"), options) == [6, 7, 2]
    with pytest.raises(ValueError, match="empty list"):
        site.ask(ranged, ("room", "days"), {"after": ((1, []), 5)})


@pytest.mark.parametrize("is_held", [False, True])
def test_a_loop_may_change_the_lists_of_its_rows(is_held: bool) -> None:
    """Row 0 moves ahead, row 1 loses only the item at its place, row 2 leaves the range, and row 3 enters it."""
    shop = shop_with(["b", "e"], ["c", "f"], ["d", "e"], ["a"])

    def loop(self: Any) -> tuple[list[int], int]:
        index, seen = self.users.by("tags"), []
        if is_held:
            list(self.users.values())
        for key, article in index.range(start="b"):
            seen.append(key)
            if key == 0:
                article.tags[:] = ["e", "x", "y"]
                self.users[1].tags.remove("c")
                self.users[2].tags[:] = ["a"]
                self.users[3].tags += ["g", "h"]
        return seen, index.count(start="b")

    assert shop.change(loop) == ([0, 1], 3)


async def test_a_count_guards_an_insert_against_a_rival() -> None:
    client = Local(level=7)
    shop = Shop.on(client)
    await shop.change.aio(put, 1, Article(["a", "b"]))

    def add_second(self: Any) -> bool:
        if has_room := self.users.by("tags").count() < 2:
            self.users[3] = Article(["c"])
        return has_room

    await shop.change.aio(lambda self: self.users.by("tags").count())
    client.before_commit = lambda: Shop.on(Local(client.store, 7)).change.aio(put, 2, Article(["a", "b"]))
    assert not await shop.change.aio(add_second)


def test_a_count_of_one_item_still_fetches_no_rows() -> None:
    shop = shop_with(*[["a", "b"]] * 300)

    def counts(self: Any) -> list[int]:
        by_tag, by_cents = self.users.by("tags", "cents"), self.users.by("cents", "tags")
        bounded = by_tag.count(start=("a", 5), stop=("a", 5_000))
        return [by_tag.count(prefix=("a",)), bounded, by_cents.count(prefix=(1_000, "b"))]

    shop.ask(counts)
    with count_requests() as cost:
        assert shop.ask(counts) == [300] * 3
    assert cost.fetches == 3


def test_a_long_list_is_decoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    shop, decoded, entries = shop_with([f"{item}" for item in range(500)]), list[bytes](), IndexDefinition.entries
    shop.ask(ranged, "tags", {})
    monkeypatch.setattr(IndexDefinition, "entries", lambda self, row: decoded.append(row) or entries(self, row))
    assert shop.ask(ranged, "tags", {}) == [0]
    assert len(decoded) == 2  # Each call in memory runs twice.
