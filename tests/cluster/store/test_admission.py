"""Every rule of admission at every port.  A rule that leaves a port out says why."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode
from contextlib import aclosing, asynccontextmanager
from functools import partial
from unittest import mock
from unittest.mock import patch

import pytest
from aiohttp import ClientError
from grpclib.client import StreamStreamMethod
from grpclib.exceptions import GRPCError, StreamTerminatedError

from actors.edge.gateway.admission.budget import ClientMemoryBudget, MemoryPool
from actors.edge.gateway.admission.pacing import DecodeThrottle
from actors.edge.gateway.data.requests import GatewayCore
from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.store_client import LongRange
from storage.kv import lease_rights
from storage.kv.messages.protocol import encode
from tests.support.api_adapters import (
    ADAPTERS,
    WITH_TOKENS,
    Grpc,
    Http,
    Json,
    JsonHttp2,
    Local,
    Native,
    Refusal,
    Secured,
)
from tests.support.certificates import append, crl, travel
from tests.support.waiting import DEADLINE_S, PERIOD_S
from transport.errors import QuorateError
from transport.system.tcp import bytes_moved
from transport.telemetry import audit

pytestmark = pytest.mark.cluster

ENDS_WITHIN_S = 12
"""Enough for a busy machine, and less than the 15 s after which a waiting call wakes up by itself."""

RULES = []


def rule(*adapters, **settings):
    """Add a rule for these ports, or for all, on a server with these settings."""

    def add(story):
        for adapter in adapters or (*ADAPTERS, Local):
            RULES.append(pytest.param(story, adapter, settings, id=f"{story.__name__}-{adapter.__name__}"))

    return add


@asynccontextmanager
async def refused(word):
    """The block must end with this refusal."""
    with pytest.raises(Refusal, match=word):
        async with asyncio.timeout(ENDS_WITHIN_S):
            yield


async def opened(server, stream):
    """A stream after its first answer."""
    await anext(await server.stack.enter_async_context(aclosing(stream)))
    return stream


async def until(holds):
    """Wait until a condition holds."""
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(PERIOD_S)


async def until_keys(server, prefix, count):
    """Wait until so many keys have this prefix."""
    while len((await server.kv.list(prefix)).items) != count:  # noqa: ASYNC110
        await asyncio.sleep(PERIOD_S)


# --- rights and rate ---


@rule()
async def roles_and_prefixes_hold(server, connect):
    """A refused write changes nothing."""
    shop, viewer = await connect("shop", "write", "shop/"), await connect("viewer", "read")
    await shop.put("shop/a", b"1")

    for call in (shop.put("till", b"2"), shop.get("till"), anext(shop.watch("till")), viewer.put("shop/a", b"2")):
        async with refused("forbidden"):
            await call
    assert [await viewer.get("shop/a"), await viewer.get("till")] == [b"1", b"0"]


@rule(rate_limit=1)
async def a_client_over_its_rate_leaves_the_others_theirs(server, connect):
    """A token has one rate for all ports, and a key file for all connections.  Quorate's own client waits."""
    greedy, other = await connect("greedy"), await connect("other", "read")
    server.node._wiring._admission.rate._now = lambda: 0.0
    await greedy.get("till")

    if isinstance(greedy, Native):
        for same in (greedy, await connect("greedy")):
            # The error names no reason if the deadline passes while an attempt is unanswered.
            said = ""
            while "--rate-limit" not in said:
                with pytest.raises(QuorateError) as caught:
                    await same.client.kv.get("till", timeout_s=1.0)
                said = str(caught.value)
    else:
        for adapter in WITH_TOKENS:
            async with refused("rate"):
                await (await server.connect(adapter, "greedy")).get("till")
    assert await other.get("till") == b"0"


# --- leases and the audit ---


@rule()
async def leases_stay_within_prefixes(server, connect):
    """An id of 19 digits, from etcd's API, works at every port."""
    shop, till = await connect("shop", "write", "shop/"), await connect("till", "write", "till/")
    long = await (await server.connect(Json, "till", "write", "till/")).grant()
    assert len(str(long)) == 19

    for lease in (await till.grant(), long):
        async with refused("forbidden"):
            await shop.put("shop/a", b"1", lease)
        await till.put("till/a", b"1", lease)
        for verb in ("show", "renew", "revoke"):
            async with refused("forbidden"):
                await shop.lease(verb, lease)
        await server.kv.put("shop/b", "1", lease=lease)
        async with refused("forbidden"):
            await till.lease("revoke", lease)
        await server.kv.delete("shop/b")
        for verb in ("show", "renew", "revoke"):
            await till.lease(verb, lease)
        assert not (await server.kv.list("till/")).items

    # Both ask while an operator's lease is still empty.
    lease = await server.kv.grant(600)
    puts = await asyncio.gather(shop.put("shop/a", b"", lease), till.put("till/a", b"", lease), return_exceptions=True)
    assert sorted(map(str, puts)) == ["None", "forbidden"]


@rule()
async def no_client_takes_all_leases(_server, connect):
    """That holds for a client with all keys too."""
    greedy, other = await connect("greedy"), await connect("shop", "write", "shop/")
    with mock.patch.multiple(lease_rights, LEASES_MAX=6, SURE_SHARE=2):
        for _ in range(4):
            await greedy.grant()
        with pytest.raises(Exception, match="holds 4 leases"):
            await greedy.grant()
        await other.grant()


@rule(Native, Local, Json, JsonHttp2, Grpc)
async def locks_stay_within_prefixes(server, connect):
    """HTTP has no locks."""
    shop = await connect("shop", "write", "lock/shop-")
    await shop.lock("shop-job")
    async with refused("forbidden"):
        await shop.lock("job")
    if not isinstance(shop, Native):
        foreign = await (await connect("till", "write", "till/")).grant()
        async with refused("forbidden"):
            await shop.call("lock/lock", name=b"lock/shop-other", lease=foreign)
    assert not (await server.kv.list("lock/job")).items


@rule(Native, Local, Json, JsonHttp2, Grpc)
async def a_reader_adds_only_denials_to_the_audit(_server, connect):
    """The lines of denials are limited.  HTTP has no audited request."""
    reader = await connect("reader", "read")
    before = audit.counts.copy()
    if isinstance(reader, Native):
        await reader.client.call("backup.done", {})
    else:
        await reader.call("maintenance/alarm")
        async with refused("forbidden"):
            await reader.call("maintenance/alarm", action="DEACTIVATE")
    assert (audit.counts - before).keys() <= {audit.DENIED}


# --- work ---


@rule()
async def too_many_operations_are_refused_in_the_clients_share_of_the_time(server, connect):
    """The time that the refusal takes is charged to the client."""
    shop = await connect("shop")
    if isinstance(shop, Native):
        call, why = shop.client.propose(encode(["e.txn_list", [], [[]] * 40_000])), "fields and items"
    elif isinstance(shop, Http):
        body = json.dumps({"then": [{"op": "get", "key": "a"}] * 2_000})
        call, why = shop.call("POST", "/v1/txn", body), "too_large.*2000 keys"
    else:
        call, why = shop.call("kv/txn", success=[{}] * 2_000), "too many operations"

    with (
        patch.object(DecodeThrottle, "run", autospec=True, side_effect=DecodeThrottle.run) as paced,
        pytest.raises(Exception, match=why),
    ):
        await call
    paced.assert_called_once()


@rule(Json, JsonHttp2, Grpc)
async def nested_transactions_are_charged_for_more_than_their_decoding(server, connect):
    """Carrying one out takes far longer.  A flat one is ordinary, and costs nothing more."""
    shop = await connect("shop")
    reads = [{"request_range": {"key": "c2hvcC9h"}}] * 63  # shop/a

    async def charged_s(success):
        with (
            patch.object(DecodeThrottle, "run", lambda _, __, work: work()),
            patch.object(DecodeThrottle, "charge") as charge,
        ):
            await shop.call("kv/txn", success=success)
        return max((call.args[1] for call in charge.call_args_list if call.args[0] == "token:shop"), default=0)

    assert await charged_s(reads * 2) == 0
    assert await charged_s([{"request_txn": {"success": reads}}] * 16) > 0.01


# --- for how long ---


@rule()
async def a_watch_ends_when_its_client_is_locked_out(server, connect):
    """It gets no later value."""
    viewer = await connect("viewer", "read")
    waiting = asyncio.ensure_future(anext(await opened(server, viewer.watch("till"))))

    await viewer.lock_out()
    await server.kv.put("till", "secret")

    async with refused("unknown"):
        await waiting


@rule(*WITH_TOKENS)
async def narrowing_ends_only_what_is_no_longer_allowed(server, connect):
    """A key file's rights cannot be changed."""
    shop = await connect("shop")
    own, foreign = await opened(server, shop.watch("shop/a")), await opened(server, shop.watch("till"))

    await server.allow("shop", "read", "shop/")

    async with refused("forbidden"):
        await anext(foreign)
    await server.kv.put("shop/a", "1")
    assert await anext(own) == b"1"


@rule(Native, Local, Json, JsonHttp2, Grpc)
async def a_wait_for_a_lock_ends_when_its_client_is_locked_out(server, connect):
    """HTTP has no locks.  A native client's place in the queue ends with its lease."""
    await (await server.connect(Json, "holder")).lock("job")
    worker = await connect("worker")
    waiting = asyncio.create_task(worker.lock("job"))
    await until_keys(server, "lock/", 2)

    await worker.lock_out()

    async with refused("unknown"):
        await waiting
    if not isinstance(worker, Native):
        await until_keys(server, "lock/", 1)


@rule(Json, JsonHttp2, Grpc)
async def a_wait_for_a_lock_ends_with_its_token_while_nothing_commits(server, connect):
    """Its key leaves the queue when writes go on.  The native port closes the connection, which needs no write."""
    await (await connect("holder")).lock("job")
    worker = await connect("worker")
    waiting = asyncio.create_task(worker.lock("job"))
    await until_keys(server, "lock/", 2)

    with patch.object(GatewayCore, "request", autospec=True) as held:
        await worker.lock_out()
        async with refused("unknown"):
            await waiting

    for call in held.call_args_list:
        GatewayCore.request(*call.args)
    await until_keys(server, "lock/", 1)


@rule(Json, JsonHttp2, Grpc)
async def an_observer_ends_with_its_token(server, connect):
    """The other ports follow an election by a watch."""
    await server.kv.put("job/1", "leader")
    viewer = await connect("viewer", "read")
    leaders = await opened(server, viewer.stream("election/observe", name=b"job"))

    await viewer.lock_out()

    async with refused("unknown"):
        await anext(leaders)


async def until_admitted(server):
    """Wait until a call is open."""
    while not server.node._wiring._admission.open_calls:  # noqa: ASYNC110
        await asyncio.sleep(PERIOD_S)


@rule(Http)
async def a_wait_for_events_ends_with_its_token(server, connect):
    """etcd's API has no events.  Here the server notices the changed file by itself."""
    viewer = await connect("viewer", "read")
    cursor = (await viewer.call("GET", "/v1/events"))["cursor"]
    waiting = asyncio.create_task(viewer.call("GET", f"/v1/events?cursor={cursor}&wait=30&timeout=40"))
    await until_admitted(server)

    server.rights.clear()
    server.write_tokens()

    async with refused("unknown"):
        await waiting


@rule(Http, Json)
async def a_body_that_is_still_arriving_ends_with_its_token(server, connect):
    """A client cannot keep a write ready for later.  The other ports' clients send whole messages."""
    writer = await connect("writer")

    async def body():
        yield b"{"
        await asyncio.Event().wait()

    verb, path = ("PUT", "/v1/kv/till") if isinstance(writer, Http) else ("POST", "/v3/kv/put")
    waiting = asyncio.ensure_future(writer.session.request(verb, path, data=body()))
    await until_admitted(server)

    await writer.lock_out()

    async with await waiting as response:
        assert response.status == 401


@rule(*WITH_TOKENS)
async def a_watch_that_is_not_read_ends_with_its_token(server, connect):
    """The end does not wait for the reader.  A native watch that is not read asks for nothing."""
    viewer = await connect("viewer", "read")
    await opened(server, viewer.watch("till"))
    ((caller, task),) = server.node._wiring._admission.open_calls.items()
    for _ in range(12):
        await server.kv.put("till", "v" * 1_000_000)
    connection, moved = caller.transport.get_extra_info("socket").fileno(), None
    while moved != (moved := bytes_moved(connection)):  # noqa: ASYNC110 - until all buffers are full
        await asyncio.sleep(0.3)
    assert not task.done()

    await viewer.lock_out()

    await asyncio.wait([task], timeout=ENDS_WITHIN_S)
    assert task.done()


@rule(*WITH_TOKENS)
async def a_write_that_is_under_way_ends_in_doubt(server, connect):
    """A refusal would say that nothing was changed.  At the native port the connection is cut, which says nothing."""
    writer = await connect("writer")
    await writer.put("till", b"1")
    arrived = asyncio.Event()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("actors.edge.gateway.data.requests.GatewayCore.request", lambda *_: arrived.set())
        waiting = asyncio.create_task(writer.put("till", b"2"))
        await arrived.wait()

        await writer.lock_out()

        async with refused("in doubt"):
            await waiting


# --- memory ---
# Quorate's own port measures what waits for each connection: tests/unit/transport/links/test_listener_slow_readers.py.


@rule(*WITH_TOKENS)
async def one_client_cannot_take_the_last_watches(server, connect):
    """The limit is 16 here, which leaves two slots to spare."""
    greedy, other = await connect("greedy"), await connect("other")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("actors.web.http.api.STREAMS_MAX", 16)
        patch.setattr("actors.web.etcd.watch.WATCHERS_MAX", 16)
        for _ in range(16):
            await opened(server, greedy.watch("till"))

        async with refused("open watches"):
            await opened(server, greedy.watch("till"))
        await opened(server, other.watch("till"))


@rule(*WITH_TOKENS)
async def calls_beyond_a_share_wait_and_all_succeed(server, connect):
    """Each share holds one value.  The waiting puts of gRPC are more than the window of their connection."""
    budget = server.memory.budget = ClientMemoryBudget(
        *(MemoryPool(8 << 20, share, share) for share in (4 << 20, 1, 1, 1))
    )
    client, value = await connect("shop"), b"v" * 150_000
    watches = [await opened(server, client.watch("k0")) for _ in range(4)]

    await asyncio.gather(*(client.put(f"k{number}", value) for number in range(24)))
    seen = await asyncio.gather(*map(anext, watches), *(client.get(f"k{number}") for number in range(24)))

    assert set(seen) == {value}
    await until(lambda: not any(pool.used for pool in (budget.windows, budget.bodies, budget.results, budget.answers)))


@rule(Grpc)
async def what_is_sent_ahead_on_calls_keeps_to_a_share(server, connect):
    """Each call may send 64 KiB that nothing reads.  The other ports have one buffer for a connection."""
    windows = server.memory.budget.windows
    windows.small_share = 100_000
    client = await connect("shop")

    async def send_ahead(route, **request):
        asked, answered = messages_of(route)
        async with StreamStreamMethod(client.channel, route, asked, answered).open(metadata={"token": "shop"}) as call:
            await call.send_message(asked(**request))
            await call._stream.send_data(bytes(60_000), end_stream=True)
            await call.recv_message()

    with patch.object(GatewayCore, "request"):
        first = asyncio.create_task(send_ahead("/v3lockpb.Lock/Lock", name=b"job"))
        await until(lambda: windows.used == 60_000)
        with pytest.raises(GRPCError, match="too many requests are waiting"):
            await send_ahead("/etcdserverpb.Lease/LeaseKeepAlive", ID=1)
        first.cancel()
        await until(lambda: not windows.used)


@rule(*WITH_TOKENS)
async def a_stalled_reader_keeps_to_its_share_and_is_dropped(server, connect):
    """Another token reads and watches large values meanwhile."""
    answers = server.memory.budget.answers
    answers.share = 1
    stalled, other, value = await connect("stalled", "read"), await connect("other"), b"v" * 300_000
    for number in range(10):
        await server.kv.put(f"big/{number}", b"\1" * 1_000_000)
    watch = await opened(server, other.watch("till"))
    with pytest.MonkeyPatch.context() as patch:
        lines = []
        patch.setattr(
            "actors.edge.gateway.admission.memory.log.warning", lambda text, *values: lines.append(text % values)
        )
        patch.setattr("actors.edge.gateway.admission.memory.STALL_CHECK_S", 0.05)
        patch.setattr("transport.liveness.CROWDED_STALL_S", DEADLINE_S)
        for _ in range(2):
            await stalled.list_without_reading("big/")
        await until(lambda: answers.waiting)

        await other.put("till", value)
        assert await other.get("till") == await anext(watch) == value
        assert answers.waiting

        patch.setattr("transport.liveness.CROWDED_STALL_S", 0.1)
        await until(lambda: lines and not answers.waiting)
    assert lines[0].startswith("dropped the client token:stalled at 127.0.0.1")


@rule(Http, Json, JsonHttp2, Grpc)
async def a_watch_that_waits_for_room_goes_on(server, connect):
    """It misses no change."""
    answers, value = server.memory.budget.answers, b"v" * 300_000
    answers.share = 1
    stalled, watcher = await connect("shop", "read"), await connect("shop", "read")
    for number in range(10):
        await server.kv.put(f"big/{number}", b"\1" * 1_000_000)
    watch = await opened(server, watcher.watch("till"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("actors.edge.gateway.admission.memory.STALL_CHECK_S", 0.05)
        patch.setattr("transport.liveness.CROWDED_STALL_S", DEADLINE_S)
        for _ in range(2):
            await stalled.list_without_reading("big/")
        await until(lambda: answers.waiting)
        told = asyncio.ensure_future(anext(watch))
        await server.kv.put("till", value)
        await until(lambda: sum(map(len, answers.waiting.values())) > 1)

        patch.setattr("transport.liveness.CROWDED_STALL_S", 0.1)
        assert await told == value


@rule(Json, JsonHttp2, Grpc)
async def a_long_range_comes_in_parts_at_one_revision(server, connect):
    """All is deleted and compacted while it is read.  The other two ports answer page by page."""
    client, parts = await connect("shop"), LongRange.parts
    for start in range(0, 2_100, 100):
        await server.kv.put_many({f"k{number:04}": b"v" for number in range(start, start + 100)})
    span = {"key": b"k", "range_end": b"l"}

    async def parts_after_a_delete(found):
        if "deleted" in await client.call("kv/deleterange", **span):
            answer = await client.call("kv/put", key=b"till")
            await client.call("kv/compaction", revision=answer["header"]["revision"])
        async for part in parts(found):
            yield part

    with pytest.MonkeyPatch.context() as patch:
        for name in ("HEAD_BYTES", "RANGE_BYTES_MAX"):
            patch.setattr(f"actors.web.etcd.store_client.{name}", 1)
        for limit in (1_000, 2_000, 2_100, 0):
            if not limit:
                await client.put("till", b"1")  # so that this read has a view of its own
                patch.setattr(LongRange, "parts", parts_after_a_delete)
            answer = await client.call("kv/range", limit=limit, **span)
            assert [b64decode(pair["key"]) for pair in answer["kvs"]] == [b"k%04d" % n for n in range(limit or 2_100)]
            assert (answer["count"], "more" in answer) == ("2100", 0 < limit < 2_100)


@rule(Json, Grpc)
async def a_long_sorted_range_needs_room_only_for_its_keys(server, connect):
    """Its values are those of one revision, although they are replaced and compacted while it is read."""
    client, parts = await connect("shop"), LongRange.parts
    numbers = [number * 7 % 30 for number in range(30)]
    for number in numbers:
        await server.kv.put(f"k{number:02}", bytes([number]) * 20_000)

    async def parts_after_a_write(found):
        revision = await server.kv.put_many({f"k{number:02}": b"later" for number in numbers})
        await client.call("kv/compaction", revision=revision)
        async for part in parts(found):
            yield part

    async def listed(**order):
        answer = await client.call("kv/range", key=b"k", range_end=b"l", **order)
        values = [b64decode(pair["value"]) for pair in answer["kvs"]]
        assert ({*map(len, values)}, answer["count"]) == ({20_000}, "30")
        return [value[0] for value in values], "more" in answer

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("storage.kv.etcd.etcd_commands.LIST_LIMIT_MAX", 7)
        patch.setattr("actors.web.etcd.store_client.LIST_BYTES_MAX", 100_000)
        patch.setattr("actors.web.etcd.store_client.RANGE_BYTES_MAX", 10_000)
        assert await listed(sort_order="DESCEND", limit=25) == ([*range(29, 4, -1)], True)
        patch.setattr(LongRange, "parts", parts_after_a_write)
        assert await listed(sort_order="ASCEND", sort_target="MOD") == (numbers, False)


# --- certificates, which Quorate's own port does not have ---


@rule(*WITH_TOKENS, tls_client_names=True)
async def a_certificate_has_the_rights_of_its_name(server, connect):
    """It loses them with the token."""
    shop = await connect("shop", "write", "shop/")
    await shop.put("shop/a", b"1")
    async with refused("forbidden"):
        await shop.get("till")
    watch = await opened(server, shop.watch("shop/a"))

    await shop.lock_out()

    async with refused("forbidden"):
        await anext(watch)


@rule(*WITH_TOKENS, tls_client_names=True)
async def a_watch_ends_when_its_certificate_is_revoked_or_expires(server, connect):
    """Revoking one leaves the other."""
    thief, viewer = await connect("thief"), await connect("viewer")
    stolen, own = await opened(server, thief.watch("till")), await opened(server, viewer.watch("till"))

    async def ends(watch):
        await server.node.reload()
        with pytest.raises((ClientError, StreamTerminatedError)):
            async with asyncio.timeout(ENDS_WITHIN_S):
                await anext(watch)

    append(server.node.config.tls_client_ca, crl(thief.certificate))
    await ends(stolen)
    await server.kv.put("till", "1")
    assert await anext(own) == b"1"
    with pytest.MonkeyPatch.context() as patch:
        travel(patch, 2061)
        await ends(own)


# --- the test ---


@pytest.mark.slow
@pytest.mark.parametrize(("story", "adapter", "settings"), RULES)
async def test_every_rule_holds_at_every_port(tmp_path, caplog, story, adapter, settings):
    """No rule is kept by way of a crash."""
    server = Secured(tmp_path)
    async with server.stack, asyncio.timeout(DEADLINE_S):
        await server.start(**settings)
        await story(server, partial(server.connect, adapter))
    assert not [record for record in caplog.records if record.exc_info]
