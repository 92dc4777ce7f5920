"""A stream of etcd's watches: each change comes once and in order, and progress never lies."""

import random

import pytest

from actors.web.etcd.messages import FilterType
from storage.kv.messages import etcd_protocol as etcd
from tests.unit.actors.web.etcd.watched_store import WatchedStore


@pytest.fixture
async def server():
    """A store with the service Watch before it."""
    async with WatchedStore() as server:
        yield server


@pytest.mark.parametrize(("ahead", "is_told"), [(0, True), (1, False)])
async def test_a_server_that_is_behind_its_watcher_names_no_progress_until_it_has_caught_up(server, ahead, is_told):
    """The watcher comes from another server."""
    stream = await server.stream()
    stream.create(b"k", start_revision=server.put(b"other") + 1 + ahead)
    stream.ask_progress()
    await server.settle()
    assert stream.progress == [2] * is_told

    server.put(b"other")
    await server.settle()
    assert stream.progress == [2 + ahead]


async def test_progress_covers_what_the_cluster_had_when_it_was_asked_for(server):
    """The server is a follower that has not applied the last put."""
    stream = await server.stream()
    stream.create(b"k")
    await server.settle()
    server.ahead = 1
    stream.ask_progress()
    await server.settle()
    assert not stream.progress

    revision = server.put(b"k")
    await server.until(lambda: stream.progress)
    assert (stream.revisions(), stream.progress) == ([revision], [revision])


async def test_progress_is_named_to_a_client_that_never_has_all_events(server):
    """The keys change faster than it reads."""
    stream = await server.stream()
    for key in (b"a", b"b", b"quiet"):
        stream.create(key)
    await server.settle()
    stream.may_read.clear()
    for number in range(200):
        server.put(b"ab"[number % 2 :][:1], bytes(30_000))
        await server.turn()
        await server.turn()
        if number % 3 == 0:
            stream.may_read.set()
            stream.may_read.clear()
        if number == 20:
            stream.ask_progress()

    assert stream.progress
    assert len(stream.revisions(0)) < 90, "it is still reading"


async def test_a_quiet_watch_hears_its_revision_if_it_asks_for_that(server, monkeypatch):
    """One that begins later hears nothing."""
    monkeypatch.setattr("actors.web.etcd.watch.NOTIFY_S", 0)
    stream = await server.stream()
    stream.create(b"k", watch_id=1, progress_notify=True)
    stream.create(b"k", watch_id=2)
    stream.create(b"k", watch_id=3, progress_notify=True, start_revision=100)
    await server.settle()
    revision = server.put(b"other")
    await server.settle()

    assert {one["watch_id"] for one in stream.told if "created" not in one} == {"1"}
    assert int(stream.told[-1]["header"]["revision"]) == revision


async def test_the_creations_of_one_stream_do_not_wait_for_each_other(server):
    """A thousand take fewer iterations of the event loop than that."""
    stream = await server.stream()
    for number in range(1_000):
        stream.create(b"%d" % number)
    await server.settle()

    assert [int(one.get("watch_id", 0)) for one in stream.told] == [*range(1_000)]


async def test_fragments_have_all_events_of_a_revision(server):
    """Only the last one is not marked."""
    stream = await server.stream()
    for number in range(5):
        server.put(b"k%d" % number, bytes(400_000))
    stream.create(b"k", b"l", fragment=True, prev_kv=True)
    await server.settle()
    server.write(etcd.DeleteRangeRequest(b"k", b"l"))
    await server.settle()

    assert [(len(one["events"]), "fragment" in one) for one in stream.told[1:]] == [(2, True), (2, True), (1, False)]


SPANS = [(b"a", b""), (b"b", b""), (b"a", b"c"), (b"b", b"\0"), (b"quiet", b"")]
FILTERS = [[], [], [FilterType.NOPUT], [FilterType.NODELETE]]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(12))
async def test_any_mix_of_watchers_gets_each_change_once_and_true_progress(server, monkeypatch, seed):
    """Clients read at their own pace, the feed keeps little, memory is short, and the gateway is late at times."""
    rng = random.Random(seed)
    monkeypatch.setattr("actors.web.etcd.feed.HELD_BYTES_MAX", rng.choice([1, 20_000, 1 << 20]))
    monkeypatch.setattr("actors.web.etcd.watch.NOTIFY_S", rng.choice([0, 30]))
    monkeypatch.setattr("storage.kv.store.LIST_BYTES_MAX", 20_000)
    server.admission.memory.budget.answers.small_share = rng.choice([1, 8 << 20])
    streams = {await server.stream(): {} for _ in range(3)}
    asked = dict.fromkeys(streams, 0)
    for watch_id in range(1, 400):
        stream, key, chance = rng.choice([*streams]), rng.choice([b"a", b"b", b"c"]), rng.random()
        if chance < 0.4:
            server.put(key, bytes(rng.choice([1, 1, 6_000])))
        elif chance < 0.5:
            server.write(etcd.DeleteRangeRequest(key, rng.choice([b"", b"d"])))
        elif chance < 0.57:
            start = rng.randint(1, server.desk.store.revision + 3)
            span, filters, _ = streams[stream][watch_id] = rng.choice(SPANS), rng.choice(FILTERS), start
            stream.create(*span, start_revision=start, filters=filters, watch_id=watch_id, progress_notify=True)
        elif chance < 0.6 and streams[stream]:
            stream.cancel(rng.choice([*streams[stream]]))
        elif chance < 0.7:
            stream.ask_progress()
            asked[stream] += 1
        elif chance < 0.9:
            rng.choice([stream.may_read.set, stream.may_read.clear])()
        else:
            server.is_stuck = rng.random() < 0.3
        for _ in range(rng.choice([0, 1, 5])):
            await server.turn()
    await finish(server, asked)

    changes = [*server.desk.store._keys.history.after(0)]
    for stream, watches in streams.items():
        assert stream.progress[-1] == server.desk.store.revision
        check(stream.told, {watch_id: owed(changes, *watch) for watch_id, watch in watches.items()})
    assert server.service.feed.size == server.admission.memory.budget.answers.used == 0


async def finish(server, asked):
    """Pass the start of every watch, and let each client read until all its progress requests are answered."""
    server.is_stuck = False
    for _ in range(3):
        server.put(b"z")
    for stream in asked:
        stream.may_read.set()
    for stream in asked:
        stream.ask_progress()
        await server.until(lambda one=stream: len(one.progress) > asked[one])
    await server.settle()


def owed(changes, span, filters, start):
    """The revision that a watch begins after, and the revisions of its events."""
    low, high = span[0], {b"": span[0] + b"\0", b"\0": b"\xff"}.get(span[1], span[1])
    wanted = [one for one in changes if low <= one.key < high and int(one.after is None) not in filters]
    return start - 1, [one.revision for one in wanted if one.revision >= start]


def check(told, watches):
    """Go through a stream's responses as a client that would resume from each."""
    seen, left = {}, {}
    for response in told:
        watch_id, revision = int(response["watch_id"]), int(response["header"]["revision"] if response["header"] else 0)
        if "created" in response:
            seen[watch_id], left[watch_id] = watches[watch_id]
        elif "canceled" in response:
            assert "compact_revision" not in response
            del seen[watch_id], left[watch_id]
        elif "events" in response:
            for event in response["events"]:
                assert int(event["kv"]["mod_revision"]) == left[watch_id].pop(0)
            seen[watch_id] = int(response["events"][-1]["kv"]["mod_revision"])
        else:
            for one in [*seen] if watch_id == -1 else [watch_id]:
                assert seen[one] <= revision < min(left[one], default=revision + 1)
                seen[one] = revision
    assert not any(left.values())
