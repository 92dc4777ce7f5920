"""A client recognises a server that it reaches at another address than the advertised address."""

import asyncio

import pytest

from quorate import Client
from quorate.internals import has_local_server, is_own_server_a_detour
from tests.unit.transport.client.fakes import FakeServer, Script, count, ok, row
from tests.unit.transport.client.harness import until
from transport.protocol import Code, Response


@pytest.fixture
def script():
    return Script()


@pytest.fixture
def servers(script):
    """The leader "own" listens at `seed` and at `advertised`, and `other` follows."""

    def member(name):
        def answer(request):
            if request.op == "members":
                return ok(request, [one | {"local": one["name"] == name} for one in script.rows])
            return ok(request, {"cluster_id": "c"}) if request.op == "status" else script(request)

        return FakeServer(answer)

    with member("own") as seed, member("own") as advertised, member("other") as other:
        script.rows = [row(advertised, "leader") | {"name": "own"}, row(other, "follower") | {"name": "other"}]
        yield seed, advertised, other


async def connected(client):
    await until(lambda: has_local_server(client) and all(link.is_up for link in client._servers.links.values()))


@pytest.mark.parametrize("role", ["leader", "follower", "standby"])
async def test_only_a_standby_is_a_detour(servers, script, role):
    with FakeServer(script) as third:
        script.rows[0]["role"] = role
        script.rows.append(row(third, "follower" if role == "leader" else "leader"))
        async with Client(servers[0].address, timeout_s=30) as client:
            await connected(client)
            assert is_own_server_a_detour(client) == (role == "standby")


async def test_a_frozen_port_forward_to_the_leader_delays_no_call(servers):
    seed, advertised, other = servers
    async with Client(seed.address, timeout_s=30) as client:
        await connected(client)
        seed._answer = lambda _: None
        await client.kv.put("key", "value")
        advertised._answer = other._answer = lambda _: None  # The script cannot answer the read of a quorum.
        read = asyncio.create_task(client.kv.get("key"))
        await until(lambda: count(advertised, "read"))
        read.cancel()
        assert {request.op for request in seed.requests} <= {"status", "members"}


async def test_the_leader_is_known_by_its_advertised_address_once_the_seed_is_gone(servers):
    seed, advertised, _ = servers
    async with Client(seed.address, timeout_s=30) as client:
        await connected(client)
        seed.close()
        await until(lambda: client._servers.leader == advertised.address)


async def test_the_leader_is_called_at_the_seed_if_its_advertised_address_fails(servers):
    seed, advertised, _ = servers
    advertised.close()
    async with Client(seed.address, timeout_s=30) as client:
        await until(lambda: client._servers.leader == seed.address)
        await client.kv.put("key", "value")
        assert count(seed, "write")


async def test_every_seed_is_identified(servers):
    seed, _, other = servers
    name = f"localhost:{other.port}"
    async with Client(name, seed.address, timeout_s=30) as client:
        await until(lambda: (client._servers.leader, client._servers.followers) == (seed.address, [name]))


async def test_a_server_that_refuses_is_not_tried_at_its_other_address(servers):
    seed, advertised, other = servers
    async with Client(seed.address, timeout_s=30) as client:
        await connected(client)
        for refusing in (seed, advertised):
            client._servers._preferred = refusing.address
            client._servers.refused(refusing.address, "no leader")
            assert client._servers.best().address == other.address


async def test_a_server_is_recognised_after_its_address_has_changed(servers, script):
    seed, advertised, _ = servers
    async with Client(seed.address, timeout_s=30) as client:
        await connected(client)
        moved = script.rows[0]["address"] = f"localhost:{advertised.port}"
        client._servers.look_around.set()
        await until(lambda: moved in client._servers.links and client._servers.leader == seed.address)


async def test_a_seed_is_not_taken_for_the_server_that_answers_in_its_place(servers):
    seed, advertised, other = servers
    async with Client(seed.address, timeout_s=30) as client:
        await connected(client)
        client._discovery.cancel()
        client._servers.leader = other.address
        seed._answer = lambda request: Response(request.id, Code.OVERLOADED, b"", "busy")

        rows = await client._servers._ask_members(seed.address)

        assert [one["name"] for one in rows if one["local"]] == ["other"]
        assert client._servers.links[seed.address].advertised == advertised.address
