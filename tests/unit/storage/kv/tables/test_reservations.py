"""Neither a call nor the consumers of a queue can shut the other out."""

import pytest

from storage.kv.messages import protocol as kv
from storage.kv.messages.claim_protocol import Claim, ClaimOutcome
from storage.kv.messages.commit_protocol import Commit, CommitConflict, Ticket, TimedCommit
from storage.kv.state import claims
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from transport.frozen_texts import QUEUE_RESERVED

QUEUE, END, TURNS = (f"replicated/c/i/{name}" for name in ("q/", "q0", "~turns"))
REFUSED = kv.Failed("conflict", QUEUE_RESERVED)


@pytest.fixture
def store():
    """A queue with ten ready items. The token `held` has a further one."""
    made = KeyValueStore()
    made.at_cluster_level(5)
    apply(made, Commit(appends=[(QUEUE, b"1")] * 11))
    take(made, "held")
    return made


def apply(store, command):
    return kv.decode_result(store.apply(kv.encode(command)))


def take(store, *tokens, **more):
    return apply(store, Claim(QUEUE, 60_000, [*tokens], **more))


def submit(store, length, owner=1):
    """Commit an append that has read this length."""
    return apply(
        store, Commit(1, counts=[(QUEUE, END, length)], appends=[(QUEUE, b"2")], ticket=Ticket(TURNS, owner, 1_000))
    )


def test_consumers_wait_for_a_call_that_has_lost_on_the_length(store):
    submit(store, 11)
    assert take(store, "a") == REFUSED
    in_commit = apply(store, TimedCommit(claims=[Claim(QUEUE, 1_000, ["b"])]))
    assert (in_commit.items, in_commit.drained) == ({}, [])
    assert isinstance(submit(store, 10), kv.Changed)
    assert store.keyspace.stored(TURNS.encode()) is None
    assert take(store, "a").items


def test_consumers_pass_over_a_reservation_at_level_4(store):
    store.at_cluster_level(4)
    submit(store, 11)
    assert take(store, "a").items


def test_renewals_endings_and_repeated_takes_never_wait(store):
    submit(store, 11)
    assert take(store, "a", renewals=["held"]).lost == []
    [(claim, _)] = take(store, "held", "a").items.values()
    assert take(store, "a", endings=[ClaimOutcome(claim, "done")]).lost == []
    assert take(store, renewals=["held"]).lost == ["held"]


def test_a_dead_caller_holds_up_one_queue_until_its_reservation_runs_out(store):
    apply(store, Commit(appends=[("replicated/c/i/r/", b"1")]))
    submit(store, 11)
    assert take(store, "a") == REFUSED
    assert apply(store, Claim("replicated/c/i/r/", 1_000, ["a"])).items
    store.advance(1_000)
    assert take(store, "a").items
    assert store.keyspace.stored(TURNS.encode()) is None


def test_consumers_get_a_turn_as_long_as_their_wait_before_later_calls(store):
    submit(store, 11)
    assert take(store, "a") == REFUSED
    submit(store, 11, owner=2)
    store.advance(100)
    submit(store, 10)
    assert take(store, "a").items
    assert submit(store, 11, owner=2) == CommitConflict(100)
    store.advance(199)
    assert take(store, "b").items
    store.advance(200)
    assert take(store, "c") == REFUSED
    assert isinstance(submit(store, 9, owner=2), kv.Changed)


def test_a_call_that_keeps_losing_lets_the_consumers_through(store):
    submit(store, 11)
    assert take(store, "a") == REFUSED
    store.advance(250)
    assert submit(store, 11) == CommitConflict(250)
    assert take(store, "a").items


def ready(store):
    return b"".join(value_of(record) for _, record in store.keyspace.stored_values.pairs(QUEUE.encode(), END.encode()))


def come_due(store, items):
    for item in items:
        key = f"{claims.state_prefix(QUEUE, 'delayed')}{item}/"
        apply(store, TimedCommit(writes={key: item.encode()}, expiries={key: 1}))
        store.advance_wall(store.wall_ms + 1)


@pytest.mark.parametrize("level", [4, 5])
@pytest.mark.parametrize("how", ["give_back", "retry", "lapse"])
def test_an_item_that_comes_back_waits_for_a_call_from_level_5_on_and_keeps_its_place(store, how, level):
    store.at_cluster_level(level)
    claim, _ = apply(store, Claim(QUEUE, 5, ["a"])).items["a"]
    submit(store, 11)
    if how != "lapse":
        take(store, endings=[ClaimOutcome(claim, how)])
    store.advance(5)
    store.advance_wall(5)
    assert isinstance(submit(store, 9), kv.Changed if level == 5 else CommitConflict)
    assert take(store, "a").items["a"][0] == claim + {"give_back": "", "retry": "~failures=1", "lapse": "~lost"}[how]


@pytest.mark.parametrize("fate", ["wins", "loses", "dies"])
def test_due_items_wait_for_one_run_of_one_call_and_keep_their_order(store, fate):
    submit(store, 11)
    store.restore(store.snapshot())
    come_due(store, "cab")
    store.advance(500)
    submit(store, 11, owner=2)
    assert ready(store) == b"1" * 10
    if fate == "dies":
        store.advance(1_003)
        store.advance_wall(1_003)
    else:
        submit(store, 10 if fate == "wins" else 11)
    assert ready(store)[10:] == (b"2cab" if fate == "wins" else b"cab")


def test_more_items_than_can_be_held_back_join_in_order(store, monkeypatch):
    monkeypatch.setattr(claims, "HELD_BACK_MAX", 2)
    submit(store, 11)
    come_due(store, "cab")
    assert ready(store)[10:] == b"cab"
