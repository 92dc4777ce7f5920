"""Watches of queries, and stale answers from the local copy."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import takewhile
from uuid import uuid4

import pytest

from quorate import Client, Replicated, SyncClient, Table, Unreachable, command, query
from quorate.internals import async_client, copies_of
from quorate.replicated.following import local_copy, stale
from quorate.testing import Servers
from tests.support.bank import Bank
from tests.support.waiting import wait_until


@pytest.fixture
def client(quorate_servers: Servers) -> Iterator[SyncClient]:
    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        yield client


@pytest.fixture(params=["cluster", "memory"])
def bank(request: pytest.FixtureRequest, client: SyncClient) -> Bank:
    return Bank.on(client, uuid4().hex) if request.param == "cluster" else Bank.in_memory()


async def test_a_watch_yields_the_present_answer_and_each_changed_one(bank: Bank) -> None:
    answers = aiter(bank.balances.watch(1))
    first = await anext(answers)
    assert first == [0]
    first[0] = 5

    second = asyncio.ensure_future(anext(answers))
    for balances in ({1: 0}, {2: 1}, {3: 1}, {1: 5}):
        await bank.set.aio(balances)

    assert await second == [5]


def test_a_loop_that_empties_a_queue_gets_equal_jobs_too(bank: Bank) -> None:
    bank.post("hello", "hello", "bye")
    sent = []

    for mail in takewhile(bool, bank.next_mail.watch()):
        sent.append(mail)
        bank.mark_sent()

    assert sent == ["hello", "hello", "bye"]


async def test_stale_answers_follow_the_store(bank: Bank) -> None:
    assert (await bank.count.stale_aio()).answer == 0

    bank.set({1: 5, 2: 6})

    wait_until("the copy has both rows", lambda: bank.total.stale().answer == 11)
    assert bank.count.stale().age_s is not None


async def test_closing_a_client_ends_its_watches_and_copies(quorate_servers: Servers) -> None:
    tasks = asyncio.all_tasks()
    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        bank = Bank.on(client, "closed")
        answers = aiter(bank.count.watch())
        await anext(answers)
        waiting = asyncio.ensure_future(anext(answers))
        await bank.count.stale_aio()
        for blocking in (bank.count.stale, lambda: list(bank.count.watch())):
            with pytest.raises(TypeError, match=r"a Client cannot make blocking calls.* a plain `with`"):
                blocking()

    for call in (waiting, bank.count.stale_aio()):
        with pytest.raises(Unreachable):
            await call
    assert asyncio.all_tasks() == tasks


def test_a_row_that_is_fetched_late_fits_the_query_and_the_copy(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copy, "FIRST_ROWS", 1)

    def transfer() -> None:
        bank.set({1: 0, 8: 0, 9: 10})
        wait_until("the copy has moved on", lambda: bank.balances.stale(1).answer == [0])

    class Overtaken(Bank, name="overtaken"):
        @query
        def slowly(self) -> list[int]:
            first = self.accounts[1]
            with ThreadPoolExecutor() as other:
                other.submit(transfer).result()
            return [first, self.accounts[9], len(self.accounts)]

    bank = Overtaken.on(client)
    bank.set({1: 10, 2: 0, 9: 0})

    assert bank.slowly.stale().answer == [10, 0, 3]
    (copy,) = (one for prefix, one in copies_of(async_client(client)).items() if "overtaken" in prefix)
    wait_until("the copy has taken the late answers", lambda: copy.view.rows._counts)
    monkeypatch.delattr(stale, "_read_fetching")
    assert (bank.balances.stale(1, 9).answer, bank.count.stale().answer) == ([0, 10], 4)


async def test_a_row_that_is_fetched_during_a_heartbeat_needs_no_server_afterwards(quorate_servers, monkeypatch):
    monkeypatch.setattr(local_copy, "FIRST_ROWS", 1)
    monkeypatch.setattr(local_copy.LocalCopy, "_follow", lambda _: asyncio.Event().wait())
    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        bank, read_stale = Bank.on(client, uuid4().hex), client.read_stale
        await bank.set.aio({1: 1, 2: 2, 3: 3})
        await bank.balances.stale_aio(1)
        (copy,) = copies_of(client).values()

        async def unreachable(_query):
            raise Unreachable("all servers are down")

        async def last_read(query):
            copy._publish_fetched()
            monkeypatch.setattr(client, "read_stale", unreachable)
            return await read_stale(query)

        monkeypatch.setattr(client, "read_stale", last_read)

        assert [(await bank.balances.stale_aio(3)).answer for _ in range(2)] == [[3], [3]]


def test_copies_stay_within_their_limits(client: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_copy, "COPIES_BYTES_MAX", 20_000)
    monkeypatch.setattr(local_copy, "COPIES_MAX", 2)

    for number in range(3):
        bank = Bank.on(client, f"tenant {number}")
        bank.set(dict.fromkeys(range(300), 1))
        assert [bank.total.stale().answer for _ in range(3)] == [300] * 3

    copies = copies_of(async_client(client)).values()
    assert len(copies) == 2
    wait_until("they share the room", lambda: sum(copy.view.rows.size for copy in copies) <= 20_000)
    monkeypatch.setattr(local_copy, "IDLE_S", 0)
    wait_until("unused copies are dropped", lambda: not copies)


def test_a_copy_does_not_grow_with_a_table(client: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_copy, "_GROWTH_BYTES", 1_000)
    bank = Bank.on(client, "growing")
    assert bank.count.stale().answer == 0

    bank.set(dict.fromkeys(range(10), 1))
    wait_until("the copy counts 10", lambda: bank.count.stale().answer == 10)
    bank.set(dict.fromkeys(range(300), 1))
    wait_until("the copy counts 300", lambda: bank.count.stale().answer == 300)

    (copy,) = copies_of(async_client(client)).values()
    assert copy.view.rows.size < 3_000


def test_a_stale_lookup_leaves_no_key_in_an_empty_instance(client: SyncClient) -> None:
    @dataclass
    class Guest:
        name: str

    class Room(Replicated, name="room"):
        guests: Table[int, Guest] = Table(index=["name"])

        @command
        def enter(self, name: str) -> None:
            self.guests[1] = Guest(name)

        @query
        def has(self, name: str) -> bool:
            return bool(self.guests.by("name").find(name))

        @query
        def other_has(self, room: str, name: str) -> bool:
            return Room.on(self, room).has(name)

    Room.on(client, "lobby").enter("ann")

    assert [Room.on(client).other_has.stale(room, "ann").answer for room in ("misspelt", "lobby")] == [False, True]

    wait_until("the lobby has its index", lambda: client.kv.list("replicated/room/lobby/~index/").items)
    assert not client.kv.list("replicated/room/misspelt/").items
