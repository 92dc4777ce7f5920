"""One feed serves all watchers of etcd's API, in bounded memory."""

import pytest

from actors.etcd import encoded_events
from storage.kv import etcd_protocol as etcd
from tests.unit.actors.etcd.watched_store import WatchedStore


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
    monkeypatch.setattr("actors.etcd.feed.HELD_BYTES_MAX", 100_000)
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
    monkeypatch.setattr("actors.etcd.feed.HELD_BYTES_MAX", 1)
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
