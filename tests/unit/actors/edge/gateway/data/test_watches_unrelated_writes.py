"""Watches and reads in pages outlast any amount of writes to other keys."""

import random

import pytest

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.state import history, read_views, tombstones
from tests.unit.actors.edge.gateway.data.harness import Desk
from tests.unit.actors.web.etcd.fakes import Server, restarted
from tests.unit.storage.kv.harness import read


@pytest.fixture(autouse=True)
def small_history(monkeypatch):
    """Sixteen changes, of which a snapshot has four."""
    monkeypatch.setattr(history, "CHANGES_MAX", 16)
    monkeypatch.setattr(history, "TAIL_CHANGES_MAX", 4)
    monkeypatch.setattr(tombstones, "TOMBSTONES_MAX", 8)


def flood(apply):
    """Write and delete more keys than the history and the tombstones hold."""
    for number in range(40):
        key = f"{'az'[number % 2]}/{number}"
        apply(kv.put(key, b""))
        apply(kv.delete(key))


@pytest.mark.parametrize("is_prefix", [False, True])
@pytest.mark.parametrize("server_dies", [False, True])
def test_only_a_watch_that_has_missed_a_change_is_compacted(is_prefix, server_dies):
    """The others go on, also at a server that starts from a snapshot."""
    desk, keys = Desk(), ["kept", "missing", "put", "removed"]
    desk.store.at_cluster_level(3)
    desk.apply(kv.put_many(dict.fromkeys(["kept", "put", "removed"], b"")))
    for number, key in enumerate(keys):
        desk.ask(number, key, 1, is_prefix=is_prefix)
    desk.serve()
    desk.apply(kv.txn([], [kv.Put("put", b""), kv.Delete("removed")]))
    flood(desk.apply)
    if server_dies:
        store, desk = restarted(desk.store), Desk()
        desk.store = store
        for number, key in enumerate(keys):
            desk.come(number, key, 1, is_prefix=is_prefix)
    desk.flush()
    desk.serve()
    assert {keys[number]: desk.answer(number).code for number in desk.answers} == dict.fromkeys(keys[2:], "compacted")

    desk.apply(kv.put_many({"kept": b"", "missing": b""}))
    desk.flush()
    desk.serve()
    assert [desk.answer(number).changes for number in (0, 1)] == [[kv.Change(key, b"", 83)] for key in keys[:2]]


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("seed", range(10))
def test_a_watch_from_before_the_floor_never_has_a_gap(seed):
    """Whatever was joined, cut short or restored."""
    rng, store, changes, passed = random.Random(seed), Server(3).store, [], 0
    keys = [first + "x" * size + last for first in "abcde" for size in (0, 130) for last in "012"]
    for _ in range(400):
        key, before = rng.choice(keys), store.revision
        store.apply(rng.choice([kv.put(key, b""), kv.delete(key)]))
        changes += [(key, store.revision)] * (store.revision - before)
        store = restarted(store) if rng.random() < 0.05 else store
        prefix, after = rng.choice(keys)[: rng.choice([1, 129, 200])], max(0, store.revision - rng.randrange(50))
        answer = read(store, kv.watch(prefix, after, is_prefix=prefix not in keys))
        if isinstance(answer, kv.Changes):
            passed += after < store.keyspace.history.floor
            expected = [one for one in changes[after:] if one[0].startswith(prefix)]
            assert [(one.key, one.revision) for one in answer.changes] == expected
    assert passed


async def test_a_large_delete_leaves_time_to_read_the_change_before_it():
    """Then the history returns to its limit."""
    server = Server(3, keys=50)
    server.store.advance(999)
    server.store.apply(kv.put("own", b""))
    await server.call(etcd.DeleteRangeRequest(b"k", b"l"))
    server.store.advance(1_999)
    server.store.apply(kv.put("other", b""))
    assert read(server.store, kv.watch("own", 50)).changes == [kv.Change("own", b"", 51)]
    server.store.advance(2_000)
    assert read(server.store, kv.watch("own", 50)).code == "compacted"


@pytest.mark.parametrize("loses_view", [False, True])
async def test_a_range_shows_one_revision_while_the_history_moves_on(loses_view):
    """It begins again if a snapshot replaces the store."""
    server = Server(3, keys=2_100)

    def write():
        server.store.apply(kv.put_many(dict.fromkeys(["k0000", "k2099"], b"%d" % server.store.revision)))
        flood(server.store.apply)
        if loses_view and server.store.revision < 2_200:
            server.store = restarted(server.store)

    server.meanwhile = write
    answer = await server.call(etcd.RangeRequest(b"k", b"l"))
    assert (len(answer.kvs), answer.kvs[0].value) == (2_100, answer.kvs[-1].value)
    assert answer.header.revision not in server.store.keyspace.history.views


def test_the_pages_of_a_list_fit_together_until_their_reader_has_gone():
    """Quorate's own lists have views too."""
    store = Server(3, keys=300).store
    first = read(store, kv.list_keys("k", limit=100))
    store.apply(kv.delete(first.next))
    flood(store.apply)
    second = kv.list_keys("k", first.next, 100, first.revision)
    assert read(store, second).items[0].key == first.next
    store.advance(10 * read_views.UNREAD_MS)  # the first entry after a quiet time
    assert read(store, second).items[0].key == first.next
    store.advance(11 * read_views.UNREAD_MS)
    store.advance(12 * read_views.UNREAD_MS)
    assert read(store, second).code == "compacted"
