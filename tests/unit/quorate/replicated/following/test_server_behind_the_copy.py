"""Stale answers do not go back in time when a server is behind the local copy, unless there is no quorum."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace
from uuid import uuid4

import pytest

from quorate import Client, NoLeader, Replicated, Table, command, query
from quorate.internals import copies_of
from quorate.replicated.following import local_copy
from quorate.testing import MemoryClient
from transport.protocol import Stale


@dataclass
class Guest:
    name: str


class Room(Replicated, name="room"):
    guests: Table[int, Guest] = Table(index=["name"])

    @command
    def enter(self, number: int) -> None:
        self.guests[number] = Guest("ann")

    @query
    def nothing(self) -> None:
        pass

    @query
    def count(self, way: str) -> int:
        return WAYS[way](self.guests)


WAYS = {
    "keys": lambda guests: len(guests.get_many(range(5))),
    "range": lambda guests: sum(1 for _ in guests.range()),
    "length": len,
    "lookup": lambda guests: sum(1 for _ in guests.by("name").find("ann")),
    "index count": lambda guests: guests.by("name").count("ann"),
}


@pytest.fixture
async def host(quorate_servers, monkeypatch):
    """A client whose copy is of a room with three guests. Its stale reads go to a store that has none yet."""
    monkeypatch.setattr(local_copy, "FIRST_ROWS", 1)
    monkeypatch.setattr(local_copy, "OLD_S", 30)
    async with Client(*quorate_servers.addresses, timeout_s=60) as client:
        host = SimpleNamespace(client=client, room=Room.on(client, uuid4().hex), age_s=0.1)
        for number in range(3):
            await host.room.enter.aio(number)
        assert await host.room.count.aio("lookup") == 3
        await host.room.nothing.stale_aio()

        async def read_behind(query, **_):
            return Stale(behind.read(query), host.age_s)

        with MemoryClient() as behind:
            monkeypatch.setattr(client, "read_stale", read_behind)
            yield host


@pytest.mark.parametrize("way", WAYS)
async def test_a_query_fetches_at_the_revision_of_the_copy(host, way):
    assert (await host.room.count.stale_aio(way)).answer == 3


async def test_a_copy_that_is_loaded_again_does_not_go_back(host):
    (copy,) = copies_of(host.client).values()

    await copy._begin_anew()

    assert (await host.room.count.stale_aio("length")).answer == 3


@pytest.mark.parametrize(("age_s", "tries_quorum"), [(0.1, True), (60, False), (None, False)])
async def test_without_a_quorum_the_server_that_is_behind_answers(host, monkeypatch, age_s, tries_quorum):
    host.age_s, asked = age_s, []

    async def refuse(query, **_):
        asked.append(query)
        raise NoLeader("no quorum")

    monkeypatch.setattr(host.client, "read", refuse)

    assert (await host.room.count.stale_aio("length")).answer == 0
    assert bool(asked) == tries_quorum
