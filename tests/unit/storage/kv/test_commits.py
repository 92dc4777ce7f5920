"""Commits are validated against all that they read, and losers get a reservation."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from actors.gateway.admission.permissions import keys_in, missing_right
from storage.envelope import RAW
from storage.kv import protocol as kv
from storage.kv.commit_protocol import Commit, Fetch, Fetched, Retry, Ticket
from storage.kv.store import KeyValueStore
from storage.quota import without_additions


@pytest.fixture
def store() -> KeyValueStore:
    """A store with two keys at revision 1."""
    made = KeyValueStore()
    made.at_cluster_level(3)
    made.apply(kv.put_many({"t/a": b"1", "t/b": b"text"}))
    return made


def apply(store: KeyValueStore, commit: Commit) -> kv.KvResult:
    """The decoded result of a commit."""
    return kv.decode_result(store.apply(kv.encode(commit)))


@pytest.mark.parametrize(
    ("read", "change"),
    [
        (Commit(1, present=["t/a"]), Commit(writes={"t/a": 1})),
        (Commit(1, present=["t/a"]), Commit(writes={"t/a": None})),
        (Commit(1, absent=["t/c"]), Commit(writes={"t/c": b""})),
        (Commit(1, scans=[("t/", "t0", 2)]), Commit(writes={"t/a": None})),
        (Commit(1, scans=[("t/", "t0", 2)]), Commit(writes={"t/a": None, "t/c": b""})),
        (Commit(1, counts=[("t/", "t0", 2)]), Commit(appends=[("t/", b"")])),
    ],
)
def test_a_commit_loses_once_what_it_read_has_changed(store: KeyValueStore, read: Commit, change: Commit) -> None:
    """Changes of other keys do not matter."""
    commit = replace(read, writes={"out": 1})
    assert [apply(store, one) for one in (commit, commit, change, commit)] == [*map(kv.Changed, (2, 3, 4)), Retry()]
    assert store.revision == 4


def test_reads_from_before_a_restore_do_not_hold(store: KeyValueStore) -> None:
    """A restored record's old revision says nothing about the lost epoch."""
    store.keyspace.begin_epoch(0)
    assert apply(store, Commit(7, present=["t/a"], writes={"out": 1})) == Retry()


@pytest.mark.parametrize("key", ["t/a", "t/b", ""])
def test_an_impossible_addition_writes_nothing(store: KeyValueStore, key: str) -> None:
    """The sum overflows, the value is no number, or the key is empty."""
    assert isinstance(apply(store, Commit(writes={"out": b"", key: kv.NUMBER_MAX})), kv.Failed)
    assert store.revision == 1


def test_a_fetch_shows_an_earlier_revision(store: KeyValueStore) -> None:
    """Revision 0 is the empty store, not the present."""
    apply(store, Commit(writes={"t/a": None}))
    query = Fetch(["t/a"], [("t/", "t0", False, 1)], [("t/", "t0")])
    first, empty = (kv.decode_result(store.read(kv.encode(replace(query, revision=at)))) for at in (1, 0))
    assert first == Fetched([(b"1", 1)], [([("t/a", b"1")], True)], [2], 1)
    assert empty == Fetched([(None, 0)], [([], False)], [0], 0)


def test_a_dead_clients_reservation_holds_up_only_its_keys_and_runs_out(store: KeyValueStore) -> None:
    """The next commit removes what is left of it."""
    assert apply(store, Commit(1, absent=["t/a"], ticket=Ticket("reservations", 1, 100))) == Retry()
    rival = Commit(writes={"t/a": 1}, ticket=Ticket("reservations", 2, 100))
    assert apply(store, rival) == Retry(5, is_blocked=True)
    assert isinstance(apply(store, replace(rival, writes={"t/b": b""})), kv.Changed)
    store.advance(100)
    assert isinstance(apply(store, rival), kv.Changed)
    assert store.keyspace.record(b"reservations") is None


def queued(store: KeyValueStore) -> list[tuple[str, bytes]]:
    """The rows under q/, in order."""
    fetched = kv.decode_result(store.read(kv.encode(Fetch([], [("q/", "q0", False, 99)], []))))
    assert isinstance(fetched, Fetched)
    return fetched.pages[0][0]


@pytest.mark.parametrize(
    "end",
    ["", f"{3:019d}00000", f"{1 << 52:019d}00007", "9" * 24, "é", "\ufffdxff", "z" * 2_046, "\ud7ff" * 682],
    ids=lambda end: ascii(end[:24]),
)
def test_appends_come_after_any_key_and_do_not_conflict(store: KeyValueStore, end: str) -> None:
    """All are made at one revision of the client. Their keys do not grow from one to the next."""
    store.at_cluster_level(4)
    store.apply(kv.put("q/" + end, b"0"))
    for first in range(1, 9, 2):
        commit = Commit(1, appends=[("q/", b"%d" % first), ("r/", b""), ("q/", b"%d" % (first + 1))])
        assert isinstance(apply(store, commit), kv.Changed)
    assert [int(value) for _, value in queued(store)] == [*range(9)]
    lengths = [len(key) for key, _ in queued(store)[1:]]
    assert lengths == sorted(lengths, reverse=True)


def test_an_append_comes_after_what_its_own_commit_writes(store: KeyValueStore) -> None:
    """One version of a class may have a table where another has a queue."""
    store.at_cluster_level(4)
    apply(store, Commit(writes={"q/x": b"old", "r": b""}, appends=[("q/", b"new")]))
    assert [value for _, value in queued(store)] == [b"old", b"new"]


def test_an_append_after_the_last_possible_key_is_refused(store: KeyValueStore) -> None:
    """The error names that key, and the commit writes nothing."""
    store.at_cluster_level(4)
    store.apply(kv.put("q/" + "\U0010ffff" * 511, b""))
    result = apply(store, Commit(writes={"out": b""}, appends=[("q/", b"")]))
    assert isinstance(result, kv.Failed)
    assert "cannot append after key 'q/" in str(result)
    assert store.revision == 2


def test_each_part_needs_its_right() -> None:
    """A range must lie within the prefix as a whole."""

    def parts(key: str, end: str) -> list[Commit | Fetch]:
        return [
            *(Commit(present=[key]), Commit(absent=[key]), Commit(writes={key: None}), Commit(appends=[(key, b"")])),
            *(Commit(scans=[("t/", end, 0)]), Commit(counts=[("t/", end, 0)]), Commit(ticket=Ticket(key, 1, 0))),
            *(Fetch([key], [], []), Fetch([], [("t/", end, False, 1)], []), Fetch([], [], [("t/", end)])),
        ]

    assert not any(missing_right("write", ["t/"], "write", keys_in(one)) for one in parts("t/a", "t0"))
    assert all(missing_right("write", ["t/"], "write", keys_in(one)) for one in parts("t", "t1"))


def test_a_full_store_takes_only_commits_that_delete() -> None:
    """Additions and appends count as puts."""
    for commit in (Commit(writes={"a": b""}), Commit(writes={"a": 0}), Commit(appends=[("a", b"")])):
        assert without_additions(RAW + kv.encode(commit)) == RAW + kv.OVER_QUOTA
    deletes = RAW + kv.encode(Commit(writes={"a": None}))
    assert without_additions(deletes) == deletes
