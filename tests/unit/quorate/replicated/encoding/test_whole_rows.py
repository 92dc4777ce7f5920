"""A written row has all its fields, and a row that is only read is not written."""

import secrets
from dataclasses import dataclass, field, make_dataclass
from typing import Annotated, Any, NamedTuple
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from quorate.testing import MemoryClient
from tests.unit.quorate.replicated.encoding.harness import OneRow
from tests.unit.quorate.replicated.sites import put


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


def record(*bases, **options):
    return type(bases[0] if bases else object)(
        "User",
        bases,
        {"__annotations__": {"name": str, "plan": str}, "plan": "free", "__module__": __name__},
        **options,
    )


Plain, Frozen = dataclass(record()), dataclass(record(), frozen=True)
KINDS = {
    "dataclass": Plain,
    "slots": dataclass(record(), slots=True),
    "slots in the base": make_dataclass(
        "User", [("plan", str, "free")], bases=(make_dataclass("Base", [("name", str)], slots=True),)
    ),
    "attrs": attrs.define(record(), slots=False),
    "msgspec": record(msgspec.Struct),
    "pydantic": record(pydantic.BaseModel),
    "pydantic's dataclass": pydantic.dataclasses.dataclass(record()),
}
WRITES = {
    "backfill": OneRow.backfill,
    "assigned default": lambda row: row.backfill(lambda _site, _key, team: setattr(team["all"][1], "plan", "free")),
    "change beside it": lambda row: row.edit(lambda team: setattr(team["all"][0], "name", "cy")),
}


@pytest.mark.parametrize("unknown", [{}, {"later": 1}])
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_write_stores_the_defaults_of_nested_records_and_a_read_does_not(client, kind, write, unknown):
    old = {"all": [{"name": "bo", "plan": "pro"}, {"name": "ann", **unknown}]}
    row = OneRow(client, dict[str, list[KINDS[kind]]], old)
    assert (row.edit(lambda team: team["all"][1].plan), row.stored()) == ("free", old)
    WRITES[write](row)
    assert row.stored()["all"][1] == {"name": "ann", "plan": "free", **unknown}


class Pair(NamedTuple):
    name: str
    plan: str = "free"


@dataclass
class Odd:
    level: int = field(default=1, init=False)
    nick: str = None  # type: ignore[assignment]
    limit: float = float("inf")
    plan: str = "free"


@pytest.mark.parametrize("change", [None, lambda *_: None])
@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        (frozenset[Frozen], [{"name": "ann"}], [{"name": "ann", "plan": "free"}]),
        (Pair, ["ann"], ["ann", "free"]),
        (record(msgspec.Struct, omit_defaults=True), {"name": "ann"}, {"name": "ann"}),
        (Odd, {}, {"level": 1, "plan": "free"}),
    ],
)
def test_a_backfill_leaves_out_only_what_the_class_omits_or_could_not_read(client, kind, old, new, change):
    row = OneRow(client, kind, old)
    row.backfill(change)
    assert row.stored() == new


def test_a_new_record_stores_a_field_that_its_init_does_not_set(client):
    row = OneRow(client, Odd, {})
    row.site.change(put, "a", Odd("al", 2.5))
    assert row.stored() == {"level": 1, "nick": "al", "limit": 2.5, "plan": "free"}


Sealed = Annotated[
    str,
    pydantic.PlainSerializer(lambda text: f"{secrets.token_hex(8)}:{text}"),
    pydantic.BeforeValidator(lambda text: text.rpartition(":")[2]),
]


class Account(pydantic.BaseModel):
    token: Sealed
    note: Any = 1


@pytest.mark.parametrize("unknown", [{}, {"later": 1}])
def test_an_encrypted_row_is_written_only_when_it_changes(client, unknown):
    def read(site):
        return site.users["a"][0].token

    def spoil(site):
        site.users["a"][0].token = "new"

    old = [{"token": "0:one", "note": 1}, {"token": "0:two", "note": 1, **unknown}]
    row = OneRow(client, list[Account], old)
    site = row.site
    assert site.ask(read) == site.change(read) == site.change(lambda site: site.ask(read)) == "one"
    assert site.ask(lambda site: len([*site.users.range(limit=5)])) == 1
    row.backfill(lambda *_: None)
    for call in (lambda: site.ask(spoil), lambda: site.change(lambda site: site.ask(spoil))):
        with pytest.raises(TypeError, match="is a query"):
            call()
    assert row.stored() == old
    site.change(spoil)
    assert site.ask(read) == "new"
    row.edit(lambda accounts: setattr(accounts[1], "note", 1.0))
    assert (repr(row.stored()[1]["note"]), row.stored()[1].get("later")) == ("1.0", unknown.get("later"))


def test_a_random_default_beside_an_encrypted_field_is_drawn_once(client):
    class Numbered(Account):
        id: UUID = pydantic.Field(default_factory=uuid4)

    row = OneRow(client, Numbered, {"token": "0:one"})
    assert row.edit(lambda account: account.id) == row.edit(lambda account: account.id)
