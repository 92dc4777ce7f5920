"""Both APIs work on the same keys, also on those of the release before."""

import asyncio
import json
from base64 import b64decode
from urllib.parse import quote
from urllib.request import urlopen

import pytest

from quorate import Client, LockBusy
from tests.etcd.servers import call, endpoint, wait_serving
from tests.support.command import PROGRAM
from tests.support.fixtures import made
from tests.support.releases import unpack
from tests.support.waiting import wait_until

pytestmark = pytest.mark.etcd


def kvs(server, key=b"\0", end=b"\0"):
    """A range as a server has it, by key."""
    answer = call(endpoint(server), "kv/range", key=key, range_end=end)
    return {b64decode(kv["key"]): kv for kv in answer.get("kvs", [])}


def start_upgraded(server):
    """Start it with this release and etcd's API."""
    server.program, server.options = PROGRAM, (*server.options, "--etcd", endpoint(server))
    server.start()


def test_a_key_that_is_no_text_is_listed_read_backed_up_and_restored(shared, tmp_path):
    """The commands and HTTP name it by its spelling."""
    server, keys, text = shared.servers[0], [b"odd/\0", b"odd/\x80", "odd/é".encode(), b"odd/\xff"], "odd/\ufffdxff"
    for key in keys:
        call(endpoint(server), "kv/put", key=key, value=b"v")

    assert text in server.cli("kv", "list", "odd/").out
    assert server.cli("kv", "get", text).out == "v"
    with urlopen(f"http://{server.http}/v1/kv/{quote(text)}") as answer:
        assert json.load(answer)["value"] == "v"
    assert server.cli("backup", str(tmp_path / "backup")).code == 0
    server.delete(text)
    assert call(endpoint(server), "kv/deleterange", key=b"odd/", range_end=b"odd0")["deleted"] == "3"
    assert server.cli("restore", str(tmp_path / "backup"), "--force").code == 0
    assert list(kvs(server, b"odd/", b"odd0")) == keys


async def test_the_locks_of_both_apis_stand_in_one_queue(shared):
    """Quorate's lock NAME is etcd's lock/NAME, and the tokens rise from one to the other."""
    server = shared.servers[0]
    address, queue = endpoint(server), (b"lock/job/", b"lock/job0")
    lease = call(address, "lease/grant", TTL=600)["ID"]
    async with Client(server.address) as client:
        async with client.lock("job") as first:
            theirs = asyncio.create_task(asyncio.to_thread(call, address, "lock/lock", name=b"lock/job", lease=lease))
            await asyncio.to_thread(wait_until, "etcd's client waits", lambda: len(kvs(server, *queue)) == 2)
            assert not theirs.done()
        key = b64decode((await theirs)["key"])
        token = int(kvs(server, *queue)[key]["create_revision"])
        with pytest.raises(LockBusy):
            await client.lock("job", timeout_s=0.1).__aenter__()
        call(address, "lock/unlock", key=key)
        async with client.lock("job") as last:
            assert first.token < token < last.token


def test_the_time_to_live_of_a_long_lease_falls_while_nothing_is_written(shared):
    """The longest that etcd allows."""
    address = endpoint(shared.servers[1])
    lease = call(address, "lease/grant", TTL=9_000_000_000)["ID"]
    wait_until("a second has passed", lambda: int(call(address, "lease/timetolive", ID=lease)["TTL"]) < 8_999_999_999)


def test_the_data_of_the_release_before_is_served(tmp_path):
    """Each key is at version 1, with its value, revision and lease."""
    left = unpack(tmp_path)["store"]
    leases = dict.fromkeys(left["lease"]["keys"], str(left["lease"]["id"]))
    expected = {
        key.encode(): [value or None, str(at), str(at), "1", leases.get(key)] for key, value, at in left["state"]
    }
    fields = "value", "create_revision", "mod_revision", "version", "lease"
    for cluster in made(tmp_path / "store"):
        servers = [cluster.add() for _ in range(3)]
        servers[0].options = ("--peer", servers[1].address)
        for server in servers:
            start_upgraded(server)
        cluster.agree()
        for server in servers:
            wait_serving(endpoint(server))
            assert {key: [*map(kv.get, fields)] for key, kv in kvs(server).items()} == expected


def test_a_server_that_joins_a_lone_one_has_the_same_versions(cluster):
    """It learns the cluster's level from the log, before the first put."""
    founder, joiner = cluster.add(), cluster.add()
    start_upgraded(founder)
    wait_serving(endpoint(founder))
    created = founder.put("k", "first")
    founder.put("k", "second")
    start_upgraded(joiner)
    cluster.agree()
    cluster.same_state()

    wait_serving(endpoint(joiner))
    (kv,) = call(endpoint(joiner), "kv/range", key=b"k", serializable=True)["kvs"]
    assert (kv["create_revision"], kv["version"]) == (str(created), "2")
