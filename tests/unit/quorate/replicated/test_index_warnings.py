"""A lookup yields no row with another value. Duplicates and missed rows are reported where they are met."""

import asyncio
from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from quorate import Duplicate, change_rows
from quorate.replicated.tables import rows
from quorate.replicated.transactions import index_checks
from quorate.testing import MemoryClient
from storage.kv.messages import protocol as kv
from tests.unit.quorate.replicated.sites import Local, User, fill, found, people, put, ranged, site_of

MISSES = "misses rows, because the class reads a different value"
DUPLICATES = "is unique, but has duplicates"


@dataclass
class Lowered:
    email: str
    added: int = 0

    def __post_init__(self):
        self.email = self.email.lower()


class Validated(pydantic.BaseModel, str_to_lower=True):
    email: str


class Packed(msgspec.Struct, array_like=True, tag="user"):
    email: str


class PackedLowered(Packed, tag="user"):
    def __post_init__(self):
        self.email = self.email.lower()


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(index_checks, "FULL_PAGE_ROWS", 4)
    monkeypatch.setattr(index_checks, "ROWS_READ_MAX", 2)


async def next_release(row, emails, old_row=User):
    """A class with a unique index that was built before, so that only reads and lookups can warn."""
    client = Local(level=5)
    old = site_of(old_row, index=["email"]).on(client)
    await old.change.aio(fill, dict(enumerate(map(old_row, emails))))
    await old.ask.aio(found, "email", "")
    return site_of(row, unique=["email"]).on(client)


@pytest.mark.parametrize(("old_row", "row"), [(User, Lowered), (User, Validated), (Packed, PackedLowered)])
@pytest.mark.parametrize("method", ["ask", "change"])
@pytest.mark.parametrize("kept", [0, 10])
async def test_a_lookup_passes_over_rows_with_another_value(old_row, row, method, kept, monkeypatch):
    def look(state):
        first = ranged(state, "email", {"stop": "b", "limit": 1})
        return first, found(state, "email", "Yan"), state.users.by("email").count("Yan")

    monkeypatch.setattr(rows, "_QUERY_ROWS_KEPT", kept)
    site = await next_release(row, ["Yan", "Zoe", "ann"], old_row)
    assert await site.ask.aio(found, "email", "Zoe") == []
    assert await site.ask.aio(ranged, "email", {}) == [0, 1, 2]
    assert await getattr(site, method).aio(look) == ([2], [], 0)


@pytest.mark.parametrize(
    "read", [lambda users: users[1], lambda users: [*users.values()], lambda users: [*users.range(limit=5)]]
)
async def test_a_read_names_the_step_that_repairs_a_missed_row(read, caplog):
    site = await next_release(Lowered, ["bob", "Ann", "ANN"])
    assert await site.ask.aio(found, "email", "bob") == [0]
    assert MISSES not in caplog.text

    await site.ask.aio(lambda state: read(state.users))
    assert "change_rows(instance, Made.users, name=None)" in caplog.text
    await change_rows.aio(site, type(site).users, name=None)

    assert (caplog.text.count(MISSES), caplog.text.count(DUPLICATES)) == (1, 1)
    assert await site.ask.aio(found, "email", "ann") == [1, 2]


async def test_an_added_field_is_reported_only_in_a_row_where_it_leaves_its_default(caplog):
    @dataclass
    class Flagged(User):
        is_admin: bool = False

        def __post_init__(self):
            self.is_admin = self.age == 2

    client = Local()
    await site_of(User).on(client).change.aio(fill, people(3))
    site = site_of(Flagged, index=["is_admin"]).on(client)
    for key in range(3):
        await site.ask.aio(lambda state, one: state.users[one], key)
        assert (MISSES in caplog.text) == (key == 2)


async def test_an_enum_that_maps_an_old_value_is_reported(caplog):
    class Box(Enum):
        WORK = "work"

        @classmethod
        def _missing_(cls, value):
            return cls.WORK

    site = await next_release(make_dataclass("Row", [("email", Box)]), ["office"])
    await site.ask.aio(lambda state: state.users[0])
    assert MISSES in caplog.text


async def test_a_value_that_a_row_is_no_longer_read_with_is_free():
    @dataclass
    class Copied:
        email: str
        note: str

        def __post_init__(self):
            self.email = self.note or "moved"

    site = await next_release(Copied, ["ann"])
    await site.change.aio(put, 1, Copied("", "ann"))
    assert await site.ask.aio(found, "email", "ann") == [1]
    with pytest.raises(Duplicate):
        await site.change.aio(put, 2, Copied("", "moved"))


@pytest.mark.parametrize("method", ["ask", "change"])
async def test_a_lookup_reports_duplicates_even_if_it_takes_one_row(method, caplog):
    def swap(state):
        state.users[2].email = "cy"
        assert found(state, "email", "cy") == [2, 3]
        state.users[3].email = "bob"

    site = await next_release(User, [None, None, "bob", "cy", "ann", "ann"])
    await site.change.aio(swap)
    assert await getattr(site, method).aio(found, "email", None) == [0, 1]
    assert DUPLICATES not in caplog.text

    await getattr(site, method).aio(lambda state: next(state.users.by("email").find("ann")))
    assert DUPLICATES in caplog.text


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("connect", [Local, MemoryClient])
@pytest.mark.parametrize("size", [1, 30, 201])
@pytest.mark.parametrize("shared", [None, "5#x"])
async def test_a_build_reports_duplicates_that_no_call_asks_for(connect, size, shared, caplog):
    client = connect()
    await site_of(User).on(client).change.aio(fill, people(size) | {900: User(shared), 901: User(shared)})
    site = site_of(User, unique=["email"]).on(client)

    await asyncio.gather(*(site.change.aio(put, key, User(f"new {key}")) for key in (1_000, 1_001)))

    assert (DUPLICATES in caplog.text, MISSES in caplog.text) == (shared is not None, False)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(("level", "old_key"), [(3, 9), (4, 0), (5, 9)])
async def test_a_build_reports_a_row_without_an_entry(level, old_key, caplog):
    row = make_dataclass("Row", [("email", str), ("token", UUID, field(default_factory=uuid4))])
    client = Local(level=level)
    site = site_of(row, index=["token"]).on(client)
    await site.change.aio(fill, {key: row("") for key in range(1, 9)})
    await site_of(User).on(client).change.aio(put, old_key, User("ann"))

    assert len(await site.ask.aio(ranged, "token", {})) == 8
    assert MISSES in caplog.text
    await change_rows.aio(site, type(site).users, name=None)
    assert len(await site.ask.aio(ranged, "token", {})) == 9


@pytest.mark.usefixtures("small_pages")
async def test_a_build_ends_despite_an_unreadable_row_and_a_server_that_refuses_the_search():
    class Older(Local):
        async def read(self, query, *, timeout_s=None):
            return await super().read(query.replace(b"duplicate_list", b"unheardof_list"))

    client = Older(level=5)
    await site_of(User).on(client).change.aio(fill, people(9))
    client.store.apply(kv.put(f"replicated/site/default/users/{0:020}", b"no JSON"))
    assert await site_of(Lowered, unique=["email"]).on(client).ask.aio(found, "email", "3@x") == [3]
