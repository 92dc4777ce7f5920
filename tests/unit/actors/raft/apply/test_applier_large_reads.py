"""Large reads take turns with everything else that a server has to do: each turn answers about a megabyte of them."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.raft.apply.applier import PUT_OFF_MAX, QUIET_TURNS, READ_BYTES_PER_TURN, Applier
from actors.raft.core.messages import Propose, Read
from storage.envelope import RAW, wrap_queries
from storage.kv.messages.protocol import get, list_keys, put, watch
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from tests.unit.actors.raft.actor_harness import House, house
from tests.unit.actors.runtime.virtual_time import story
from transport.protocol import LINEARIZABLE, STALE

KEYS = 16
VALUE = bytes(READ_BYTES_PER_TURN // KEYS)
LISTS = range(100, 130)


async def fill(built: House) -> None:
    """Keys that have a megabyte together."""
    built.stage.tell("raft", Propose([(key, RAW + put(f"k{key:02}", VALUE)) for key in range(KEYS)]))
    await built.pass_time(1.0)


@pytest.mark.parametrize("consistency", [LINEARIZABLE, STALE])
@story
async def test_a_crowd_that_lists_lets_a_write_through(tmp_path: Path, consistency: str) -> None:
    """Thirty clients list a megabyte each, and one puts: the put waits for a few of the lists, not for all."""
    async with house(tmp_path, has_sessions=True) as built:
        await fill(built)

        built.stage.tell("raft", Read([(key, RAW + list_keys(), consistency) for key in LISTS]))
        built.stage.tell("raft", Propose([(1, RAW + put("small", b"v"))]))
        await built.pass_time(1.0)

    order = [key for results in built.heard for key, _, _ in results.batch]
    sizes = [sum(len(result) for _, _, result in results.batch) for results in built.heard]
    assert set(LISTS) <= set(order), "every list was answered"
    assert max(sizes) < 2 * READ_BYTES_PER_TURN + KEYS * 100, "no turn made more than a megabyte and an answer"
    assert order.index(1, KEYS) < order.index(LISTS[10])


@story
async def test_answers_keep_the_order_of_their_queries(tmp_path: Path) -> None:
    """A client that follows changes takes an earlier answer for lost when a later one comes: none may overtake another.

    Large or small; only lists, by which nobody follows anything, let others go first.
    """
    async with house(tmp_path, has_sessions=True) as built:
        await fill(built)

        for key in LISTS:
            built.stage.tell(
                "raft", Read([(key, RAW + watch("", after=0 if key % 2 else 10**6, is_prefix=True), STALE)])
            )
        await built.pass_time(1.0)

    order = [key for results in built.heard for key, _, _ in results.batch]
    assert [key for key in order if key in LISTS] == [*LISTS]


@story
async def test_a_watch_of_a_key_called_list_is_no_list(tmp_path: Path) -> None:
    """Its answer keeps its place among those of other watches."""
    async with house(tmp_path, has_sessions=True) as built:
        for key in LISTS:
            name = "list" if key % 2 else "other"
            built.stage.tell("raft", Read([(key, RAW + watch(name, after=0, is_prefix=False), STALE)]))
        built.stage.tell("raft", Propose([(1, RAW + put("small", b"v"))]))
        await built.pass_time(1.0)

    order = [key for results in built.heard for key, _, _ in results.batch]
    assert [key for key in order if key in LISTS] == [*LISTS]


@story
async def test_a_get_goes_past_lists_that_wait(tmp_path: Path) -> None:
    """A client that asks for one key does not wait for thirty pages."""
    async with house(tmp_path, has_sessions=True) as built:
        await fill(built)

        built.stage.tell("raft", Read([(key, RAW + list_keys(), LINEARIZABLE) for key in LISTS]))
        built.stage.tell("raft", Read([(1_000, RAW + get("k01"), LINEARIZABLE)]))
        await built.pass_time(1.0)

    order = [key for results in built.heard for key, _, _ in results.batch if key in (*LISTS, 1_000)]
    assert set(order) == {*LISTS, 1_000}
    assert order.index(1_000) < 3


@pytest.mark.parametrize("together", [False, True])
@story
async def test_a_get_goes_past_large_values_that_wait(tmp_path: Path, *, together: bool) -> None:
    """Thirty clients get a megabyte each: who asks for a few bytes waits for a few of them, and so does a put."""
    async with house(tmp_path, has_sessions=True) as built:
        built.stage.tell("raft", Propose([(1, RAW + put("large", bytes(1_000_000))), (2, RAW + put("small", b"v"))]))
        await built.pass_time(1.0)
        large = wrap_queries([get("large")]) if together else RAW + get("large")

        built.stage.tell("raft", Read([(key, large, LINEARIZABLE) for key in LISTS]))
        built.stage.tell("raft", Read([(1_000, RAW + get("small"), LINEARIZABLE)]))
        built.stage.tell("raft", Propose([(1_001, RAW + put("small", b"w"))]))
        await built.pass_time(1.0)

    order = [key for results in built.heard for key, _, _ in results.batch if key >= LISTS[0]]
    assert set(order) == {*LISTS, 1_000, 1_001}
    assert order.index(1_000) < 5
    assert order.index(1_001) < 5


def test_small_gets_that_never_end_do_not_keep_a_large_one_waiting() -> None:
    """Others may read a megabyte in every turn: it lets some of these go first."""
    store = KeyValueStore()
    store.apply(put("large", bytes(READ_BYTES_PER_TURN // 2)))
    store.apply(put("small", bytes(READ_BYTES_PER_TURN // 20)))
    applier = Applier(SessionMachine(store))
    turns = 0
    applier.read_now((1, RAW + list_keys()))
    while applier.has_due and turns < 5 * PUT_OFF_MAX:
        turns += 1
        for key in range(40):
            applier.read_now((key + 10, RAW + get("small")))
        applier.read_on()
        if 1 in [key for key, _, _ in applier.take_answers()]:
            break

    assert turns <= PUT_OFF_MAX + 1


@story
async def test_writes_that_never_end_do_not_keep_a_list_waiting(tmp_path: Path) -> None:
    """A list lets a few turns with writes go first, and then has its own."""
    async with house(tmp_path, has_sessions=True) as built:
        await fill(built)

        built.stage.tell("raft", Read([(1_000, RAW + list_keys(), LINEARIZABLE)]))
        for key in range(2_000, 2_000 + 5 * PUT_OFF_MAX):
            built.stage.tell("raft", Propose([(key, RAW + put("small", b"v"))]))
            await built.pass_time(0)
        waited = [key for results in built.heard for key, _, _ in results.batch if key >= 1_000].index(1_000)

    assert waited <= 2 * PUT_OFF_MAX


def test_a_list_waits_while_a_write_is_on_its_way() -> None:
    """Turns without a write are no rest yet: it may be at the others, and its answers must find nobody reading."""
    applier = Applier(SessionMachine(KeyValueStore()))
    applier.read_now((1, RAW + list_keys()))
    for applier.quiet_turns in range(QUIET_TURNS):
        applier.read_on()
    assert applier.take_answers() == []

    applier.quiet_turns = QUIET_TURNS
    applier.read_on()

    assert len(applier.take_answers()) == 1
    assert not applier.has_due
