"""What commands mean at a level never changes: servers of the release that brought it apply the same log.

tests/releases/make_level.py has asked that release.
"""

from __future__ import annotations

import lzma
from collections import Counter
from typing import Any

import msgspec
import pytest

from storage.envelope import RAW
from storage.kv.messages.protocol import COMMANDS, Put, commands_at, encode
from storage.kv.state import history
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from storage.sessions import SessionMachine
from tests.releases.make_level import advance
from tests.unit.project.sources import ROOT
from tests.unit.storage.kv.harness import apply, code

LEVELS = range(1, LEVEL + 1)


def kept(level: int) -> tuple[list[tuple[int, bytes, bytes]], bytes]:
    """Time, command and result of each step, and the snapshot behind the last."""
    file = ROOT / "tests" / "releases" / f"level-{level}.xz"
    steps, snapshot = msgspec.msgpack.decode(lzma.decompress(file.read_bytes()))
    return steps, snapshot


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
def test_a_command_does_what_it_did(level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each has the same result, and all of them leave the same state, byte by byte.

    Where this fails, servers of two releases would come apart: what is to be new takes a new command, and a new level.
    """
    # How a server drops its history is its own choice, but the bytes of a snapshot show it.
    monkeypatch.setattr(history, "REMOVALS_PER_STEP", 16_384)
    machine = SessionMachine(KeyValueStore())
    machine.at_cluster_level(level)
    steps, snapshot = kept(level)
    for time_ms, command, result in steps:
        advance(machine, level, time_ms)
        assert machine.apply(command) == result, command
    if level < 6:
        assert b"".join(machine.snapshot()) == snapshot
    else:  # How keys lie in pages is each server's own.
        loaded, store_at = SessionMachine(KeyValueStore()), snapshot.index(b"QKV7" if level < 8 else b"QKV8")
        loaded.restore([snapshot[:store_at], snapshot[store_at:]])
        loaded.at_cluster_level(level)
        assert [*machine.compared_state()] == [*loaded.compared_state()]


@pytest.mark.parametrize("level", LEVELS)
def test_every_command_is_among_them(level: int) -> None:
    """With an effect, not only refused: a new command without a new level is found out here."""
    done = Counter[Any]()
    for _, command, result in kept(level)[0]:
        if command[:1] == RAW and msgspec.msgpack.decode(result[1:])[0] not in ("failed", "e.refusal"):
            done[msgspec.msgpack.decode(command[1:])[0]] += 1
    known = {new.__struct_config__.tag for since in range(1, level + 1) for new in COMMANDS.get(since, ())}
    assert {name for name, count in done.items() if count > 20} == known


def test_no_later_command_drops_what_it_does_not_know() -> None:
    """Those of 0.1.0 do, and have to go on doing so; all others refuse a field too many."""
    forgiving = {new for more in COMMANDS.values() for new in more if not new.__struct_config__.forbid_unknown_fields}
    assert Put in forgiving
    assert forgiving < set(COMMANDS[1])


def test_what_is_of_a_later_level_is_refused_until_then(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the words of a server that has never heard of it."""

    class Touch(msgspec.Struct, tag="touch", array_like=True, forbid_unknown_fields=True):
        key: str

    store = KeyValueStore()
    unheard_of = apply(store, encode(Touch("k")))
    monkeypatch.setitem(COMMANDS, LEVEL + 1, (Touch,))
    store.at_cluster_level(LEVEL)
    assert apply(store, encode(Touch("k"))) == unheard_of
    assert code(unheard_of) == "bad_request"
    assert msgspec.msgpack.decode(encode(Touch("k")), type=commands_at(LEVEL + 1)) == Touch("k")
