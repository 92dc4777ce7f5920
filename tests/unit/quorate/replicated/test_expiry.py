"""A row ends when its time is over: a change keeps that time, `set` replaces it, and a delete ends it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest

from quorate import (
    Client,
    Conflict,
    Duplicate,
    Replicated,
    Table,
    change_rows,
    command,
    query,
    run_command,
    transaction,
)
from quorate.replicated.following.partial_copy import Miss, PartialCopy
from quorate.testing import MemoryClient, Servers, check_shape
from storage.kv.messages.etcd_protocol import DeadlinesRequest
from storage.kv.messages.protocol import encode, etcd_result
from storage.kv.state.history import LEFT_OUT, KeyChange
from storage.kv.state.stored_values import first_head, with_deadline
from tests.support.pages import blocks

Step = tuple[str, str, float | None]


@dataclass
class Login:
    """A row that can change in place."""

    visits: int = 0


class Site(Replicated, name="site"):
    """Takes the steps that a test names."""

    logins: Table[str, Login] = Table(expiring=True)

    @command
    def take(self, *steps: Step) -> None:
        for kind, key, ttl_s in steps:
            if kind == "set":
                self.logins.set(key, Login(), ttl_s=ttl_s)
            elif kind == "assign":
                self.logins[key] = Login()
            elif kind == "change" and key in self.logins:
                self.logins[key].visits += 1
            elif kind == "delete":
                self.logins.pop(key, None)
            elif kind == "fail":
                raise KeyError(key)

    @command
    def log_in(self, ttl_s: Any) -> None:
        self.logins.set(str(uuid4()), Login(), ttl_s=ttl_s)

    @query
    def keys(self) -> list[str]:
        keys = list(self.logins)
        assert len(self.logins) == len(keys)
        return keys

    @query
    def cheat(self) -> None:
        self.logins.set("a", Login(), ttl_s=1)


@dataclass
class NewLogin:
    """The row of a later version."""

    visits: int = 0
    device: str = ""


class NewSite(Replicated, name="site"):
    """A later version."""

    logins: Table[str, NewLogin] = Table(expiring=True)

    @command
    def log_in(self, key: str) -> None:
        self.logins.set(key, NewLogin(device="phone"), ttl_s=10)

    @query
    def devices(self) -> dict[str, str]:
        return {key: login.device for key, login in self.logins.items()}


@pytest.fixture
def client() -> Iterator[MemoryClient]:
    with MemoryClient() as made:
        yield made


def follow(ends: dict[str, float | None], steps: list[Step], now: float) -> dict[str, float | None]:
    """The rules, on a dict of each row's end."""
    after = dict(ends)
    for kind, key, ttl_s in steps:
        if kind == "set":
            after[key] = ttl_s and now + ttl_s
        elif kind == "assign" and key not in after:
            return ends
        elif kind == "delete":
            after.pop(key, None)
        elif kind == "fail":
            return ends
    return after


def draw(rng: random.Random, keys: list[str], ttls_s: list[float | None]) -> list[Step]:
    kinds = rng.choices(["set", "assign", "change", "delete", "fail"], [8, 6, 4, 4, 1], k=rng.randint(1, 3))
    return [(kind, rng.choice(keys), rng.choice(ttls_s)) for kind in kinds]


def test_rows_end_by_the_rules_whatever_one_command_does(client: MemoryClient) -> None:
    site, rng = Site.on(client), random.Random(1)
    ends: dict[str, float | None] = {}
    for now in range(400):
        steps = draw(rng, ["a", "b", "c"], [None, 1, 3, 8])
        with suppress(KeyError, TypeError):
            site.take(*steps)
        ends = follow(ends, steps, now)
        client.advance(1)
        ends = {key: end for key, end in ends.items() if end is None or end > now + 1}
        assert site.keys() == sorted(ends), steps


async def test_the_calls_of_one_batch_leave_what_they_would_one_by_one(quorate_servers: Servers) -> None:
    """The rows have 100 s left when the batch begins."""
    stories: dict[str, list[list[Step]]] = {
        "kept": [[("set", "", 900)], [("assign", "", None)], [("change", "", None)]],
        "renewed": [[("set", "", 900)], [("set", "", 500)]],
        "ended": [[("set", "", 900)], [("set", "", None)]],
        "anew": [[("delete", "", None)], [("assign", "", None)], [("set", "", None)]],
        "anew at once": [[("set", "", 900)], [("delete", "", None), ("set", "", None)]],
        "failed": [[("assign", "", None)], [("set", "", 900), ("fail", "", None)]],
    }
    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        site = Site.on(client, "batch")
        await site.take.aio(*(("set", key, 100) for key in stories))
        await site.take.aio(*(("change", key, None) for key in stories))  # so that no call waits for a fetch
        calls = [[(kind, key, ttl_s) for kind, _, ttl_s in steps] for key, story in stories.items() for steps in story]
        await asyncio.gather(*map(asyncio.wrap_future, client._finishing.copy()))  # The shape takes a revision.
        before = (await client.kv.list(limit=1)).revision
        await asyncio.gather(*(site.take.aio(*steps) for steps in calls), return_exceptions=True)
        page = await client.kv.list("replicated/site/batch/logins/")
        assert page.revision - before <= 3, "the calls were batched"
        found = etcd_result(await client.read(encode(DeadlinesRequest([row.key.encode() for row in page.items]))))

    left_s = [deadline and round((deadline - found.wall_ms) / 1000, -2) for deadline in found.deadlines]
    expected = {"anew": 0, "anew at once": 0, "ended": 0, "failed": 100, "kept": 900, "renewed": 500}
    assert dict(zip(sorted(stories), left_s, strict=True)) == expected


def test_old_code_keeps_the_expiry_and_the_fields_that_it_does_not_know(client: MemoryClient) -> None:
    old, new = Site.on(client), NewSite.on(client)
    for key in "abc":
        new.log_in(key)
    old.take(("change", "a", None), ("set", "b", 20), ("assign", "c", None))
    assert new.devices() == dict.fromkeys("abc", "phone")
    client.advance(10)
    assert new.devices() == {"b": "phone"}


@pytest.mark.parametrize("ttl_s", [0, -1, float("nan"), float("inf"), 1.8e9, 10**400, True, "60", timedelta(hours=1)])
def test_a_bad_ttl_is_named_and_nothing_is_written(client: MemoryClient, ttl_s: Any) -> None:
    site = Site.on(client)
    with pytest.raises((TypeError, ValueError), match=r"^Site\.logins\.set takes a .*ttl_s.*, not "):
        site.log_in(ttl_s)
    assert site.keys() == []


def test_the_shortest_ttl_is_not_taken_for_none_and_a_query_sets_nothing(client: MemoryClient) -> None:
    site = Site.on(client)
    site.log_in(1e-9)
    client.advance(0.001)
    with pytest.raises(TypeError, match="is a query"):
        site.cheat()
    assert site.keys() == []


class Sessions(Replicated, name="sessions"):
    plain: Table[int, Login] = Table(expiring=True)
    indexed: Table[int, Login] = Table(unique=["visits"], expiring=True)


class Undeclared(Replicated, name="sessions"):
    plain: Table[int, Login]
    indexed: Table[int, Login] = Table(unique=["visits"])


def rotate(table):
    table[2] = table.pop(1)


def blank(table):
    del table[1]
    table[1] = Login()


def merge(table):
    table |= {2: Login(2)}


WITHOUT_EXPIRY = {
    "rotate": rotate,
    "blank": blank,
    "merge": merge,
    "set": lambda table: table.set(1, Login()),
    "add": lambda table: table.add(Login(2)),
    "setdefault": lambda table: table.setdefault(2, Login(2)),
    "update": lambda table: table.update({1: Login(3), 2: Login(2)}),
}
on_both_tables = pytest.mark.parametrize("name", ["plain", "indexed"])


def on_table(state, name, change):
    return run_command(state, lambda state: change(getattr(state, name)))


@on_both_tables
@pytest.mark.parametrize("way", WITHOUT_EXPIRY)
def test_only_a_call_that_states_an_expiry_creates_a_row(client, name, way):
    sessions = Sessions.on(client)
    on_table(sessions, name, lambda table: table.set(1, Login(1), ttl_s=60))
    with pytest.raises(TypeError, match=r"is an expiring table.*ttl_s=SECONDS\)`, or .*`ttl_s=None`"):
        on_table(sessions, name, WITHOUT_EXPIRY[way])
    assert on_table(sessions, name, dict) == {1: Login(1)}
    client.advance(60)
    assert on_table(sessions, name, dict) == {}


@on_both_tables
def test_a_refused_update_assigns_no_row(client, name):
    def change(table):
        table.set(1, Login(1), ttl_s=60)
        with pytest.raises(TypeError):
            WITHOUT_EXPIRY["update"](table)
        return dict(table)

    assert on_table(Sessions.on(client), name, change) == {1: Login(1)}


@on_both_tables
def test_add_takes_an_expiry_and_changes_keep_it(client, name):
    sessions = Sessions.on(client)
    keys = on_table(sessions, name, lambda table: [table.add(Login(1), ttl_s=60), table.add(Login(2), ttl_s=None)])
    on_table(sessions, name, lambda table: table.update({keys[0]: Login(2), keys[1]: Login(1)}))
    change_rows(sessions, getattr(Sessions, name), name=None)
    client.advance(60)
    assert on_table(sessions, name, dict) == {keys[1]: Login(1)}


def test_an_expiring_table_keeps_its_unique_index(client):
    sessions = Sessions.on(client)
    on_table(sessions, "indexed", lambda table: table.add(Login(1), ttl_s=60))
    with pytest.raises(Duplicate):
        on_table(sessions, "indexed", lambda table: table.set(7, Login(1), ttl_s=60))


def test_a_row_that_expires_before_the_commit_is_not_created_again(client):
    sessions = Sessions.on(client)
    on_table(sessions, "plain", lambda table: table.set(1, Login(), ttl_s=60))
    with pytest.raises(Conflict), transaction(sessions) as tx:  # noqa: PT012
        tx.plain[1] = Login(1)
        client.advance(60)
    assert on_table(sessions, "plain", dict) == {}


@on_both_tables
def test_a_class_without_the_declaration_changes_the_rows_but_gives_no_expiry(client, name):
    other = Undeclared.on(client)
    on_table(Sessions.on(client), name, lambda table: [table.set(key, Login(key), ttl_s=60) for key in (1, 2)])
    for change in (lambda table: table.set(3, Login(), ttl_s=1)), (lambda table: table.add(Login(), ttl_s=1)):
        with pytest.raises(TypeError, match=rf"Undeclared\.{name} is not one.*`= Table\(expiring=True\)`"):
            on_table(other, name, change)
    on_table(other, name, lambda table: (table.update({1: Login(5)}), table.pop(2)))
    assert on_table(other, name, dict) == {1: Login(5)}
    client.advance(60)
    assert on_table(other, name, dict) == {}


def test_the_declaration_is_no_change_of_the_shape(tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    path = tmp_path / "shape.json"
    with suppress(AssertionError):  # The first check may fail, so that its author commits the new file.
        check_shape(Undeclared, path)
    before = path.read_bytes()
    check_shape(Sessions, path)
    assert path.read_bytes() == before


def test_seconds_in_place_of_the_declaration_are_refused():
    with pytest.raises(TypeError, match="expiring takes True or False, not 3600"):
        Table(expiring=3600)


@pytest.mark.parametrize("before", [with_deadline(first_head(1), 99), LEFT_OUT], ids=["whole", "left out"])
def test_a_stale_count_does_not_lose_an_expired_row_twice(before: bytes) -> None:
    """It was fetched while the row was overdue, and not yet deleted."""
    known = PartialCopy(5)
    known.set_count((b"a", b"b"), 0)
    known.set_count((b"b", b"c"), 7)
    known.advance([KeyChange(6, b"a1", before, None)], 6)
    assert known.count("b", "c") == 7
    with pytest.raises(Miss):
        known.count("a", "b")


def of_manual(heading: str, name: str, client: MemoryClient) -> Any:
    page: dict[str, Any] = {"__name__": __name__}
    exec(
        "\n".join(
            blocks("docs/applications/counters.md", one)[0].text for one in dict.fromkeys(["Let rows expire", heading])
        ),
        page,
    )
    return page[name].on(client)


def test_the_manuals_login_lasts_an_hour_from_its_renewal(client: MemoryClient) -> None:
    logins = of_manual("Let rows expire", "Logins", client)
    logins.log_in("idle", "ann")
    logins.log_in("busy", "bob")
    client.advance(3599)
    assert (logins.user_of("idle"), logins.renew("busy")) == ("ann", True)
    client.advance(1)
    assert (logins.user_of("idle"), logins.renew("idle"), logins.user_of("busy")) == (None, False, "bob")
    logins.log_out("busy")
    assert logins.user_of("busy") is None


def test_the_manuals_budget_is_never_overdrawn(client: MemoryClient) -> None:
    budget = of_manual("Counters", "Budget", client)
    budget.pay_in(10)
    assert [budget.spend(team, 4) for team in ("a", "b", "a")] == [True, True, False]
    assert budget.report() == (2, {"a": 4, "b": 4})


def test_the_manuals_rate_limit_begins_anew_after_its_minute(client: MemoryClient) -> None:
    limits = of_manual("A rate limit", "Limits", client)
    assert limits.allow("ann")
    client.advance(59)
    assert [limits.allow("ann") for _ in range(5)] == [True] * 4 + [False]
    assert limits.allow("bob")
    client.advance(1)
    assert limits.allow("ann")


def test_the_manuals_idempotency_key_pays_once_a_day(client: MemoryClient) -> None:
    till = of_manual("An idempotency key", "Till", client)
    assert [till.pay(request, "ann", 5) for request in ("a", "b", "a")] == [5, 10, 5]
    client.advance(86_400)
    assert till.pay("a", "ann", 5) == 15
