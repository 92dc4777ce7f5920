"""etcd's API as JSON, on a server inside the test.  tests/etcd/ has clusters, other clients and the real etcd."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode
from contextlib import AsyncExitStack
from functools import partial
from hashlib import sha256

import pytest
from aiohttp import ClientSession

from actors.web.etcd.locks import LockService
from actors.web.etcd.methods import METHODS, Needs
from quorate import Client, KeyValue, LockBusy, Node, NodeConfig
from storage import sessions
from tests.etcd.servers import encode
from tests.ports import free_ports
from tests.support.access import rows
from tests.support.command import run
from tests.support.waiting import DEADLINE_S, PERIOD_S

pytestmark = pytest.mark.cluster

TOKENS = {"read": ("read", ""), "write": ("write", ""), "shop/": ("write", "shop/")}


class Api:
    """A client of one node: a call gives its first answer, or its error."""

    def __init__(self, node, http):
        self.node, self.http = node, http

    async def post(self, path, request, token=""):
        return await self.http.post(f"/v3/{path}", data=encode(request), headers={"Authorization": token})

    async def __call__(self, path, token="", **request):
        async with await self.post(path, request, token) as response:
            return await line(response)

    async def within(self, limit, path, **request):
        """The status and all lines of a call with a deadline."""
        async with self.http.post(f"/v3/{path}", data=encode(request), headers={"Grpc-Timeout": limit}) as response:
            return response.status, [*map(json.loads, (await response.text()).splitlines())]

    async def lease(self, token=""):
        return (await self("lease/grant", token, TTL=600))["ID"]

    async def queue_is(self, name, count):
        async with asyncio.timeout(DEADLINE_S):
            while len((await KeyValue(self.node).list(name)).items) != count:  # noqa: ASYNC110
                await asyncio.sleep(PERIOD_S)


async def line(response):
    """The next message of a response."""
    answer = json.loads(await response.content.readline())
    return answer.get("result", answer)


@pytest.fixture
async def serve(tmp_path):
    """Start a node with these settings, whose store has the key `first`."""
    async with AsyncExitStack() as stack:

        async def start(**settings):
            port = free_ports(2)
            config = NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{port}", http="off", **settings)
            node = await stack.enter_async_context(Node(config, etcd=f"127.0.0.1:{port + 1}"))
            await KeyValue(node).put("first", "1")
            http = ClientSession(node.config.etcd_advertised, read_bufsize=1 << 22)
            return Api(node, await stack.enter_async_context(http))

        yield start


@pytest.fixture
async def api(serve):
    """A node that asks for no tokens."""
    return await serve()


@pytest.fixture
async def secured(serve, tmp_path):
    """Each token's secret is its name."""
    entries = [
        f'[[token]]\nname="{name}"\nsha256="{sha256(name.encode()).hexdigest()}"\nrole="{role}"\nprefixes=["{prefix}"]'
        for name, (role, prefix) in TOKENS.items()
    ]
    (tmp_path / "tokens").write_text("\n".join(entries))
    return await serve(http_tokens=tmp_path / "tokens")


async def test_both_apis_have_one_store(api):
    """Answers have etcd's JSON, and requests may have names in camel case or unknown ones."""
    put = await api("kv/put", key=b"first", value=b"2", prevKv=True, unknown=1)

    assert put["prev_kv"] == {
        "key": "Zmlyc3Q=",
        "create_revision": "1",
        "mod_revision": "1",
        "version": "1",
        "value": "MQ==",
    }
    assert put["header"].keys() == {"cluster_id", "member_id", "revision", "raft_term"}
    assert (await KeyValue(api.node).get("first")).value == b"2"


async def test_a_long_range_is_whole(api):
    """It is encoded over several iterations of the event loop."""
    keys = [f"k/{number:04}" for number in range(2_100)]
    async with Client(api.node.config.bind, timeout_s=DEADLINE_S) as client:
        await asyncio.gather(*(client.kv.put(key, "") for key in keys))

    found = await api("kv/range", key=b"k/", range_end=b"k0")

    assert [b64decode(pair["key"]).decode() for pair in found["kvs"]] == keys


async def test_writes_are_applied_once_when_the_session_is_full_or_has_expired(serve, monkeypatch):
    """Every put meets another version of the key."""
    monkeypatch.setattr(sessions, "SessionLimits", partial(sessions.SessionLimits, sessions_max=1, sequences_max=7))
    api = await serve()
    answers = []
    for _ in range(2):
        answers += await asyncio.gather(*(api("kv/put", key=b"first", prev_kv=True) for _ in range(40)))
        async with Client(api.node.config.bind, timeout_s=DEADLINE_S) as other:
            await other.kv.put("other", "")

    assert sorted(int(answer["prev_kv"]["version"]) for answer in answers) == [*range(1, 81)]


async def test_a_stream_has_several_watches(api):
    """Its requests arrive in pieces, while it answers."""
    requests = asyncio.Queue()

    async def body():
        while True:
            text = encode(await requests.get())
            yield text[:9]
            yield text[9:]

    async def ask(**request):
        requests.put_nowait(request)
        return await line(stream)

    requests.put_nowait({"create_request": {"key": b"first", "filters": ["NOPUT"], "note": '"}'}})
    async with api.http.post("/v3/watch", data=body()) as stream:
        assert (await line(stream))["created"]
        assert (await ask(create_request={"key": b"first", "start_revision": 1}))["watch_id"] == "1"
        assert (await line(stream))["events"][0]["kv"]["value"] == "MQ=="
        assert "duplicate" in (await ask(create_request={"key": b"b", "watch_id": 1}))["cancel_reason"]
        assert (await ask(cancel_request={"watch_id": 1}))["canceled"]
        await api("kv/put", key=b"first")
        await api("kv/deleterange", key=b"first")
        assert [event["type"] for event in (await line(stream))["events"]] == ["DELETE"]
        await api("kv/put", key=b"other")
        progress = await ask(progress_request={})
        assert (progress["watch_id"], progress["header"]["revision"]) == ("-1", "4")
        await api("kv/compaction", revision=3)
        await ask(create_request={"key": b"first", "start_revision": 2})
        assert (await line(stream))["compact_revision"] == "3"


async def test_a_large_event_is_one_chunk(api):
    """etcd3gw decodes each chunk of HTTP by itself."""
    reader, writer = await asyncio.open_connection(*api.node.config.etcd.split(":"))
    body = encode({"create_request": {"key": b"large"}})
    writer.write(b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    await reader.readuntil(b"}\n\r\n")
    await api("kv/put", key=b"large", value=bytes(500_000))

    chunk = await reader.readexactly(int(await reader.readline(), 16))
    writer.close()

    assert b64decode(json.loads(chunk)["result"]["events"][0]["kv"]["value"]) == bytes(500_000)


async def test_the_renewals_of_one_stream_share_entries_of_the_log(api):
    """They are answered in order, also those of a lease that does not exist."""
    leases = [await api.lease(), await api.lease(), "7"] * 1_000
    before = await api("maintenance/status")

    body = b"".join(encode({"ID": lease}) for lease in leases)
    async with api.http.post("/v3/lease/keepalive", data=body) as stream:
        answers = [await line(stream) for _ in leases]

    assert [(one["ID"], "TTL" in one) for one in answers] == [(lease, lease != "7") for lease in leases]
    assert int((await api("maintenance/status"))["raftIndex"]) - int(before["raftIndex"]) < 300


async def test_watchers_are_counted_in_the_metrics(api):
    """They share one watch at the gateway."""
    body = encode({"create_request": {"key": b"a"}}) * 3
    async with api.http.post("/v3/watch", data=body) as stream:
        for _ in range(3):
            await line(stream)
        metrics = await (await api.http.get("/metrics")).text()

    assert "\nquorate_gateway_watches 3.0\n" in metrics


async def test_a_lock_has_one_holder_and_forgets_a_waiter_that_has_gone(api):
    """Quorate's own lock of that name is busy meanwhile."""
    held = await api("lock/lock", name=b"lock/job")
    gone = asyncio.create_task(api("lock/lock", name=b"lock/job", lease=await api.lease()))
    await api.queue_is("lock/job/", 2)
    last = asyncio.create_task(api("lock/lock", name=b"lock/job", lease=await api.lease()))
    await api.queue_is("lock/job/", 3)
    gone.cancel()
    await api.queue_is("lock/job/", 2)
    async with Client(api.node.config.bind, timeout_s=DEADLINE_S) as client:
        with pytest.raises(LockBusy):
            await client.lock("job", timeout_s=0).__aenter__()
    assert not last.done()

    await api("lock/unlock", key=held["key"])

    assert (await last)["key"] != held["key"]


async def test_a_deadline_ends_a_call_as_at_etcds_gateway(api):
    """A waiter leaves the queue, a stream gets a last line, and 0 is no limit."""
    late = "context deadline exceeded"
    assert (await api.within("0S", "lock/lock", name=b"job"))[0] == 200
    assert (await api.within("1s", "kv/range", key=b"k"))[1][0]["error"] == "invalid grpc-timeout: '1s'"

    assert await api.within("100m", "lock/lock", name=b"job") == (504, [{"error": late, "message": late, "code": 4}])
    await api.queue_is("job/", 1)
    status, lines = await api.within("200m", "watch", create_request={"key": b"k"})
    end = {"grpc_code": 4, "http_code": 504, "message": late, "http_status": "Gateway Timeout"}
    assert status == 504 or lines[-1] == {"error": end}  # a busy machine may not have begun the stream


@pytest.mark.parametrize("path", ["lock/lock", "election/campaign"])
async def test_a_grant_just_before_the_deadline_is_given_back(api, monkeypatch, path):
    """But a holder that asks again, and fails, keeps what it has."""
    monkeypatch.setattr("actors.web.etcd.deadlines.last_grant_at", lambda *_: 0.0)
    lease = await api.lease()
    assert (await api.within("1H", path, name=b"job", lease=lease))[0] == 504
    await api.queue_is("job/", 0)

    await api(path, name=b"job", lease=lease)
    assert (await api.within("1H", path, name=b"job", lease=lease))[0] == 504
    await api.queue_is("job/", 1)


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_call_that_ends_while_its_key_is_written_gives_it_up(api, monkeypatch, is_repeated):
    """Unless its client has won with that key meanwhile, by another call."""
    join, leave, lease = LockService._join, LockService._leave_queue, await api.lease()
    may_answer, has_left = asyncio.Event(), asyncio.Event()

    async def slow_join(*arguments):
        monkeypatch.setattr(LockService, "_join", join)
        place = await join(*arguments)
        await may_answer.wait()
        return place

    async def noted_leave(*arguments):
        await leave(*arguments)
        has_left.set()

    monkeypatch.setattr(LockService, "_join", slow_join)
    monkeypatch.setattr(LockService, "_leave_queue", noted_leave)
    while LockService._join is slow_join:
        assert (await api.within("50m", "lock/lock", name=b"job", lease=lease))[0] == 504
    await api.queue_is("job/", 1)
    if is_repeated:
        assert "key" in await api("lock/lock", name=b"job", lease=lease)

    may_answer.set()
    await asyncio.wait_for(has_left.wait(), DEADLINE_S)

    assert len((await KeyValue(api.node).list("job/")).items) == is_repeated


async def test_a_waiter_whose_lease_has_ended_gets_no_lock(api):
    """Its key is gone, so another could hold the lock too."""
    held, lease = await api("lock/lock", name=b"job"), await api.lease()
    waiter = asyncio.create_task(api("lock/lock", name=b"job", lease=lease))
    await api.queue_is("job/", 2)
    await api("lease/revoke", ID=lease)
    await api("lock/unlock", key=held["key"])

    assert (await waiter)["error"] == "mutex: session is expired"


async def test_an_election_is_observed(api):
    """The observer sees each value, and a former leader changes none."""
    assert (await api("election/leader", name=b"e"))["error"] == "election: no leader"
    first = (await api("election/campaign", name=b"e", value=b"a"))["leader"]
    second = asyncio.create_task(api("election/campaign", name=b"e", value=b"c"))
    async with await api.post("election/observe", {"name": b"e"}) as stream:
        await api("election/proclaim", leader=first, value=b"b")
        await api("election/resign", leader=first)
        assert [b64decode((await line(stream))["kv"]["value"]) for _ in range(3)] == [b"a", b"b", b"c"]
    assert (await second)["leader"]["key"] == (await api("election/leader", name=b"e"))["kv"]["key"]
    assert (await api("election/proclaim", leader=first))["error"] == "election: not leader"


async def test_maintenance(api):
    """Status, checksums and alarms."""
    status, before = await api("maintenance/status"), await api("maintenance/hashkv")
    await api("kv/put", key=b"first")

    assert status["leader"] == status["header"]["member_id"]
    assert int(status["dbSize"]) > 0
    assert (await api("maintenance/hashkv", revision=1))["hash"] == before["hash"]
    assert (await api("maintenance/hash"))["hash"] != before["hash"]
    for path in ("alarm", "defragment", "defragment"):
        assert (await api(f"maintenance/{path}")).keys() == {"header"}
    assert await (await api.http.get("/health?serializable=true")).json() == {"health": "true"}
    assert "quorate_raft_term" in await (await api.http.get("/metrics")).text()


async def test_bad_requests_get_one_line(api):
    """It names the field."""
    deep = b'{"success":[{"request_txn":' * 500 + b"{}" + b"}]}" * 500
    for path, body, words in [
        ("kv/put", b'{"key": "a b"}', "key: expected base64"),
        ("kv/put", b'{"key": "YQ", "lease": "9223372036854775808"}', "lease: expected a 64-bit integer"),
        ("kv/put", b"[]", "expected an object"),
        ("kv/put", b'{"key": "\xff"}', "not a valid PutRequest"),
        ("kv/range", b'{"sort_order": []}', "NONE, ASCEND, DESCEND"),
        ("kv/txn", deep, "not a valid TxnRequest"),
        ("watch", b'{"create_request":', "before a complete WatchRequest"),
        ("watch", b"{" * 20_000, "too large"),
        ("auth/authenticate", b" " * 20_000, "too large"),
    ]:
        response = await api.http.post(f"/v3/{path}", data=body, expect100=True)
        assert response.status == 400
        assert words in (await response.json())["error"]
    assert [(await api.http.get(path)).status for path in ("/v2/keys", "/v3/kv/put", "/version")] == [404, 405, 200]


async def test_foreign_pages_and_names_are_refused(serve):
    """Nothing is written for them."""
    api = await serve(http_hosts="kv.example.org")
    for header, value, status in [
        ("Origin", "http://other.example", 403),
        ("Sec-Fetch-Site", "cross-site", 403),
        ("Host", "other.example", 421),
        ("Host", "kv.example.org", 200),
    ]:
        assert (await api.http.post("/v3/kv/put", json={"key": "YQ=="}, headers={header: value})).status == status
    assert (await api("kv/range", key=b"a"))["kvs"][0]["version"] == "1"


async def test_silent_connections_make_room(serve, monkeypatch):
    """At the limit the oldest one is closed."""
    monkeypatch.setattr("actors.web.http.actor.connections_max", lambda: 4)
    api = await serve()
    silent = [await asyncio.open_connection(*api.node.config.etcd.split(":")) for _ in range(25)]

    assert (await api("kv/range", key=b"first"))["count"] == "1"
    assert await silent[0][0].read() == b""
    for _, writer in silent:
        writer.close()


async def test_beyond_the_limit_of_connections_only_health_is_answered(serve, monkeypatch):
    """Other calls get the code that sends a client to another server."""
    monkeypatch.setattr("actors.web.http.actor.connections_max", lambda: 1)
    api = await serve()
    async with await api.post("watch", {"create_request": {"key": b"a"}}):
        assert (await api("kv/put", key=b"a"))["code"] == 14
        assert (await api.http.get("/health?serializable=true")).status == 200


async def test_what_the_docs_say_a_token_allows(secured):
    """Each cell of the table is tried."""
    for call, caller, allowed in rows("What a token allows in etcd's API"):
        path, _, key = call.partition(" ")
        span = {"key": key.rstrip("*").encode(), **({"range_end": key[:-2].encode() + b"0"} if "*" in key else {})}
        request = {
            "watch": {"create_request": span},
            "kv/txn": {"failure": [{"request_txn": {"success": [{"request_put": span}]}}]},
            "lock/lock": {"name": f"{key}-{len(caller)}{caller[0]}".encode()},
            "election/leader": {"name": key.encode()},
            "lease/revoke": {"ID": key},
        }.get(path, span)
        answer = str(await secured(path, caller if caller in TOKENS else "", **request))
        assert ("permission denied" in answer or "user name is empty" in answer) == (allowed == "no"), (call, caller)


async def test_a_secure_server_without_tokens_answers_nobody(serve, tmp_path):
    """Only the way to the servers is public."""
    assert run("keys", "generate", str(tmp_path / "key")).code == 0
    api = await serve(secure=True, key_file=tmp_path / "key")

    assert {(await api(one.path, "any"))["code"] for one in METHODS if one.needs is not Needs.NOTHING} == {16}
    assert (await api("cluster/member/list"))["members"][0].keys() == {"ID", "clientURLs"}
    assert (await api.http.get("/metrics")).status == 400


async def test_a_token_for_a_prefix_has_its_own_leases(secured):
    """It can neither end nor read one with keys of others."""
    assert (await secured("auth/authenticate", name="write", password="shop/"))["code"] == 3
    shop = (await secured("auth/authenticate", name="shop/", password="shop/"))["token"]
    own, other = await secured.lease(shop), await secured.lease("write")
    await secured("kv/put", "write", key=b"till", lease=other)

    assert "header" in await secured("kv/put", shop, key=b"shop/a", lease=own)
    for path in ("lease/keepalive", "lease/timetolive", "lease/revoke"):
        assert (await secured(path, shop, ID=other))["code"] == 7
        assert "header" in await secured(path, shop, ID=own, keys=True)
    assert (await secured("kv/range", shop, key=b"shop/", range_end=b"\0"))["code"] == 7
    assert (await secured("auth/role/get", shop, role="shop/"))["perm"][0]["range_end"] == "c2hvcDA="


@pytest.mark.slow
async def test_a_watch_ends_when_its_token_is_taken_back(secured, tmp_path):
    """The next change is not sent."""
    async with await secured.post("watch", {"create_request": {"key": b"a"}}, "read") as stream:
        assert (await line(stream))["created"]
        (tmp_path / "tokens").write_text("")
        async with asyncio.timeout(DEADLINE_S):
            while secured.node.tokens.grants:  # noqa: ASYNC110
                await asyncio.sleep(PERIOD_S)
        await KeyValue(secured.node).put("a", "1")
        assert (await line(stream))["error"]["grpc_code"] == 16


async def test_a_leader_that_proclaims_stays_the_holder_for_both_apis(api):
    """Its token stays the revision that created its key."""
    won = (await api("election/campaign", name=b"lock/jobs%3Adaily", lease=await api.lease()))["leader"]
    async with Client(api.node.config.bind) as client:
        waiter = asyncio.create_task(client.lock("jobs:daily").__aenter__())
        await api.queue_is("lock/", 2)
        await api("election/proclaim", leader=won, value=b"new")
        holder = await client.holder("jobs:daily")
        await api("election/resign", leader=won)
        await (await waiter).__aexit__(None, None, None)
    assert (holder.value, holder.revision) == (b"new", int(won["rev"]))


@pytest.mark.parametrize("path", ["lock/lock", "election/campaign"])
async def test_a_key_of_another_lease_wins_nothing(api, path):
    """The contender waits for that key's end, and then gets a key of its own."""
    theirs, ours = await api.lease(), await api.lease()
    key = b"job/%x" % int(ours)
    await api("kv/put", key=key, lease=theirs)
    contender = asyncio.create_task(api(path, name=b"job", lease=ours))
    assert not (await asyncio.wait([contender], timeout=0.3))[0]
    await api("lease/revoke", ID=theirs)
    await contender
    (found,) = (await api("kv/range", key=key))["kvs"]
    assert (found["lease"], found["version"]) == (ours, "1")
