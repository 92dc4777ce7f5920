"""When a snapshot of our own is due, and what becomes of one that finds no room."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from actors.config import RaftTiming
from actors.raft.apply.applier import Applier
from actors.raft.snapshot_tasks import DAY_S, LOOK_PERIOD_S, PAUSE_AFTER_FAILURE_S, SnapshotMaker, _next_chunk
from actors.runtime.actor import Context
from storage.backup.restorable_store import LARGE_BYTES, RestorableStore
from storage.backup.staging import BeginUpload, CommitUpload, StorePlan, UploadPart
from storage.backup.store_draft import PartContent
from storage.disk.raft_messages import SnapshotSave
from storage.envelope import RESTORE
from storage.kv.store import KeyValueStore
from storage.state_machine import StateMachine
from tests.unit.actors.raft.core_harness import Stage
from transport.protocol import encode_payload


class FakeContext:
    """Time, and what was spawned; nothing of it runs."""

    def __init__(self) -> None:
        self.time = 1000.0
        self.spawned = 0
        self.answers = []

    def reply(self, asker, answer) -> None:
        """Keep the answer."""
        self.answers.append(answer.value)

    def now(self) -> float:
        """The time."""
        return self.time

    def spawn(self, work: object, *, name: str) -> None:
        """Count, and forget."""
        self.spawned += 1
        work.close()  # type: ignore[attr-defined]


class Empty(StateMachine):
    """A state machine without a state."""

    def apply(self, command: bytes) -> bytes:
        return b""

    def read(self, query: bytes) -> bytes:
        return b""

    def snapshot(self) -> Iterable[bytes]:
        return [b"state"]

    def restore(self, chunks: Iterable[bytes]) -> None:
        return None


def bench(snapshot_size: int, keys=None) -> tuple[SnapshotMaker, FakeContext, Applier]:
    """A snapshot maker with a last snapshot of this size at index 1."""
    core = Stage(voters=1)["s0"].core
    last = core.state.snapshot
    assert last is not None
    core.state.snapshot = SnapshotSave(1, 0, last.configuration, [], 1, 0, discard_log=False, size=snapshot_size)
    context, applier = FakeContext(), Applier(Empty())
    timing = RaftTiming(snapshot_entries=100, snapshot_bytes=10_000)
    made: Context = context  # type: ignore[assignment]
    return SnapshotMaker(made, core, applier, timing, lambda: keys), context, applier


def keys_of(size: int):
    return SimpleNamespace(snapshot_bytes=size, charged_bytes=size, indexes=SimpleNamespace(building={}))


def upload(applier: Applier, size: int) -> RestorableStore:
    """A store that has all of a restore but its commit."""
    applier.replace(machine := RestorableStore(KeyValueStore()), 2, 6)
    part = encode_payload(PartContent([b"a"], [bytes(size)]))
    for step in BeginUpload(1, "KeyValueStore", 1, 0, StorePlan("replace", 0, 1, 1)), UploadPart(1, 0, part):
        machine.apply(RESTORE + encode_payload(step))
    applier.bytes_since_snapshot = size
    return machine


def test_a_small_state_is_due_by_entries_or_bytes() -> None:
    """Whichever comes first."""
    maker, context, applier = bench(snapshot_size=0)
    applier.applied = 100
    maker.make_if_due()
    assert context.spawned == 0
    applier.applied = 101
    maker.make_if_due()
    assert context.spawned == 1

    maker, context, applier = bench(snapshot_size=0)
    applier.applied, applier.bytes_since_snapshot = 3, 10_000
    maker.make_if_due()
    assert context.spawned == 1


def test_a_large_state_is_not_written_anew_for_a_few_entries() -> None:
    """Only when the log has grown to half its size, the overhead of entries included: else a server with a large state
    and small writes would write nothing but snapshots."""
    maker, context, applier = bench(snapshot_size=1_000_000)
    applier.applied, applier.bytes_since_snapshot = 1_001, 200_000
    maker.make_if_due()
    assert context.spawned == 0

    applier.applied, applier.bytes_since_snapshot = 1_501, 200_000
    maker.make_if_due()
    assert context.spawned == 1


@pytest.mark.parametrize(("limit", "snapshots"), [(8_000_000, 0), (400_000, 1)])
def test_a_restore_stays_in_the_log_unless_memory_is_short(limit, snapshots, monkeypatch) -> None:
    monkeypatch.setattr("actors.raft.snapshot_tasks.memory_limit", lambda: limit)
    maker, context, applier = bench(snapshot_size=0)
    upload(applier, 100_000)

    maker.make_if_due()

    assert context.spawned == snapshots


def test_a_large_restore_is_saved_and_its_draft_freed_however_short_the_log_is() -> None:
    maker, context, applier = bench(snapshot_size=1_000_000)
    machine = upload(applier, LARGE_BYTES)
    maker.tick()
    assert context.spawned == 0

    assert machine.apply(RESTORE + encode_payload(CommitUpload(1, replace=True))) == RESTORE + b"0"
    maker.tick()

    assert (context.spawned, machine.leftovers) == (2, [])


def test_a_state_that_may_have_shrunk_is_written_anew_once_a_day() -> None:
    """A store that was emptied and is hardly written to any more would otherwise keep its largest snapshot for ever."""
    maker, context, applier = bench(snapshot_size=1_000_000)
    applier.applied = 2
    context.time += DAY_S - 1
    maker.make_if_due()
    assert context.spawned == 0

    context.time += 1
    maker.make_if_due()
    assert context.spawned == 1

    maker.in_progress = None
    applier.applied = 3
    maker.make_if_due()
    assert context.spawned == 1


def test_none_is_made_on_the_way_through_a_long_log() -> None:
    """After a start: the server is waited for, and would make another one soon."""
    maker, context, applier = bench(snapshot_size=0)
    applier.applied = 1_000
    maker._core.state.engine.restart_at(1_101)
    maker.make_if_due()
    assert context.spawned == 0

    applier.applied = 1_001
    maker.make_if_due()
    assert context.spawned == 1


def test_a_state_machine_that_cannot_make_a_snapshot_does_not_take_the_server_down() -> None:
    """It is said why, at once or in the midst of it, and it is tried again after a while."""
    maker, context, applier = bench(snapshot_size=0)

    def fails() -> Iterable[bytes]:
        raise ValueError("boom")

    applier.machine.snapshot = fails  # type: ignore[method-assign]
    applier.applied = 500
    maker.make_if_due()
    maker.make_if_due()
    assert context.spawned == 0
    assert _next_chunk(map(int, ["7", "x"])) == (7, "")  # type: ignore[arg-type, comparison-overlap]
    assert _next_chunk(map(int, ["x"]))[1].startswith("the state machine raised ValueError: ")  # type: ignore[arg-type]

    del applier.machine.snapshot
    context.time += PAUSE_AFTER_FAILURE_S
    maker.make_if_due()
    assert context.spawned == 1


def test_a_snapshot_that_found_no_room_is_not_tried_at_every_entry() -> None:
    """But again after a while."""
    maker, context, applier = bench(snapshot_size=0)
    applier.applied = 500
    maker.give_up(500, "the disk is full")
    maker.make_if_due()
    assert context.spawned == 0

    context.time += PAUSE_AFTER_FAILURE_S
    maker.make_if_due()
    assert context.spawned == 1


def finish(maker: SnapshotMaker, index: int) -> None:
    """The snapshot in the making reaches the disk."""
    maker.in_progress = None
    maker._core.state.snapshot = replace(maker._core.state.snapshot, index=index)
    maker.written()


@pytest.mark.parametrize("applied", [5, 9])
def test_a_request_is_not_answered_with_a_snapshot_that_began_before(applied: int) -> None:
    """Nor with one that lacks entries which the leader has committed, and this server has yet to apply."""
    maker, context, applier = bench(snapshot_size=0)
    applier.applied = 3
    maker.make()
    applier.applied = applied
    maker.make_for("operator", 9)
    finish(maker, 3)
    assert (context.answers, context.spawned) == ([], 2 if applied == 9 else 1)

    applier.applied = 9
    maker.make_if_due()
    finish(maker, 9)
    assert (context.answers, context.spawned) == ([{"ok": True, "index": 9, "reason": ""}], 2)


@pytest.mark.parametrize(
    ("snapshot", "saved", "logged", "left", "is_due"),
    [
        pytest.param(100, 100, 0, 40, True, id="most keys deleted"),
        pytest.param(0, 0, 50, 0, True, id="put and deleted since the snapshot"),
        pytest.param(100, 100, 0, 70, False, id="some keys deleted"),
        pytest.param(0, 0, 50, 50, False, id="grown"),
        pytest.param(4, 4, 0, 0, False, id="small"),
        pytest.param(100, 10, 0, 0, False, id="a subclass with much state of its own"),
    ],
)
def test_an_idle_store_that_has_shrunk_is_written_anew(snapshot, saved, logged, left, is_due) -> None:
    """Sizes are in MiB."""
    keys = keys_of(saved << 20)
    maker, context, applier = bench(snapshot << 20, keys)
    maker.restored()
    applier.applied, applier.bytes_since_snapshot, keys.snapshot_bytes = 2, logged << 20, left << 20
    context.time += LOOK_PERIOD_S
    maker.tick()
    assert context.spawned == is_due


def test_the_log_of_a_large_store_ends_at_a_quarter_of_its_snapshot() -> None:
    """However well its values compress."""
    maker, context, applier = bench(1_000_000, keys_of(100_000_000))
    maker.restored()
    for logged, spawned in (240_000, 0), (250_000, 1):
        applier.applied, applier.bytes_since_snapshot = 2, logged
        maker.make_if_due()
        assert context.spawned == spawned
