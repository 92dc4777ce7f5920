"""Indexes of floats, Decimals and lists, and indexes that ignore case."""

import asyncio
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from math import inf, nan
from typing import Annotated, Any

import pydantic
import pytest

from quorate import Duplicate, Table, TooLarge, change_rows
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.protocol import Put, encode
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.unit.quorate.replicated.sites import Local, Plan, fill, found, put, ranged, site_of


@dataclass
class Post:
    """A row with a list."""

    tags: list[str] = field(default_factory=list)
    price: Decimal = Decimal(0)
    title: str | None = None


def wide(rows: int, items: int = 1_000) -> dict[int, Post]:
    """Rows that share no tag."""
    return {key: Post([f"{key}.{at}" for at in range(items)]) for key in range(rows)}


def holding(kind: Any, values: list[Any]) -> Any:
    """An instance with an index of these values, each in a row whose key is its position."""
    row = make_dataclass("Row", [("value", kind)])
    site = site_of(row, index=["value"]).in_memory()
    site.change(fill, dict(enumerate(map(row, values))))
    return site


def test_decimals_sort_by_their_exact_number_with_nan_last() -> None:
    """Neither a context's precision nor a huge exponent matters."""
    texts = ["NaN", "Inf", "1e999999", "1." + "0" * 99 + "1", "1.00", "1e-999999", "-0", "-1.2", "-1.23", "-Inf"]
    site = holding(Decimal, [*map(Decimal, texts)])
    assert site.ask(ranged, "value", {"reverse": True}) == [*range(10)]
    assert [site.ask(found, "value", one) for one in (1, 0, -1.2, Decimal("sNaN"))] == [[4], [6], [7], [0]]
    assert site.ask(ranged, "value", {"start": 10**5000, "stop": inf}) == [2]


def test_an_int_is_compared_exactly_with_floats() -> None:
    """Also one that no float equals."""
    site = holding(float, [1e308, 2**200, 2.0**53, 5e-324, -0.0, -(2.0**53)])
    assert site.ask(ranged, "value", {"start": -inf, "stop": nan}) == [5, 4, 3, 2, 1, 0]
    assert [site.ask(found, "value", one) for one in (0, 2**53, 2**53 + 1, 2.0**200)] == [[4], [2], [], [1]]
    assert site.ask(ranged, "value", {"start": 2**53 + 1, "stop": 10**400}) == [1, 0]
    assert site.ask(ranged, "value", {"start": -(10**400), "stop": -(2**53) - 1}) == []


@pytest.mark.parametrize("kind", [list[int], tuple[int, ...], tuple[int, int], set[int], frozenset[int]])
def test_a_row_is_found_by_each_item_and_comes_once(kind: Any) -> None:
    """A lookup takes one item."""
    site = holding(kind | None, [kind([2, 1]), kind([1, 1]), None])
    assert site.ask(ranged, "value", {}) == [2, 0, 1]
    assert site.ask(lambda self: self.users.by("value").count(1)) == 2
    with pytest.raises(TypeError, match="expected one item of value"):
        site.ask(found, "value", kind([1, 2]))


@pytest.mark.parametrize("rows", [3, 40])
def test_a_command_sees_a_list_change_in_place(rows: int) -> None:
    """A run that holds many rows follows them in another way."""
    site = site_of(Post, index=[("tags", "price")]).in_memory()
    site.change(fill, {key: Post(["a", "b"]) for key in range(rows)})

    def retag(self: Any) -> None:
        index = self.users.by("tags", "price")
        for done, (_, post) in enumerate(index.range(prefix=("a",)), 1):
            assert index.count(("c", 0)) == done - 1
            post.tags[0] = "c"
            assert [index.count(prefix=(tag,)) for tag in "abc"] == [rows - done, rows, done]
        # A row that loses its items is not met again.
        assert len([post.tags.clear() for _, post in index.range()]) == rows

    site.change(retag)
    assert site.ask(ranged, ("tags", "price"), {}) == []


@pytest.mark.parametrize("level", [5, LEVEL])
async def test_no_two_rows_share_a_unique_item_but_they_may_swap(level: int) -> None:
    """A row may repeat its own item. A store at level 5 has no such index, so the calls scan."""
    client, kind = Local(level=level), site_of(Post, unique=["tags"], ignore_case=["tags"])
    site = kind.on(client)
    await site.change.aio(fill, {1: Post(["a", "b", "B"]), 2: Post(["c", "d"]), 3: Post(), 4: Post()})
    with pytest.raises(Duplicate, match="another row already has 'A'") as caught:
        await site.change.aio(lambda self: self.users[2].tags.append("A"))
    assert caught.value.key == 1

    def swap(self: Any) -> None:
        one, other = self.users[1].tags, self.users[2].tags
        one[0], other[0] = other[0], one[0]

    await site.change.aio(swap)
    await site.change.aio(fill, {1: Post(["c", "d"]), 2: Post(["a", "b"])})
    assert await site.ask.aio(ranged, "tags", {}) == [2, 1]
    client.before_commit = lambda: kind.on(Local(client.store, level)).change.aio(put, 5, Post(["x", "Y"]))
    with pytest.raises(Duplicate, match="another row already has 'y'") as caught:
        await site.change.aio(put, 6, Post(["e", "y"]))
    assert caught.value.key == 5
    assert client.store.keyspace.indexes.list_count == (level == LEVEL)


@pytest.mark.slow
async def test_a_command_that_scans_too_much_names_the_index() -> None:
    def count(state):
        state.users[-1] = Post(title=str(state.users.by("price").count()))

    site = site_of(Post, index=["price"]).on(Local(level=5))
    for first in range(0, 10_002, 3_334):
        await site.change.aio(fill, dict.fromkeys(range(first, first + 3_334), Post()))
    with pytest.raises(TooLarge, match=r"by\('price'\) has to scan"):
        await site.change.aio(count)


async def test_ignoring_case_outlasts_a_rollback() -> None:
    """The servers fold what the older code writes, and its own index still tells the spellings apart."""
    client, before = Local(), site_of(Post, unique=[("price", "title")])

    class After(before, name="site"):  # type: ignore[misc, valid-type]
        users: Table[int, Post] = Table(ignore_case=["title"])

    old, new, by = before.on(client), After.on(client), ("price", "title")
    await new.change.aio(put, 1, Post(title="Straße"))
    with pytest.raises(Duplicate):
        await new.change.aio(put, 2, Post(price=Decimal("0.00"), title="STRASSE"))
    with pytest.raises(Duplicate):
        await old.change.aio(fill, {1: Post(title="ΟΔΟΣ"), 2: Post(title="οδος")})
    await old.change.aio(put, 1, Post(title="ΟΔΟΣ"))
    assert await old.ask.aio(found, by, (0, "οδος")) == []
    assert await new.ask.aio(found, by, (0, "strasse")) == []
    assert await new.ask.aio(found, by, (0, "οδος")) == [1]
    assert await new.ask.aio(lambda self: self.users[1].title) == "ΟΔΟΣ"


async def test_rows_of_other_code_are_named_if_they_break_a_rule() -> None:
    """A row from before the field has an empty list, and is not missing."""
    client = Local()
    await site_of(dict[str, Any]).on(client).change.aio(put, 9, {})
    await site_of(Post).on(client).change.aio(fill, wide(1, 1_001) | {1: Post(["a", "b"]), 2: Post(["b", "c"])})
    site = site_of(Post, unique=["tags"]).on(client)
    assert await site.ask.aio(lambda self: [*self.users.by("tags").duplicates()]) == [[1, 2]]
    assert await site.ask.aio(lambda self: [*self.users.by("tags").missing()]) == [0]


def test_too_many_items_are_refused_and_change_rows_divides_its_work() -> None:
    """Deleted rows count too."""
    kind = site_of(Post, index=["tags"])
    site = kind.in_memory()
    site.change(fill, wide(21))
    assert site.ask(found, "tags", "20.999") == [20]
    with pytest.raises(TooLarge, match="1,001 items in tags"):
        site.change(lambda self: self.users[0].tags.append("more"))
    with pytest.raises(TooLarge, match="at most 20000 items"):
        site.change(lambda self: self.users.clear())
    change_rows(site, kind.users, lambda _site, _key, post: post.tags.clear(), name=None)
    assert site.ask(ranged, "tags", {}) == []


@pytest.mark.slow
async def test_batches_builds_and_expiry_go_by_items() -> None:
    """A few rows with long lists take several steps, and a snapshot between them leads to the same state."""
    client = Local()
    store, site = client.store, site_of(Post, index=["tags"]).on(client)
    store.advance_wall(1_000)
    await site.change.aio(fill, wide(8))
    definition = IndexDefinition([IndexPart("tags", "each:plain", b"[]")])
    store.apply(encode(Put(definition.key("replicated/site/default/users/"), definition.value)))
    store.advance(store.time_ms + 1_000)
    assert store.keyspace.indexes.building
    copy = KeyValueStore()
    copy.at_cluster_level(LEVEL)
    copy.restore(store.snapshot())
    for one in (site, type(site).on(Local(copy))):
        assert await one.ask.aio(found, "tags", "7.7") == [7]
    assert copy.keyspace.indexes.size == store.keyspace.indexes.size

    def lend(self: Any, key: int, post: Post) -> None:
        self.users.set(key, post, ttl_s=1)

    lender = site_of(Post, index=["tags"], expiring=True).on(client)
    await asyncio.gather(*(lender.change.aio(lend, *row) for row in wide(22).items()))
    store.advance_wall(5_000)
    assert store.has_overdue
    assert await site.ask.aio(lambda self: self.users.by("tags").count()) == 0
    while store.has_overdue:
        store.advance_wall(5_000)
    assert store.keyspace.indexes.size == 0


class Model(pydantic.BaseModel):
    """Serializers change what it stores."""

    plans: set[Plan] = {Plan.PRO, Plan.FREE}
    codes: list[Annotated[int, pydantic.PlainSerializer(str)]] = pydantic.Field(default_factory=list)
    price: Annotated[Decimal, pydantic.PlainSerializer(float)] | None = None


def test_a_model_is_found_by_the_values_that_it_converts() -> None:
    """An infinite bound has no stored form."""
    site = site_of(Model, unique=["codes"], index=["plans", "price"]).in_memory()
    site.change(fill, {1: Model(codes=[7, 8], price=Decimal("9.99")), 2: Model(plans={Plan.FREE})})
    assert site.ask(found, "plans", Plan.PRO) == site.ask(found, "codes", 8) == [1]
    assert site.ask(ranged, "price", {"start": Decimal("9.990"), "stop": inf}) == [1]
    with pytest.raises(Duplicate):
        site.change(put, 3, Model(codes=[6, 7]))


@pytest.mark.parametrize(
    ("indexes", "text"),
    [
        ({"index": [("plans", "codes")]}, "only one attribute of an index may be a list"),
        ({"index": ["price"], "ignore_case": ["price"]}, "ignore_case works only for a str"),
        ({"index": ["price"], "ignore_case": "price"}, "ignore_case takes a list"),
        ({"ignore_case": ["price"]}, "which is not in any index"),
    ],
)
def test_a_wrong_declaration_is_refused(indexes: dict[str, Any], text: str) -> None:
    """The class cannot be defined."""
    with pytest.raises(TypeError, match=text):
        site_of(Model, **indexes)


def test_a_large_table_in_memory_has_the_limits_of_its_indexes_before_any_lookup() -> None:
    """On a cluster the servers would keep the index by now, so a test must not pass what they would refuse."""
    site = site_of(Post, index=["tags"]).in_memory()
    site.change(fill, dict.fromkeys(range(200), Post()))
    with pytest.raises(TooLarge, match="at most 20000 items"):
        site.change(fill, wide(21))
