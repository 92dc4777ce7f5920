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

from quorate import Client, Replicated, Table, command, query
from quorate.replicated.following.excerpt import Excerpt, Miss
from quorate.testing import MemoryClient, Servers
from storage.kv.messages.etcd_protocol import DeadlinesRequest
from storage.kv.messages.protocol import encode, etcd_result
from storage.kv.state.history import LEFT_OUT, KeyChange
from storage.kv.state.records import first_head, with_deadline
from tests.support.pages import blocks

Step = tuple[str, str, float | None]


@dataclass
class Login:
    """A row that can change in place."""

    visits: int = 0


class Site(Replicated, name="site"):
    """Takes the steps that a test names."""

    logins: Table[str, Login]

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

    logins: Table[str, NewLogin]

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


def follow(ends: dict[str, float | None], steps: list[Step], now: float) -> None:
    """The rules, on a dict of each row's end."""
    if any(kind == "fail" for kind, _, _ in steps):
        return
    for kind, key, ttl_s in steps:
        if kind == "set":
            ends[key] = ttl_s and now + ttl_s
        elif kind == "assign":
            ends.setdefault(key, None)
        elif kind == "delete":
            ends.pop(key, None)


def draw(rng: random.Random, keys: list[str], ttls_s: list[float | None]) -> list[Step]:
    kinds = rng.choices(["set", "assign", "change", "delete", "fail"], [8, 6, 4, 4, 1], k=rng.randint(1, 3))
    return [(kind, rng.choice(keys), rng.choice(ttls_s)) for kind in kinds]


def test_rows_end_by_the_rules_whatever_one_command_does(client: MemoryClient) -> None:
    site, rng = Site.on(client), random.Random(1)
    ends: dict[str, float | None] = {}
    for now in range(400):
        steps = draw(rng, ["a", "b", "c"], [None, 1, 3, 8])
        with suppress(KeyError):
            site.take(*steps)
        follow(ends, steps, now)
        client.advance(1)
        ends = {key: end for key, end in ends.items() if end is None or end > now + 1}
        assert site.keys() == sorted(ends), steps


async def test_the_calls_of_one_batch_leave_what_they_would_one_by_one(quorate_servers: Servers) -> None:
    """The rows have 100 s left when the batch begins."""
    stories: dict[str, list[list[Step]]] = {
        "kept": [[("set", "", 900)], [("assign", "", None)], [("change", "", None)]],
        "renewed": [[("set", "", 900)], [("set", "", 500)]],
        "ended": [[("set", "", 900)], [("set", "", None)]],
        "anew": [[("delete", "", None)], [("assign", "", None)]],
        "anew at once": [[("set", "", 900)], [("delete", "", None), ("assign", "", None)]],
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


@pytest.mark.parametrize("before", [with_deadline(first_head(1), 99), LEFT_OUT], ids=["whole", "left out"])
def test_a_stale_count_does_not_lose_an_expired_row_twice(before: bytes) -> None:
    """It was fetched while the row was overdue, and not yet deleted."""
    excerpt = Excerpt(5)
    excerpt.set_count((b"a", b"b"), 0)
    excerpt.set_count((b"b", b"c"), 7)
    excerpt.advance([KeyChange(6, b"a1", before, None)], 6)
    assert excerpt.count("b", "c") == 7
    with pytest.raises(Miss):
        excerpt.count("a", "b")


def of_manual(heading: str, name: str, client: MemoryClient) -> Any:
    page: dict[str, Any] = {"__name__": __name__}
    exec(
        "\n".join(
            blocks("docs/applications/classes.md", one)[0].text for one in dict.fromkeys(["Let rows expire", heading])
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
