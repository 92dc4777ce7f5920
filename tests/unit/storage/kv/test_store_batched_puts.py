"""Puts of one request are applied together, with the results and the state that they have one by one."""

from random import Random

import pytest

from storage.envelope import OPEN, RAW, SESSION
from storage.kv.messages.protocol import VALUE_BYTES_MAX, PutMany, delete, encode, grant, put, put_many, revoke, watch
from storage.kv.store import KeyValueStore
from storage.sessions import SessionLimits, SessionMachine
from transport.protocol import NONCE_BYTES, SessionCommands, encode_commands

KEYS = ["a", "b", "ä", "\ufffdxff", *(f"key/{number}" for number in range(700))]
OTHERS = [
    put("a", b"leased", 1),
    put("b", b"no such lease", 999),
    put("", b""),
    put("k" * 600, b"long, and taken"),
    put("ä" * 1100, b"too long"),
    put("a", bytes(VALUE_BYTES_MAX + 1)),
    encode(PutMany([], [])),
    encode(PutMany(["a", "a"], [b"1", b"2"])),
    encode(PutMany(["a", "b"], [b"1"])),
    put_many(dict.fromkeys(KEYS[:129], b"")),
    delete("a"),
    put("a", b"") + b"more",
    b"",
]


class OneByOne(KeyValueStore):
    """A subclass gets each command alone."""

    apply_puts = None


def opened(store, level, limits=None):
    """Sessions around a store that has lease 1, and a session's id."""
    machine = SessionMachine(store, limits)
    machine.at_cluster_level(level)
    machine.apply(RAW + grant(60_000))
    return machine, machine.apply(OPEN + bytes(NONCE_BYTES))[1:]


def some_command(rng):
    """Mostly a put, often of a key that was put just before."""
    if rng.random() < 0.03:
        return rng.choice(OTHERS)
    keys, value = rng.sample(rng.choice([KEYS[:5], KEYS]), 4), rng.randbytes(rng.randrange(9))
    return rng.choice([put(keys[0], value), put_many(dict.fromkeys(keys, value))])


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("level", [1, 2])
@pytest.mark.parametrize("limits", [None, SessionLimits(sequences_max=30), SessionLimits(session_bytes_max=2_000)])
def test_batched_puts_give_the_results_and_state_of_single_ones(level, limits):
    """Also with other commands among them, with copies, with gaps, and in a session that is nearly full."""
    rng = Random(level)
    (quick, session), (plain, _) = opened(KeyValueStore(), level, limits), opened(OneByOne(), level, limits)
    end = 50
    for _ in range(400):
        commands = [some_command(rng) for _ in range(rng.randrange(6, 20))]
        first = end + rng.choice([0, 0, 0, 0, -1, -25, 3])
        request = SESSION + encode_commands(SessionCommands(session, end - rng.randrange(20), first, commands))
        assert quick.apply(request) == plain.apply(request)
        end = max(end, first + len(commands))

    for query in (watch("", 0, is_prefix=True), watch("a", 0)):
        assert quick.read(RAW + query) == plain.read(RAW + query)
    assert quick.apply(RAW + revoke(1)) == plain.apply(RAW + revoke(1))
    assert quick.inner.keyspace.size == plain.inner.keyspace.size
    assert list(quick.snapshot()) == list(plain.snapshot())


def test_each_put_of_a_request_gets_its_own_revision():
    """Also where all of them write the same key."""
    machine, session = opened(KeyValueStore(), 2)
    request = SESSION + encode_commands(SessionCommands(session, 1, 1, [put("a", b"1")] * 200))

    machine.apply(request)

    assert machine.inner.revision == 200
