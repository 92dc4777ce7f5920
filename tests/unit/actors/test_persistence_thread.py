"""The persistence actor while a commit is in the disk's thread: mail, errors, a stop, a crash."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from actors.persistence import PersistenceStatusRequest
from storage.disk.keyring_file import KeyringWrite
from storage.disk.raft_db import RaftDb
from storage.disk.raft_messages import (
    HardState,
    RaftWrite,
    SnapshotPiece,
    SnapshotRead,
    SnapshotSave,
    SnapshotStage,
)
from storage.disk.serf_db import SerfLoad, SerfWrite, SerfWritten
from storage.disk.sqlite_file import Commit
from tests.unit.actors.harness import House, house, members
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.storage.disk.fakes import FULL, SYNC_FAILED
from tests.unit.storage.disk.journals import entries

TERM = HardState(1, None)


async def hold_a_write(built: House) -> None:
    """Write 1 is in the thread, and write 2 waits behind it."""
    built.thread.is_held = True
    built.write(1, hard_state=TERM, append=entries(2, 4))
    built.write(2, append=entries(5, 5))
    assert await built.settle(1.0) == []
    assert built.thread.is_busy


async def stream(built: House, count: int, sync_s: float, first: int = 1) -> int:
    """Write without pauses; returns how many calls the thread got."""
    before = built.thread.calls
    built.raft_disk().on_commit = lambda: built.stage.loop.advance(sync_s)
    for sequence in range(first, first + count):
        built.write(sequence, hard_state=TERM, append=entries(sequence + 1, sequence + 1))
        assert await built.settle(0.001) == [(1, sequence, "")]
    return built.thread.calls - before


@story
async def test_nothing_is_answered_or_overtakes_while_a_commit_is_in_the_thread(tmp_path: Path) -> None:
    """Only the figures are, which an operator wants just then."""
    async with house(tmp_path) as built:
        await hold_a_write(built)
        built.write(3, snapshot=SnapshotSave(4, 1, b"v", [b"at 4"], 4, 1, False))
        asks = [asyncio.ensure_future(built.ask(msg)) for msg in (SnapshotRead(4, 0), SerfWrite(incarnation=5))]
        assert "bytes" in (await built.ask(PersistenceStatusRequest())).value
        assert await built.settle(1.0) == []
        assert not any(ask.done() for ask in asks)

        built.thread.end_call()
        assert await built.settle(0.1) == [(1, 1, "")]
        built.thread.let_go()
        assert await asyncio.gather(*asks) == [SnapshotPiece(b"at 4"), SerfWritten()]
        assert await built.settle() == [(1, 2, ""), (1, 3, "")]


@story
async def test_a_disk_that_fills_during_a_commit_refuses_the_writes_behind_it(tmp_path: Path) -> None:
    """They would leave a gap."""
    async with house(tmp_path) as built:
        disk = built.raft_disk()
        await hold_a_write(built)
        disk.refuse(FULL)
        built.thread.let_go()
        first, second = await built.settle()
        assert "the disk is full" in first[2]
        assert second == (1, 2, "an earlier write (1) was refused")

        disk.refuse(None)
        built.write(1, hard_state=TERM, append=entries(2, 4))
        assert await built.settle() == [(1, 1, "")]


@story
async def test_a_sync_that_fails_in_the_thread_drops_the_writes_behind_it(tmp_path: Path) -> None:
    """Nothing is answered, and the next incarnations read what is there."""
    async with house(tmp_path) as built:
        disk = built.raft_disk()
        await hold_a_write(built)
        disk.refuse(SYNC_FAILED)
        built.thread.let_go()

        assert await built.settle() == []
        assert "I/O error" in built.stage.row("persistence")["last_error"]
        assert [loaded.entries for loaded in built.loaded] == [[], []]


@pytest.mark.parametrize("error", [None, SYNC_FAILED])
@story
async def test_after_a_crash_the_successor_waits_for_the_commit(tmp_path: Path, error: int | None) -> None:
    """However long that takes, and without blocking the loop. It finds what the commit has left, and no later write."""
    async with house(tmp_path) as built:
        disk = built.raft_disk()
        await hold_a_write(built)
        built.stage.system.kill("persistence", 1)
        await built.settle(8.0)
        assert len(built.loaded) == 1

        disk.refuse(error)
        built.thread.let_go()
        assert await built.settle() == []
        assert built.loaded[1].entries == ([] if error else entries(2, 4))


@story
async def test_a_new_raft_actor_loads_behind_the_writes_of_the_old(tmp_path: Path) -> None:
    """So what it loads stays true."""
    async with house(tmp_path) as built:
        await hold_a_write(built)
        built.stage.system.kill("raft", 1)
        await built.settle(2.0)
        built.thread.let_go()
        await built.settle()

        assert built.loaded[1].entries == entries(2, 5)


@story
async def test_a_stop_finishes_what_waits(tmp_path: Path) -> None:
    """The next start finds the writes to both files."""
    async with house(tmp_path) as built:
        await hold_a_write(built)
        built.stage.tell("persistence", SerfWrite(left=True))
        await built.settle(0.1)
        built.stage.loop.call_later(1.0, built.thread.let_go)

    async with house(tmp_path) as built:
        assert built.loaded[0].entries == entries(2, 5)
        assert (await built.ask(SerfLoad())).state.left


@story
async def test_serf_writes_gather_behind_a_commit_that_is_refused(tmp_path: Path) -> None:
    """The later one wins, and the refused one is not lost."""
    async with house(tmp_path) as built:
        disk = built.serf_disk()
        built.thread.is_held = True
        built.stage.tell("persistence", SerfWrite(upsert=members(2), name="old"))
        await built.settle(0.1)
        for write in (SerfWrite(name="new"), SerfWrite(remove=[members(1)[0].id])):
            built.stage.tell("persistence", write)
            await built.settle(0.1)
        disk.refuse(FULL)
        built.thread.end_call()
        disk.refuse(None)
        built.thread.let_go()

        state = (await built.ask(SerfLoad())).state
        assert (state.name, state.members, disk.commits) == ("new", members(2)[1:], 1)


@story
async def test_only_a_stream_of_writes_to_a_fast_disk_stays_on_the_loop(tmp_path: Path) -> None:
    """A disk counts as slow until it has shown otherwise, and again after a stall."""
    async with house(tmp_path) as built:
        assert await stream(built, 10, 0.002) == 10
        assert await stream(built, 10, 0.0002, first=11) == 3

        await built.settle(0.1)
        assert await stream(built, 2, 0.0002, first=21) == 1, "the first after a pause"
        assert await stream(built, 1, 0.3, first=23) == 0, "the stall that nothing foretold"
        assert await stream(built, 20, 0.0002, first=24) == 20


@story
async def test_a_slow_preparation_does_not_send_a_fast_disk_to_the_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The statements of a large batch run on the loop either way, so the thread would only add its cost."""
    prepare_write = RaftDb.prepare_write

    def prepare_slowly(db: RaftDb, write: RaftWrite) -> Commit:
        built.stage.loop.advance(0.002)
        return prepare_write(db, write)

    async with house(tmp_path) as built:
        monkeypatch.setattr(RaftDb, "prepare_write", prepare_slowly)
        assert await stream(built, 30, 0.0002) == 3
        assert await stream(built, 30, 0.002, first=31) == 21, "slow commits still go there"


@story
async def test_a_late_thread_does_not_make_a_fast_disk_look_slow(tmp_path: Path) -> None:
    """A busy loop keeps the thread waiting. If that counted, the writes would never come back to the loop."""
    async with house(tmp_path) as built:
        built.thread.is_held = True
        for sequence in range(1, 11):
            built.write(sequence, hard_state=TERM, append=entries(sequence + 1, sequence + 1))
            await built.settle(0.002)
            built.thread.end_call()
            await built.settle(0.001)
        before = built.thread.calls
        built.write(11, append=entries(12, 12))
        answers, calls = await built.settle(0.001), built.thread.calls - before
        built.thread.let_go()

        assert (answers, calls) == ([(1, 11, "")], 0)


@story
async def test_all_else_leaves_the_loop_on_a_fast_disk_too(tmp_path: Path) -> None:
    """serf.db, the keyring, chunks, checkpoints and shrinking."""
    async with house(tmp_path) as built:
        await stream(built, 10, 0.0)
        for msg in (SerfWrite(clock=1), KeyringWrite(b"ring"), SnapshotStage(1, 0, [b"x"]), SnapshotRead(1, 0)):
            before = built.thread.calls
            await built.ask(msg)
            assert built.thread.calls == before + 1

        checkpoints = await stream(built, 500, 0.0, first=11)
        assert 1 <= checkpoints <= 5
        assert (tmp_path / "raft.db-wal").stat().st_size < 500 * 4096, "SQLite has made none of its own"

        built.write(511, snapshot=SnapshotSave(511, 1, b"v", [b"x"], 511, 1, False))
        await built.settle(0.001)
        on_loop = []
        built.raft_disk().on_commit = lambda: on_loop.append(not built.thread.is_busy)
        await built.settle()
        assert set(on_loop) == {False}


@story
async def test_a_commit_that_hangs_is_logged_before_it_ends(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Once, however long it hangs."""
    async with house(tmp_path) as built:
        await hold_a_write(built)
        await built.settle()
        (line,) = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
        assert f"a write to {tmp_path} has not finished after 2 s" in line
        built.thread.let_go()
