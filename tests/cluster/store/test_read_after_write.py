"""A write that only a follower knows to be committed shows at every port of the others, and in their backups."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, closing, suppress
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from storage.backup.segments import FOLDER, segments_in
from storage.kv.messages.protocol import decode_result, get
from tests.support.api_adapters import Grpc, Json
from tests.support.late_acks import LATE_ACKS
from tests.support.server import HOST
from tests.support.waiting import DEADLINE_S, wait_until
from transport.client.errors import ClientError
from transport.protocol import ATTESTED, LINEARIZABLE, LOCAL, STALE, decode_attestation

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def own_port(server, how):
    """Like each reader here, it returns the latest revision that it sees."""
    with server.client(DEADLINE_S) as client:
        answer = client.call("read", [get("k"), how])[0]
    return decode_result(decode_attestation(answer)[1] if how == ATTESTED else answer).revision


def http(server):
    with closing(HTTPConnection(server.http, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/v1/kv/k")
        return json.load(connection.getresponse())["revision"]


async def etcd_answer(server, wire, path, **request):
    async with AsyncExitStack() as stack, asyncio.timeout(DEADLINE_S):
        address, plain = f"{HOST}:{server.port + 2}", SimpleNamespace(tls=None)
        client = wire(SimpleNamespace(stack=stack, port=server.port, etcd=address, node=plain), "unused")
        await client.open()
        async with aclosing(client.stream(path, **request)) as answers:
            return await anext(answers)


def etcd_range(server, wire):
    return int(asyncio.run(etcd_answer(server, wire, "kv/range", key=b"k"))["kvs"][0]["mod_revision"])


def etcd_watch(server, wire):
    return int(asyncio.run(etcd_answer(server, wire, "watch", create_request={"key": b"k"}))["header"]["revision"])


def shipped(server, target):
    wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])
    last = max((target / FOLDER).glob("[0-9]*"))
    return [*segments_in(last.name, last.read_bytes())][-1].change_sets[-1].revision


def test_every_port_and_the_shipped_tail_have_what_a_follower_has_committed(cluster, tmp_path):
    target = tmp_path / "backups"
    target.mkdir()
    cluster.program = LATE_ACKS
    for index in range(3):
        etcd = f"{HOST}:{cluster.port(index) + 2}"
        cluster.add("--etcd", etcd, "--backup-to", str(target), "--ship-every", "1h").start()
    cluster.agree()
    leader, (beside, other) = cluster.leader(), cluster.followers()
    leader.wait_ready()
    leader.put("k", "first")
    shipped(leader, target)
    readers = [(own_port, leader, ATTESTED), (shipped, leader, target)]
    for server in leader, other:
        readers += [(own_port, server, LINEARIZABLE), (http, server)]
        readers += [(read, server, wire) for read in (etcd_range, etcd_watch) for wire in (Json, Grpc)]

    def missed(read, *arguments):
        before = own_port(beside, LINEARIZABLE)
        with suppress(ClientError):  # a follower that was held up refuses for a moment
            own_port(beside, LOCAL)
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(leader.put, "k", "next")
            wait_until("the follower has applied it", lambda: own_port(beside, STALE) > before)
            return read(*arguments) != writing.result()

    assert [reader for reader in readers if missed(*reader)] == []
    assert beside.status()["follower_commits"] > 0
    assert other.status()["follower_commits"] == 0
