"""A lookup yields no row with another value. Missed rows are reported where they are met."""

from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from quorate import Duplicate, change_rows
from quorate.replicated.tables import rows
from tests.unit.quorate.replicated.sites import Local, User, fill, found, people, put, ranged, site_of

MISSES = "misses rows, because the class reads a different value"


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

    assert caplog.text.count(MISSES) == 1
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


async def test_a_row_without_an_entry_is_found_once_it_is_saved_again():
    row = make_dataclass("Row", [("email", str), ("token", UUID, field(default_factory=uuid4))])
    client = Local()
    site = site_of(row, index=["token"]).on(client)
    await site.change.aio(fill, {key: row("") for key in range(1, 9)})
    await site_of(User).on(client).change.aio(put, 9, User("ann"))

    assert len(await site.ask.aio(ranged, "token", {})) == 8
    assert await site.ask.aio(lambda state: [*state.users.by("token").missing()]) == [9]
    await change_rows.aio(site, type(site).users, name=None)
    assert len(await site.ask.aio(ranged, "token", {})) == 9
