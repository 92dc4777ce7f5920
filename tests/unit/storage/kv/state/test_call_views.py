"""A long call's fetches read a frozen view, within the server's limits."""

from __future__ import annotations

import random

import pytest

from actors.edge.gateway.admission.permissions import keys_in
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import (
    CloseView,
    Commit,
    CommitConflict,
    Fetch,
    Fetched,
    TimedCommit,
)
from storage.kv.messages.etcd_protocol import DeadlinesRequest
from storage.kv.messages.protocol import etcd_result
from storage.kv.state import history, keyspace
from storage.kv.state.read_views import CALL_VIEWS_MAX, UNREAD_MS
from storage.kv.store import KeyValueStore
from tests.support.tiny_pages import use_tiny_pages

ALL = "t/", "t0"


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> KeyValueStore:
    """Two keys at revision 1, in a store that keeps 64 changes."""
    monkeypatch.setattr(history, "CHANGES_MAX", 64)
    use_tiny_pages(monkeypatch)
    made = KeyValueStore()
    made.at_cluster_level(3)
    made.apply(kv.put_many({"t/a": b"1", "t/b": b"2"}))
    return made


def ask(store: KeyValueStore, query: Fetch | CloseView) -> Fetched | str:
    """The answer, or the code of the failure."""
    result = kv.decode_result(store.read(kv.encode(query)))
    assert isinstance(result, Fetched | kv.Failed)
    return result if isinstance(result, Fetched) else result.code


def whole(revision: int | None, reader: int = 7) -> Fetch:
    """A fetch of each kind."""
    return Fetch(["t/a", "t/c"], [(*ALL, False, 10)], [ALL], revision, reader)


def flood(store: KeyValueStore) -> None:
    """Write more than the history keeps."""
    for number in range(200):
        store.apply(kv.put("t/c", b"%d" % number))


def test_a_view_outlasts_the_history_until_it_is_closed(store: KeyValueStore) -> None:
    """Keys, pages and counts stay as they were."""
    first = ask(store, whole(None))
    assert first == Fetched([(b"1", 1), (None, 0)], [([("t/a", b"1"), ("t/b", b"2")], False)], [2], 1)
    store.apply(kv.delete("t/a"))
    flood(store)

    assert ask(store, whole(1)) == first
    assert ask(store, whole(1, reader=8)) == "compacted"
    ask(store, CloseView(7))
    assert ask(store, whole(1)) == "compacted"


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("seed", range(10))
def test_a_fetch_of_a_past_revision_shows_that_revision_with_and_without_a_view(
    store: KeyValueStore, seed: int
) -> None:
    """So a call may go on at another server, which opens a view of its own."""
    rng, keys = random.Random(seed), [f"t/{number:02d}" for number in range(40)]
    states = {1: {"t/a": b"1", "t/b": b"2"}}
    for number in range(150):
        key, state = rng.choice(keys), dict(states[store.revision])
        if rng.random() < 0.3:
            store.apply(kv.delete(key))
            state.pop(key, None)
        else:
            state[key] = b"%d" % number
            store.apply(kv.put(key, state[key]))
        states[store.revision] = state

        revision = max(1, store.revision - rng.randrange(20))
        (start, end), reverse, limit = sorted(rng.sample(keys, 2)), rng.random() < 0.5, rng.randint(1, 20)
        rows = sorted((one for one in states[revision].items() if start <= one[0] < end), reverse=reverse)
        asked = keys, [(start, end, reverse, limit)], [(start, end)], revision
        for query in (Fetch(*asked), Fetch(*asked, reader=7)):
            answer = ask(store, query)
            assert isinstance(answer, Fetched)
            assert [value for value, _ in answer.rows] == [*map(states[revision].get, keys)]
            assert (answer.pages, answer.counts) == ([(rows[:limit], len(rows) > limit)], [len(rows)])
        assert len(store.keyspace.history.call_views) == 1


def test_a_call_beyond_the_limits_reads_the_history(store: KeyValueStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes no other call's view, and gets one when there is room."""
    views = store.keyspace.history.call_views
    last = CALL_VIEWS_MAX + 1
    answers = [ask(store, whole(1, reader)) for reader in range(1, last + 1)]
    assert answers[0] == answers[-1]
    assert (len(views), views.read(last, 1)) == (CALL_VIEWS_MAX, None)

    ask(store, CloseView(1))
    store.apply(kv.put_many({"t/a": b"", "t/b": b""}))
    with monkeypatch.context() as patched:
        patched.setattr(keyspace, "UNDONE_CHANGES_MAX", 1)
        assert ask(store, whole(1, last)) == answers[0]
        assert views.read(last, 1) is None
    assert ask(store, whole(1, last)) == answers[0]
    assert views.read(last, 1) is not None


def test_a_view_ends_when_its_reader_has_gone(store: KeyValueStore) -> None:
    """A quiet time before the call does not count."""
    views = store.keyspace.history.call_views
    ask(store, whole(None))
    store.advance(10 * UNREAD_MS)
    assert len(views) == 1
    store.advance(11 * UNREAD_MS)
    assert len(views) == 0


def test_a_new_epoch_ends_views_and_validates_no_read_from_before(store: KeyValueStore) -> None:
    """A restore brings back old revisions of keys, and a replica may not have applied it yet."""
    ask(store, whole(None))

    store.keyspace.begin_epoch(0, store.revision)

    assert ask(store, whole(1)) == "compacted"
    assert kv.decode_result(store.apply(kv.encode(Commit(1, present=["t/a"], writes={"t/b": b""})))) == CommitConflict()


def test_a_revision_that_is_not_reached_gets_no_view(store: KeyValueStore) -> None:
    """A replica may lag."""
    assert ask(store, whole(2)) == "bad_request"
    assert len(store.keyspace.history.call_views) == 0


def test_a_view_needs_the_rights_of_its_fetches() -> None:
    """Each is checked, and closing needs none."""
    assert [*keys_in(whole(1))] == ["t/a", "t/c", "t/", "t/"]
    assert [*keys_in(CloseView(7))] == []


@pytest.mark.parametrize("limit", [2, 3, 4, 1 << 62])
def test_a_large_answer_ends_with_the_row_that_fills_it(store: KeyValueStore, limit: int) -> None:
    """The page says that more follow, and no further page is begun."""
    keys = ["u/a", "u/b", "u/c"]
    for key in keys:
        store.apply(kv.put(key, bytes(kv.LIST_BYTES_MAX // 2)))
    page = "u/", "u0", False, limit

    rows, pages = ask(store, Fetch(keys, [page], [])), ask(store, Fetch([], [page, page], []))

    assert isinstance(rows, Fetched)
    assert (len(rows.rows), rows.pages) == (2, [])
    assert isinstance(pages, Fetched)
    assert [(len(found), more) for found, more in pages.pages] == [(2, True)]


def test_a_fetch_shows_its_revision_if_only_the_view_of_a_list_still_has_that(store: KeyValueStore) -> None:
    """A list in pages keeps its revision readable beyond the history, also for other clients."""
    store.at_cluster_level(4)
    store.advance_wall(1_000)
    store.apply(kv.put_many({f"u/{number}": b"" for number in range(50)}))
    store.apply(kv.encode(TimedCommit(writes={"t/a": b"1"}, expiries={"t/a": 500})))
    query = Fetch(["t/a", "t/c"], [(*ALL, False, 10)], [ALL], store.revision)
    deadlines = kv.encode(DeadlinesRequest([b"t/a"], store.revision))
    first = ask(store, query)
    store.read(kv.list_keys("u/", limit=40))
    store.apply(kv.put_many({"t/c": b"", "t/d": b""}))
    store.apply(kv.delete("t/a"))
    flood(store)

    assert ask(store, query) == first
    assert etcd_result(store.read(deadlines)).deadlines == [1_500]
