"""What may differ between sound replicas is in no digest."""

from __future__ import annotations

from unittest import mock

from storage.digests import StateDigest, compared_result
from storage.envelope import OPEN, RAW, SESSION
from storage.kv import store as kv
from storage.kv.messages.protocol import Failed, encode, put
from storage.kv.state import history
from storage.sessions import SessionMachine
from transport.protocol import NONCE_BYTES, Failure, SessionCommands, encode_commands, encode_outcomes


def store() -> SessionMachine:
    """An empty store with sessions."""
    machine = SessionMachine(kv.KeyValueStore())
    machine.at_cluster_level(3)
    return machine


def finished(digest: StateDigest) -> bytes:
    """The digest after all its steps."""
    while not (value := digest.step()):
        pass
    return value


def test_a_restored_store_equals_a_replayed_one_that_is_written_to_meanwhile() -> None:
    """They know different parts of the history, and the digest takes several steps."""
    replayed, restored = store(), store()
    for number in reversed(range(600)):
        replayed.apply(RAW + put(f"k{number}", bytes(1000)))
    with mock.patch.object(history, "TAIL_CHANGES_MAX", 2):
        restored.restore(replayed.snapshot())
    digest = StateDigest(replayed)
    assert digest.step() is None
    replayed.apply(RAW + put("k99", b"later"))
    assert finished(digest) == finished(StateDigest(restored)) != finished(StateDigest(replayed))


def test_the_words_of_an_error_are_not_compared_but_its_code_is() -> None:
    """Neither in a result nor in the session that remembers it."""
    results, states = [], []
    for failed in (Failed("bad_request", "old words"), Failed("bad_request", "new"), Failed("conflict", "new")):
        machine = store()
        session = machine.apply(OPEN + bytes(NONCE_BYTES))[1:]
        with mock.patch.object(kv, "_undecodable", return_value=encode(failed)):
            result = machine.apply(SESSION + encode_commands(SessionCommands(session, 1, 1, [b"?"])))
        results.append(compared_result(result))
        states.append(finished(StateDigest(machine)))
    assert results[0] == results[1] != results[2]
    assert states[0] == states[1] != states[2]
    raised = (SESSION + encode_outcomes([Failure(f"the state machine raised at 0x{at}")]) for at in (1, 2))
    assert len({*map(compared_result, raised)}) == 1
