"""One feed serves all watchers of etcd's API, in bounded memory."""

import pytest

from actors.web.etcd import encoded_events
from storage.kv.messages import etcd_protocol as etcd
from tests.unit.actors.web.etcd.watched_store import WatchedStore


@pytest.fixture
async def server():
    """A store with the service Watch before it."""
    async with WatchedStore() as server:
        yield server


async def test_an_event_is_read_once_and_encoded_once(server, monkeypatch):
    """Also for different ranges."""
    streams = [await server.stream() for _ in range(10)]
    for stream in streams:
        for number in range(50):
            stream.create(b"k", b"l%d" % number)
    await server.settle()
    encoded, plain = [], encoded_events.plain
    monkeypatch.setattr(encoded_events, "plain", lambda response: encoded.append(response) or plain(response))
    assert server.desk.watches.count == 1

    revision = server.put(b"k")
    await server.settle()

    assert all(stream.revisions(number) == [revision] for stream in streams for number in range(50))
    assert len(encoded) == 1


async def test_a_stalled_client_keeps_few_bytes_and_misses_nothing(server, monkeypatch):
    """It reads the rest from the history, and a quick client never waits for it."""
    monkeypatch.setattr("actors.web.etcd.feed.HELD_BYTES_MAX", 100_000)
    stalled, quick = await server.stream(), await server.stream()
    for stream in (stalled, quick):
        stream.create(b"k")
    await server.settle()
    stalled.may_read.clear()
    revisions, sizes = [], []
    for _ in range(50):
        revisions.append(server.put(b"k", bytes(30_000)))
        await server.until(lambda: quick.revisions() == revisions)
        sizes.append(server.service.feed.size)

    assert 60_000 < max(sizes) <= 100_000
    stalled.may_read.set()
    await server.until(lambda: stalled.revisions() == revisions)
    await server.until(lambda: not server.service.feed.size)


async def test_a_watcher_catches_up_in_steps_while_the_others_go_on(server):
    """A step has about a megabyte."""
    revisions = [server.put(b"old/%d" % number, bytes(600_000)) for number in range(20)]
    stream = await server.stream()
    stream.create(b"live")
    await server.settle()
    stream.create(b"old/", b"old0", start_revision=1)
    await server.until(lambda: stream.revisions(1))
    server.put(b"live")
    await server.until(stream.revisions)
    assert len(stream.revisions(1)) < 20

    await server.until(lambda: stream.revisions(1) == revisions)
    assert max(len(one.get("events", ())) for one in stream.told) == 2


async def test_only_a_watcher_that_has_missed_a_change_is_compacted_with_the_feed(server):
    """The history drops changes that the feed has not read."""
    stream = await server.stream()
    for key in (b"quiet", b"busy"):
        server.put(key)
        stream.create(key)
    await server.settle()
    server.is_stuck = True
    for _ in range(10):
        last = server.put(b"busy", bytes(500_000))
    server.write(etcd.CompactionRequest(last))
    server.is_stuck = False
    await server.settle()
    revision = server.put(b"quiet")
    await server.settle()

    assert [one["watch_id"] for one in stream.told if "compact_revision" in one] == ["1"]
    assert stream.revisions(0) == [revision]


async def test_a_slow_watcher_needs_no_history_before_its_first_unread_change(server, monkeypatch):
    """Its key was quiet while the history moved on."""
    monkeypatch.setattr("actors.web.etcd.feed.HELD_BYTES_MAX", 1)
    stream = await server.stream()
    stream.create(b"k")
    await server.settle()
    for _ in range(10):
        last = server.put(b"other", bytes(500_000))
        await server.settle()
    server.write(etcd.CompactionRequest(last))
    revision = server.put(b"k")
    await server.settle()

    assert stream.revisions() == [revision]


async def test_the_feed_stops_with_its_last_watcher(server):
    """An unwatched server does no work for a put."""
    stream = await server.stream()
    stream.create(b"k")
    await server.until(lambda: server.desk.watches.count)
    await stream.aclose()
    for _ in range(5):
        await server.turn(10)

    assert server.desk.watches.count == server.admission.etcd_watchers.used == 0


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("bytes_max", "whole"), [(1 << 20, 11), (5_000, 6)])
async def test_prev_kv_is_lost_only_beyond_the_limit_of_a_watchs_own_range(
    server, monkeypatch, is_late, bytes_max, whole
):
    """One revision removes more than an answer of the store holds.  It still comes as one response."""
    monkeypatch.setattr("storage.kv.store.TXN_ANSWER_BYTES_MAX", 3_500)
    monkeypatch.setattr("storage.kv.store.LIST_BYTES_MAX", 1_000)
    monkeypatch.setattr("actors.web.etcd.watch._PREVIOUS_BYTES", (bytes_max // 2, bytes_max))
    for number in range(10):
        server.put(b"a/%d" % number, bytes(1_000))
    first, stream = server.put(b"z", b"small") + 1, await server.stream()

    async def watch():
        stream.create(b"z", prev_kv=True, start_revision=first)
        stream.create(b"a", b"zz", prev_kv=True, start_revision=first)
        await server.settle()

    if not is_late:
        await watch()
    server.put(b"z", b"tiny")
    server.write(etcd.DeleteRangeRequest(b"a", b"zz"))
    last = server.put(b"z")
    if is_late:
        await watch()
    await server.until(lambda: last in stream.revisions(0) and last in stream.revisions(1))

    narrow = [event for one in stream.told if "watch_id" not in one for event in one.get("events", ())]
    assert [event.get("prev_kv", {}).get("value") for event in narrow] == ["c21hbGw=", "dGlueQ==", None]
    assert stream.revisions(1) == [first, *[first + 1] * 11, last]
    (wide,) = [one["events"] for one in stream.told if len(one.get("events", ())) > 3]
    assert sum("prev_kv" in event for event in wide) == whole
    assert not server.admission.memory.budget.answers.used
