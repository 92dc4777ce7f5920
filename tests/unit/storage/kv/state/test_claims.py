"""The store gives each item to one claim at a time, and loses none."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest

from actors.edge.gateway.admission.permissions import keys_in, missing_right
from actors.raft.apply.applier import Applier
from actors.raft.core.configuration import Configuration
from actors.raft.core.entries import encode_configuration
from storage.envelope import RAW
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.claim_protocol import CLAIMS_MAX, Claim, ClaimOutcome
from storage.kv.messages.commit_protocol import Commit, CommitConflict, TimedCommit
from storage.kv.messages.keys import KEY_BYTES_MAX, key_bytes, prefix_span
from storage.kv.messages.protocol import OVER_QUOTA, Put, decode_result, encode, etcd_result
from storage.kv.state.claims import state_prefix
from storage.kv.state.overdue import EXPIRED_KEYS_MAX
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from storage.usage.quota import without_additions

QUEUE = "replicated/c/i/q/"


def new_store() -> KeyValueStore:
    store = KeyValueStore()
    store.at_cluster_level(4)
    store.advance_wall(1_000)
    return store


def apply(store: KeyValueStore, command: object) -> Any:
    return decode_result(store.apply(encode(command)))


def values(store: KeyValueStore, prefix: str = QUEUE) -> list[bytes]:
    return [value_of(record) for _, record in store.keyspace.pairs(prefix_span(prefix.encode()))]


def test_a_claim_that_runs_out_returns_to_its_place_and_cannot_be_ended() -> None:
    store = new_store()
    apply(store, Commit(appends=[(QUEUE, b"1"), (QUEUE, b"2")]))
    claim, _ = apply(store, Claim(QUEUE, 100, ["a"])).items["a"]
    assert apply(store, Claim(QUEUE, 100, ["a"])).items == {"a": (claim, b"1")}
    store.advance_wall(1_099)
    assert apply(store, Claim(QUEUE, 100, renewals=[claim, "a", "b"])).lost == ["b"]
    store.advance_wall(1_198)
    assert values(store) == [b"2"]
    store.advance_wall(1_199)
    late = apply(store, Claim(QUEUE, 100, ["b"], [ClaimOutcome(claim, "done")]))
    assert (late.lost, late.items) == ([claim], {"b": (f"b{claim[1:]}~lost", b"1")})


def test_more_timers_than_one_step_ends_join_in_order_after_any_key() -> None:
    store, items = new_store(), [b"%05d" % number for number in range(2 * EXPIRED_KEYS_MAX + 1)]
    apply(store, Put(QUEUE + "by hand", b"first"))
    writes = {f"{state_prefix(QUEUE, 'delayed')}{item.decode()}/": item for item in items}
    apply(store, TimedCommit(writes={**writes}, expiries=dict.fromkeys(writes, 1)))
    for _ in range(3):
        store.advance_wall(1_001)
    assert values(store) == [b"first", *items]
    assert max(len(key) for key, _ in store.keyspace.pairs(prefix_span(b"r"))) < 100


@pytest.mark.parametrize("seed", range(3))
def test_no_item_is_lost_or_doubled_whatever_its_key(seed: int) -> None:
    rng, store, waiting, claims = random.Random(seed), new_store(), Counter[bytes](), dict[str, bytes]()
    ends = ["", "a", "a~lost", "~failures=3", "a/b", "\ufffdxff", "\U0010ffff" * 500, "z" * 2_030]
    for step in range(150):
        key, item = QUEUE + rng.choice(ends), b"%d" % step
        if store.keyspace.stored(key_bytes(key)) is None:
            apply(store, Put(key, item))
            waiting[item] += 1
        how: Any = rng.choice(["done", "give_back", "retry", "set_aside"])
        endings = [
            ClaimOutcome(claim, how, rng.choice([0, 30])) for claim in rng.sample([*claims][-5:], min(1, len(claims)))
        ]
        result = apply(store, Claim(QUEUE, 50, [f"t{step}"] * rng.randrange(3), endings))
        waiting -= Counter(claims[one.claim] for one in endings if how == "done" and one.claim not in result.lost)
        claims.update(result.items.values())
        store.advance_wall(store.wall_ms + rng.randrange(20))
        states: Any = "delayed", "claimed", "failed"
        prefixes = QUEUE, *(state_prefix(QUEUE, state) for state in states)
        assert Counter(value for prefix in prefixes for value in values(store, prefix)) == waiting
    assert max(len(key) for key, _ in store.keyspace.pairs(prefix_span(b"r"))) <= KEY_BYTES_MAX


def test_an_answer_stays_small_and_says_that_items_are_left() -> None:
    store = new_store()
    for _ in range(3):
        apply(store, Commit(appends=[(QUEUE, b"1" * 1_200_000)]))
    result = apply(store, Claim(QUEUE, 100, ["a", "b", "c"]))
    assert ([*result.items], result.drained, len(values(store))) == (["a"], [], 2)


@pytest.mark.parametrize(
    "claim",
    [
        Claim("q/", 1, ["a"]),
        Claim(QUEUE[:-2], 1, ["a"]),
        Claim(QUEUE, 0, ["a"]),
        Claim(QUEUE, 1 << 62, ["a"]),
        Claim(QUEUE, 1, ["a/b"]),
        Claim(QUEUE, 1, ["a"] * (CLAIMS_MAX + 1)),
        Claim(QUEUE, 1, ["a"], [ClaimOutcome("x/", "retry", -1)]),
        Claim(QUEUE, 1, ["a"], [ClaimOutcome("x/", "set_aside", 0, "e" * 1_001)]),
    ],
)
def test_a_bad_claim_changes_nothing_alone_or_in_a_commit(claim: Claim) -> None:
    store = new_store()
    apply(store, Commit(appends=[(QUEUE, b"1")]))
    for command in (claim, TimedCommit(writes={"k": b""}, claims=[claim])):
        assert (apply(store, command).code, store.revision) == ("bad_request", 1)


def delete_prefix(store: KeyValueStore, prefix: str) -> None:
    store.apply(encode(etcd.DeleteRangeRequest(*prefix_span(prefix.encode()))))


def finish_steps(store: KeyValueStore) -> None:
    while store.keyspace.sweeps or store.has_overdue:
        store.advance(store.time_ms + 1)
        store.advance_wall(store.wall_ms)


def test_a_commit_cannot_carry_a_claim_out_of_an_instance_that_is_being_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = new_store()
    apply(store, Commit(appends=[(QUEUE, b"1")] * 3))
    claim, _ = apply(store, Claim(QUEUE, 100, ["a", "b", "c"])).items["c"]
    monkeypatch.setattr(etcd, "VISITS_MAX", 1)
    delete_prefix(store, "replicated/c/i/")
    result = apply(store, TimedCommit(claims=[Claim(QUEUE, 100, endings=[ClaimOutcome(claim, "give_back")])]))
    finish_steps(store)
    assert (type(result), len(store)) == (CommitConflict, 0)


def test_a_delete_that_waits_for_due_items_spares_the_next_write() -> None:
    """It had nothing to remove, so the write has the revision that it would have had."""
    store = new_store()
    writes: Any = {f"{state_prefix(QUEUE, 'delayed')}{number}/": b"1" for number in range(EXPIRED_KEYS_MAX + 1)}
    apply(store, TimedCommit(writes=writes, expiries=dict.fromkeys(writes, 1)))
    store.advance_wall(1_001)
    delete_prefix(store, "replicated/c/other/")
    apply(store, Put("replicated/c/other/new", b"kept"))
    finish_steps(store)
    assert values(store, "replicated/c/other/") == [b"kept"]


@pytest.mark.parametrize("is_in_txn", [False, True])
def test_no_due_item_returns_to_an_instance_that_was_deleted(is_in_txn: bool) -> None:
    store = new_store()
    writes: Any = {f"{state_prefix(QUEUE, 'delayed')}{number}/": b"1" for number in range(EXPIRED_KEYS_MAX + 1)}
    apply(store, TimedCommit(writes=writes, expiries=dict.fromkeys(writes, 1)))
    store.advance_wall(1_001)
    delete = etcd.DeleteRangeRequest(*prefix_span(b"replicated/c/i/"))
    store.apply(encode(etcd.TxnRequest(success=[etcd.RequestOp(request_delete_range=delete)]) if is_in_txn else delete))
    apply(store, Put(QUEUE + "new", b"kept"))
    finish_steps(store)
    assert values(store, "replicated/") == [b"kept"]


def test_an_item_that_a_large_delete_spares_becomes_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    store, delayed = new_store(), state_prefix(QUEUE, "delayed")
    writes: Any = {delayed + "a/": b"1", delayed + "b/": b"2", delayed + "c/": b"3"}
    apply(store, TimedCommit(writes=writes, expiries=dict.fromkeys(writes, 1)))
    monkeypatch.setattr(etcd, "VISITS_MAX", 1)
    delete_prefix(store, "replicated/")
    apply(store, Put(delayed + "c/", b"later"))
    store.advance_wall(1_001)
    finish_steps(store)
    assert values(store, "replicated/") == [b"later"]


@pytest.mark.parametrize("state", ["delayed", "claimed"])
def test_an_item_that_will_become_ready_needs_the_right_to_its_queue(state: Any) -> None:
    """Else a right to the waiting items alone could write any row of the instance."""
    key, side = state_prefix(QUEUE, state) + "a/row", "replicated/c/i/~queue/"
    commit = TimedCommit(writes={key: b"1"}, expiries={key: 1})
    assert QUEUE in missing_right("write", [side], "write", keys_in(commit))
    assert missing_right("write", [side, QUEUE], "write", keys_in(commit)) == ""
    assert missing_right("read", [side], "read", [key]) == ""


def test_a_full_store_lets_consumers_finish() -> None:
    claim = Claim(QUEUE, 100, ["b"], [ClaimOutcome("a/", "set_aside", 0, "why")], ["c"])
    for command in (claim, TimedCommit(writes={state_prefix(QUEUE, "claimed") + "a/": None}, claims=[claim])):
        assert without_additions(RAW + encode(command)) == RAW + encode(command)
    assert without_additions(RAW + encode(TimedCommit(writes={"k": b""}, expiries={"k": 1}))) == RAW + OVER_QUOTA


def test_claims_keep_what_they_have_left_across_the_rise_to_level_5_and_a_snapshot() -> None:
    """From then on the wall time ends none. They return in steps."""
    old, count = new_store(), EXPIRED_KEYS_MAX + 1
    applier = Applier(SessionMachine(old))
    applier.enter(4)
    apply(old, Commit(appends=[(QUEUE, b"1")] * count))
    for number in range(count):
        apply(old, Claim(QUEUE, 100, [str(number)]))
    old.advance(5)
    old.advance_wall(1_040)
    applier.apply([(encode_configuration(Configuration((), 5).encode()), 2, 1)])
    store = KeyValueStore()
    store.at_cluster_level(5)
    store.restore(old.snapshot())
    key = store.keyspace.stored_values.timers.ended_claims(65, 1)
    assert etcd_result(store.read(encode(etcd.DeadlinesRequest(key)))).deadlines == [1_100]
    for time_ms, ready, end_ms in (64, 0, 65), (65, count - 1, 65), (65, count, None):
        store.advance(time_ms)
        store.advance_wall(1 << 40)
        assert (len(values(store)), store.next_end_ms, store.next_deadline_ms) == (ready, end_ms, None)
