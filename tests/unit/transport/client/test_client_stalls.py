"""Servers that keep quiet, as stopped processes do: what a client does not wait for."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from quorate import Client
from quorate.internals import has_local_server
from tests.unit.transport.client.fakes import FakeServer, Script, count, ok, row
from tests.unit.transport.client.harness import until
from transport.client.requests import CallLimits


@asynccontextmanager
async def kept_waiting(
    attempt_s: float = 2.0,
) -> AsyncIterator[tuple[FakeServer, FakeServer, Script, Script, Client, asyncio.Task[int]]]:
    """Two servers with their scripts, a client, and its write, which waits: the first leads and answers nothing."""
    served = Script()
    quiet = Script(lambda _: None, served.machine)
    with FakeServer(quiet) as one, FakeServer(served) as two:
        quiet.rows = served.rows = [row(one, "leader"), row(two, "follower")]
        async with Client(one.address, two.address, timeout_s=30, limits=CallLimits(attempt_s=attempt_s)) as client:
            await until(
                lambda: (
                    client._servers.leader == one.address and all(link.is_up for link in client._servers.links.values())
                )
            )
            write = asyncio.create_task(client.kv.put("a", "1"))
            await until(lambda: count(one, "write") == 1)
            yield one, two, quiet, served, client, write


async def test_a_leader_that_keeps_quiet_is_left_when_there_is_another() -> None:
    """A stopped process keeps its connections: the others tell who leads now, and its asks and later ones go there."""
    async with kept_waiting() as (one, two, _, served, client, first):
        served.rows = [row(one, "follower"), row(two, "leader")]
        await until(lambda: client._servers.best() is client._servers.links.get(two.address))

        assert sorted(await asyncio.gather(client.kv.put("b", "2"), first)) == [1, 2]


@pytest.mark.slow
async def test_a_server_that_keeps_quiet_is_not_asked_who_leads() -> None:
    """While the others elect a leader they know none; to wait for the stopped one's word would only take time."""
    async with kept_waiting() as (one, two, _, served, client, first):
        served.propose = lambda _: None  # it keeps calls for the next leader
        served.rows = [row(one, "follower"), row(two, "follower")]
        # The second would soon count as stalled too, and then both are asked.
        is_stalled = client._servers._is_stalled
        client._servers._is_stalled = lambda address: address != two.address and is_stalled(address)
        await until(lambda: is_stalled(one.address))
        before = count(two, "members")
        await until(lambda: count(two, "members") >= before + 2)  # a look that had begun is over
        asked, looked = count(one, "members"), count(two, "members")
        await until(lambda: count(two, "members") >= looked + 3)

        assert count(one, "members") == asked
        served.propose = served.apply
        served.rows = [row(one, "follower"), row(two, "leader")]
        assert await first == 1


async def test_calls_wait_at_the_others_for_a_new_leader() -> None:
    """They have no leader yet, and send the calls to it as soon as they do: the client need not hear of it first."""
    async with kept_waiting(attempt_s=20) as (one, two, _, served, _, first):
        served.rows = [row(one, "follower"), row(two, "follower")]

        async with asyncio.timeout(15):
            assert await first == 1


async def test_what_a_server_owes_that_is_asked_no_more_is_not_forgotten() -> None:
    """The leader was cut off for a moment; a follower was asked meanwhile, and lost it on the way to the leader."""
    async with kept_waiting(attempt_s=20) as (one, two, lossy, served, client, first):
        lossy.rows = served.rows = [row(one, "follower"), row(two, "leader")]
        client._servers.look_around.set()
        await until(lambda: client._servers.best() is client._servers.links.get(two.address))

        async with asyncio.timeout(15):
            assert await first == 1


async def test_members_without_roles_do_not_cost_a_client_its_own_server() -> None:
    """A server lists them so when its raft actor answers late. Only a known lack of followers ends local reads."""
    script = Script()

    def answer(request):
        return ok(request, {"cluster_id": "c"}) if request.op == "status" else script(request)

    with FakeServer(answer) as own, FakeServer(answer) as leader:
        script.rows = [row(own, "follower"), row(leader, "leader")]
        async with Client(own.address, timeout_s=30) as client:
            await until(lambda: has_local_server(client))

            client._servers._learn([member | {"role": None} for member in script.rows])
            assert has_local_server(client)

            client._servers._learn([row(own, "standby"), row(leader, "leader")])
            assert not has_local_server(client)
