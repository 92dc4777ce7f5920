"""Commits are validated against all that they read, and losers get a reservation."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from actors.edge.gateway.admission.permissions import keys_in, missing_right
from storage.envelope import RAW
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import BEING_DELETED, Commit, CommitConflict, Fetch, Fetched, Ticket
from storage.kv.messages.keys import KEY_BYTES_MAX
from storage.kv.state.history import History
from storage.kv.store import KeyValueStore
from storage.usage.quota import without_additions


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
    assert [apply(store, one) for one in (commit, commit, change, commit)] == [
        *map(kv.Changed, (2, 3, 4)),
        CommitConflict(),
    ]
    assert store.revision == 4


def test_reads_from_before_a_restore_do_not_hold(store: KeyValueStore) -> None:
    """A restored record's old revision says nothing about the lost epoch."""
    store.keyspace.begin_epoch(0)
    assert apply(store, Commit(7, present=["t/a"], writes={"out": 1})) == CommitConflict()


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
    assert apply(store, Commit(1, absent=["t/a"], ticket=Ticket("reservations", 1, 100))) == CommitConflict()
    rival = Commit(writes={"t/a": 1}, ticket=Ticket("reservations", 2, 100))
    assert apply(store, rival) == CommitConflict(5, is_blocked=True)
    assert isinstance(apply(store, replace(rival, writes={"t/b": b""})), kv.Changed)
    store.advance(100)
    assert isinstance(apply(store, rival), kv.Changed)
    assert store.keyspace.stored(b"reservations") is None


def blocked(store: KeyValueStore, *keys: str) -> list[str]:
    """Those of the keys that another client may not write now."""
    rival = Ticket("reservations", 2, 0)
    return [key for key in keys if isinstance(apply(store, Commit(writes={key: b""}, ticket=rival)), CommitConflict)]


LOSER = Ticket("reservations", 1, 100)


@pytest.mark.parametrize(("level", "reserved"), [(3, ["t/a", "t/aa", "t/b"]), (4, ["t/a", "t/b"])])
def test_a_reservation_covers_only_the_lost_rows(store: KeyValueStore, level: int, reserved: list[str]) -> None:
    """Level 3 is frozen, and takes all between them too."""
    store.at_cluster_level(level)
    apply(store, Commit(1, absent=["t/a", "t/aa", "t/b", "t/c"], ticket=LOSER))
    assert blocked(store, "t/a", "t/aa", "t/b", "t/c") == reserved


@pytest.mark.parametrize(("level", "reserved"), [(3, ["t/a", "t/b"]), (4, ["t/a"])])
def test_a_compaction_contests_no_row(store: KeyValueStore, level: int, reserved: list[str]) -> None:
    """The commit loses, but only one of its rows has changed."""
    store.at_cluster_level(level)
    store.apply(kv.put("t/a", b"2"))
    store.keyspace.compacted = 2
    assert apply(store, Commit(1, present=["t/a", "t/b"], ticket=LOSER)) == CommitConflict()
    assert blocked(store, "t/a", "t/b") == reserved


def test_a_reservation_of_level_3_holds_at_level_4(store: KeyValueStore) -> None:
    """Its owner can widen it, and end it."""
    apply(store, Commit(1, absent=["t/a", "t/b"], ticket=LOSER))
    store.at_cluster_level(4)
    store.apply(kv.put("t/z", b""))
    apply(store, Commit(1, absent=["t/z"], ticket=LOSER))
    assert blocked(store, "t/aa", "t/m", "t/z") == ["t/aa", "t/z"]
    apply(store, Commit(ticket=LOSER))
    assert not blocked(store, "t/aa", "t/z")


def test_level_3_takes_reservations_of_level_4_for_none(store: KeyValueStore) -> None:
    """They may come with a restore, and servers of 0.3.0 cannot read them."""
    store.at_cluster_level(4)
    apply(store, Commit(1, absent=["t/a", "t/b"], ticket=LOSER))
    store.at_cluster_level(3)
    assert not blocked(store, "t/a")


def test_a_second_loss_on_other_rows_reserves_all_reads(store: KeyValueStore) -> None:
    """Another loss on the same row does not."""
    store.at_cluster_level(4)
    commit = Commit(1, absent=["t/a", "t/x", "t/y", "t/z"], ticket=LOSER)
    apply(store, commit)
    apply(store, commit)
    assert not blocked(store, "t/x")
    apply(store, commit)
    assert blocked(store, "t/b", "t/y", "t/z") == ["t/y", "t/z"]


def test_very_many_lost_rows_are_joined_within_their_tables(store: KeyValueStore) -> None:
    """The stored reservation stays small."""
    store.at_cluster_level(4)
    keys = [f"{table}/{number}" for table in "az" for number in range(1_000)]
    apply(store, Commit(writes=dict.fromkeys(keys, b"")))
    apply(store, Commit(1, absent=keys, ticket=LOSER))
    assert len(store.keyspace.stored(b"reservations") or b"") < 4_000
    assert blocked(store, "t/a", *keys[::37]) == keys[::37]


@pytest.mark.parametrize(("scan", "taken", "next_one"), [(("q/", "q/1\0", 1), 1, 2), (("q/4", "q0", 1), 4, 3)])
def test_a_reservation_follows_the_end_of_a_queue(
    store: KeyValueStore, scan: tuple[str, str, int], taken: int, next_one: int
) -> None:
    """It covers the item that has moved up, and no other."""
    store.at_cluster_level(4)
    store.apply(kv.put_many({f"q/{number}": b"" for number in range(1, 5)}))
    apply(store, Commit(writes={f"q/{taken}": None}))
    apply(store, Commit(2, scans=[scan], ticket=LOSER))
    assert blocked(store, "q/2", "q/3", "t/a") == [f"q/{next_one}"]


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


@pytest.mark.parametrize("level", [3, 4])
@pytest.mark.parametrize("steps", [1, 3, 4])
@pytest.mark.parametrize("knows_beginning", [True, False])
def test_a_snapshot_does_not_open_the_middle_of_a_large_delete(
    store: KeyValueStore, level: int, steps: int, knows_beginning: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call moves to a server that has loaded a later snapshot. The last of four steps ends the delete."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 2)
    store.at_cluster_level(level)
    store.apply(kv.put_many({f"q/{number}": b"" for number in range(10)}))
    store.apply(kv.encode(etcd.DeleteRangeRequest(b"q/", b"q0")))
    middle = store.revision
    if not knows_beginning:
        store.keyspace.history = History(middle)
    for time_ms in range(steps):
        store.advance(1 + time_ms)
    last = store.revision
    store.apply(kv.put("t/c", b""))
    other = KeyValueStore()
    other.restore(store.snapshot())
    other.at_cluster_level(level)

    def fetched(key: str, revision: int) -> kv.KvResult:
        return kv.decode_result(other.read(kv.encode(Fetch([key], [], [], revision))))

    for number in range(2, 10):
        refusal = fetched(f"q/{number}", middle)
        assert isinstance(refusal, kv.Failed)
        assert (refusal.code, refusal.revision) == ("compacted", BEING_DELETED)
    assert fetched("t/a", middle) == Fetched([(b"1", 1)], [], [], middle)
    assert fetched("q/2", last) == Fetched([(None, 0)], [], [], last)


def test_the_last_step_of_a_large_delete_is_hidden_after_a_snapshot(store: KeyValueStore) -> None:
    """With long keys, the first step ends at its size. The last one removes a single key."""
    keys = [
        f"q/{number:04}".ljust(KEY_BYTES_MAX) for number in range(kv.TXN_ANSWER_BYTES_MAX // (4 * KEY_BYTES_MAX) + 1)
    ]
    for key in keys:
        store.apply(kv.put(key, b""))
    store.apply(kv.encode(etcd.DeleteRangeRequest(b"q/", b"q0")))
    query = kv.encode(Fetch([], [], [("q/", "q0")], store.revision))
    assert len(store) == 3
    store.advance(1)
    refusal = store.read(query)
    assert isinstance(kv.decode_result(refusal), kv.Failed)
    store.restore(store.snapshot())
    assert store.read(query) == refusal


def test_a_view_does_not_open_the_middle_of_a_very_long_delete(
    store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delete has more steps than a server notes."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 1)
    for number in range(1_100):
        store.apply(kv.put(f"q/{number:04}", b""))
    store.apply(kv.encode(etcd.DeleteRangeRequest(b"q/", b"q0")))
    middle = store.revision

    def fetched(key: str) -> kv.KvResult:
        return kv.decode_result(store.read(kv.encode(Fetch([key], [], [], middle, reader=1))))

    assert fetched("q/0000") == Fetched([(None, 0)], [], [], middle)
    while store.keyspace.sweeps:
        store.advance(store.time_ms + 1)
    assert all(isinstance(fetched(key), kv.Failed) for key in ("q/0001", "q/0050", "q/1099"))
    assert fetched("t/a") == Fetched([(b"1", 1)], [], [], middle)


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
