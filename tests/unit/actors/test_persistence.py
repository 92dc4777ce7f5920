"""The persistence actor: persist, then speak; who may write; what a refusing disk leads to."""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from threading import Thread
from unittest import mock

import pytest

from actors.persistence import PersistenceActor, PersistenceStatusRequest
from storage.disk.data_dir import DataDir
from storage.disk.raft_db import RaftDb
from storage.disk.raft_messages import (
    HardState,
    RaftWrite,
    SnapshotHold,
    SnapshotPiece,
    SnapshotRead,
    SnapshotSave,
    SnapshotStage,
    SnapshotStaged,
)
from storage.disk.serf_db import SerfLoad, SerfLoaded, SerfWrite, SerfWritten
from tests.unit.actors.harness import house, members
from tests.unit.actors.runtime.harness import Stage
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.storage.disk.fakes import FULL, SYNC_FAILED
from tests.unit.storage.disk.journals import entries


@story
async def test_an_answer_means_that_it_is_on_the_disk(tmp_path: Path) -> None:
    """Each write is answered, in order, and a restart finds all of it."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, "me"), cluster_id="c1")
        built.write(2, append=entries(2, 4))
        built.write(3, append=entries(5, 5), commit=4)
        assert await built.settle() == [(1, 1, ""), (1, 2, ""), (1, 3, "")]

    async with house(tmp_path) as built:
        (loaded,) = built.loaded
        assert (loaded.hard_state, loaded.entries, loaded.commit) == (HardState(1, "me"), entries(2, 5), 4)


@story
async def test_only_the_incarnation_that_loaded_last_writes(tmp_path: Path) -> None:
    """What a dead raft actor left in the mailbox must not mix with what its successor knows."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 4))
        built.stage.system.kill("raft", 1)
        await built.settle()
        built.write(2, incarnation=1, append=entries(5, 6))
        assert await built.ask(SnapshotStage(1, 0, [b"x"])) == SnapshotStaged("raft@2 has since loaded the log")
        built.write(1, incarnation=2, append=entries(5, 5))

        assert await built.settle() == [(2, 1, "")]
        assert [len(loaded.entries) for loaded in built.loaded] == [0, 3]
        assert built.data_dir.open_raft().load().entries == entries(2, 5)


@story
async def test_nobody_writes_before_somebody_has_loaded(tmp_path: Path) -> None:
    """After a restart of this actor alone the writes that waited rest on what was lost in the crash."""
    data_dir = DataDir.open(tmp_path)
    async with Stage() as stage:
        await stage.play(("persistence", partial(PersistenceActor, data_dir=data_dir)))
        stage.tell("persistence", RaftWrite(1, 1, hard_state=HardState(9, None)))
        await stage.settle()

        assert data_dir.open_raft().is_fresh
    data_dir.close()


@story
async def test_a_full_disk_is_told_and_nothing_overtakes_the_refused_write(tmp_path: Path) -> None:
    """The operations are kept by the raft actor and tried again; meanwhile no later write may leave a gap."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None))
        disk = built.raft_disk()
        assert await built.settle() == [(1, 1, "")]
        disk.refuse(FULL)
        built.write(2, append=entries(2, 4))
        assert await built.ask(SnapshotStage(1, 0, [b"x"])) != SnapshotStaged()
        disk.refuse(None)
        built.write(3, append=entries(5, 6))
        built.write(4, commit=3)
        (second, third, fourth) = await built.settle()

        assert second[:2] == (1, 2)
        assert "the disk is full" in second[2]
        assert third == (1, 3, "an earlier write (2) was refused")
        assert fourth == (1, 4, "an earlier write (2) was refused")

        built.write(2, append=entries(2, 4))
        built.write(3, append=entries(5, 6))
        built.write(4, commit=3)
        assert await built.settle() == [(1, 2, ""), (1, 3, ""), (1, 4, "")]
        assert built.stage.row("persistence")["restarts"] == 0

    async with house(tmp_path) as built:
        assert built.loaded[0].entries == entries(2, 6)


@story
async def test_a_write_that_is_done_is_only_acknowledged_again(tmp_path: Path) -> None:
    """Who tries again may do so twice before the first answer reaches it."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 4))
        built.write(1, hard_state=HardState(1, None), append=entries(2, 4))
        built.write(2, append=entries(5, 5))

        assert await built.settle() == [(1, 1, ""), (1, 1, ""), (1, 2, "")]


@story
async def test_after_a_failed_sync_everybody_reloads(tmp_path: Path) -> None:
    """The kernel may have dropped the pages: never sync again and hope. What the disk has is what counts."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 4))
        disk = built.raft_disk()
        await built.settle()
        disk.refuse(SYNC_FAILED)
        built.write(2, append=entries(5, 6))
        built.write(3, append=entries(7, 8))

        assert await built.settle() == []
        assert [built.stage.row(name)["incarnation"] for name in ("persistence", "raft")] == [2, 2]
        assert built.loaded[-1].entries == entries(2, 4)
        built.write(1, incarnation=2, append=entries(5, 5))
        assert await built.settle() == [(2, 1, "")]


@story
async def test_a_disk_that_is_full_only_at_the_sync_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is written behind the failed sync, whatever it is; with room again everybody reads what the disk has."""
    reasons = ["No space left on device"]
    for module in ("storage.disk.sqlite_file", "actors.persistence"):
        monkeypatch.setattr(f"{module}.why_no_room", lambda folder: "".join(reasons))
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 4))
        disk = built.raft_disk()
        await built.settle()
        disk.refuse(SYNC_FAILED)
        built.write(2, append=entries(5, 6))
        await built.settle()
        disk.refuse(None)
        built.write(2, append=entries(5, 6))
        ((_, _, error),) = await built.settle()
        assert "the disk is full (No space left on device); free some space" in error
        assert "the disk is full" in (await built.ask(SerfWrite(clock=5))).error

        reasons.clear()
        while len(built.loaded) < 2:
            await built.settle()
        assert built.loaded[-1].entries == entries(2, 4)
        built.write(1, incarnation=2, append=entries(5, 5))
        assert await built.settle() == [(2, 1, "")]


@story
async def test_a_broken_promise_of_the_raft_actor_ends_everybody(tmp_path: Path) -> None:
    """A gap in the log is a bug: reloading is better than going on with a log nobody has."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 4))
        built.write(2, append=entries(9, 9))

        assert await built.settle() == [(1, 1, "")]
        assert "entry 9 where 5 is due" in built.stage.row("persistence")["last_error"]
        assert built.loaded[-1].entries == entries(2, 4)


@pytest.mark.parametrize("size", [1, 256 << 10])
@story
async def test_several_chunks_are_staged_by_one_ask(tmp_path: Path, size: int) -> None:
    """Large ones are written in the thread, small ones on the loop."""
    chunks = [bytes([number]) * size for number in range(9)]
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 9))
        assert await built.ask(SnapshotStage(1, 0, chunks[:8])) == SnapshotStaged()
        assert await built.ask(SnapshotStage(1, 8, chunks[8:])) == SnapshotStaged()
        built.write(2, snapshot=SnapshotSave(8, 1, b"v", [], 8, 1, False, staged=9))
        assert await built.settle() == [(1, 1, ""), (1, 2, "")]

    async with house(tmp_path) as built:
        assert [(await built.ask(SnapshotRead(8, number))).data for number in range(9)] == chunks


@story
async def test_a_snapshot_is_staged_by_asks(tmp_path: Path) -> None:
    """Chunk by chunk, so that other messages are handled in between."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 9))
        for number in range(3):
            assert await built.ask(SnapshotStage(1, number, [b"%d" % number])) == SnapshotStaged()
        built.write(2, snapshot=SnapshotSave(8, 1, b"v", [], 8, 1, False, staged=3))
        assert await built.settle() == [(1, 1, ""), (1, 2, "")]

    async with house(tmp_path) as built:
        assert built.loaded[0].snapshot == SnapshotSave(8, 1, b"v", [], 8, 1, False, staged=3, size=3)
        assert await built.ask(SnapshotRead(8, 2)) == SnapshotPiece(b"2")
        assert await built.ask(SnapshotRead(8, 3)) == SnapshotPiece(None)
        assert await built.ask(SnapshotRead(7, 0)) == SnapshotPiece(None)


@story
async def test_a_leaders_snapshot_is_staged_with_the_writes_of_the_turns(tmp_path: Path) -> None:
    """Beside one that this server makes: the two never mix, and the leader's ends the other."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 9), stage=[(0, b"a"), (1, b"b")])
        assert await built.ask(SnapshotStage(1, 0, [b"own"])) == SnapshotStaged()
        built.write(2, stage=[(2, b"c")])
        assert await built.ask(SnapshotStage(1, 1, [b"own"])) == SnapshotStaged()
        built.write(3, snapshot=SnapshotSave(20, 1, b"v", [], 20, 1, True, staged=3, received=True))
        assert await built.settle() == [(1, 1, ""), (1, 2, ""), (1, 3, "")]
        assert await built.ask(SnapshotStage(1, 2, [b"own"])) != SnapshotStaged()

        assert [await built.ask(SnapshotRead(20, number)) for number in range(3)] == [
            SnapshotPiece(b"a"), SnapshotPiece(b"b"), SnapshotPiece(b"c")
        ]  # fmt: skip


@story
async def test_a_snapshot_that_is_being_sent_outlives_the_next_one(tmp_path: Path) -> None:
    """Held it stays readable, then it is garbage; the incarnation that has loaded says which."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 9))
        built.write(2, snapshot=SnapshotSave(5, 1, b"v", [b"at 5"], 5, 1, False))
        built.stage.tell("persistence", SnapshotHold(1, [5]))
        built.write(3, snapshot=SnapshotSave(8, 1, b"v", [b"at 8"], 8, 1, False))
        built.write(4, append=entries(10, 10))
        await built.settle()
        built.stage.tell("persistence", SnapshotHold(7, []))
        assert await built.ask(SnapshotRead(5, 0)) == SnapshotPiece(b"at 5")
        assert await built.ask(SnapshotRead(8, 0)) == SnapshotPiece(b"at 8")

        built.stage.tell("persistence", SnapshotHold(1, []))
        assert await built.ask(SnapshotRead(5, 0)) == SnapshotPiece(None)
        built.write(5, append=entries(11, 11))
        await built.settle()
        (left,) = built.raft_disk().execute("SELECT count(*) FROM chunks").fetchone()
        assert left == 1


@story
async def test_serf_writes_of_one_turn_are_one_commit(tmp_path: Path) -> None:
    """A hundred members that change at once do not stop the loop a hundred times."""
    async with house(tmp_path) as built:
        disk = built.serf_disk()
        built.stage.tell("persistence", *(SerfWrite(upsert=[member], clock=9) for member in members(100)))
        loaded = await built.ask(SerfLoad())

        assert isinstance(loaded, SerfLoaded)
        assert loaded.state.members == members(100)
        assert disk.commits == 1


@story
async def test_an_asked_serf_write_is_answered_once_it_is_on_the_disk(tmp_path: Path) -> None:
    """Gossip's incarnation is written before it is used."""
    async with house(tmp_path) as built:
        assert await built.ask(SerfWrite(incarnation=5)) == SerfWritten()

    data_dir = DataDir.open(tmp_path)
    assert data_dir.identify("x").incarnation == 5
    data_dir.close()


@story
async def test_refused_serf_writes_are_tried_with_the_next(tmp_path: Path) -> None:
    """Nothing gossip has told is lost to a disk that was full for a while."""
    async with house(tmp_path) as built:
        disk = built.serf_disk()
        disk.refuse(FULL)
        built.stage.tell("persistence", SerfWrite(upsert=members(2), left=True))
        answer = await built.ask(SerfWrite(incarnation=5))
        assert isinstance(answer, SerfWritten)
        assert "the disk is full" in answer.error

        disk.refuse(None)
        assert await built.ask(SerfWrite(clock=6)) == SerfWritten()
        loaded = await built.ask(SerfLoad())
        assert isinstance(loaded, SerfLoaded)
        assert (loaded.state.incarnation, loaded.state.clock, loaded.state.left) == (5, 6, True)
        assert loaded.state.members == members(2)


@story
async def test_a_refused_serf_write_is_reported_until_it_is_made_up_for(tmp_path: Path) -> None:
    """No other write has to come for that."""
    async with house(tmp_path) as built:
        disk = built.serf_disk()
        disk.refuse(FULL)
        built.stage.tell("persistence", SerfWrite(incarnation=5))
        await built.settle()
        assert "serf.db: the disk is full" in built.error

        disk.refuse(None)
        await built.settle()
        assert (built.error, disk.commits) == ("", 1)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("file", ["raft.db", "serf.db"])
@story
async def test_a_failed_checkpoint_of_an_idle_server_is_reported_and_repeated(tmp_path: Path, file: str) -> None:
    """The write before it is acknowledged: it is in the write-ahead log."""
    async with house(tmp_path) as built:
        disk = built.raft_disk() if file == "raft.db" else built.serf_disk()
        disk.checkpoint_code = SYNC_FAILED
        built.write(1, hard_state=HardState(1, None))
        assert await built.ask(SerfWrite(incarnation=5)) == SerfWritten()
        assert await built.settle() == [(1, 1, "")]
        assert f"a checkpoint has failed: cannot use {tmp_path / file}" in built.error
        assert (await built.ask(PersistenceStatusRequest())).value["errors"]

        disk.checkpoint_code = None
        await built.settle()
        assert not built.error


@story
async def test_a_step_of_shrinking_that_is_refused_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It is tried again, and counted, each second."""
    async with house(tmp_path) as built:
        built.raft_disk().refuse(FULL)
        with mock.patch.object(RaftDb, "can_shrink", new=True):
            await built.settle()
        assert (await built.ask(PersistenceStatusRequest())).value["errors"] > 1
    assert caplog.text.count("cannot shrink the files") == 1


@story
async def test_a_slow_commit_is_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """On the loop or in the thread: one line says so, whatever else watches for slow handlers."""
    async with house(tmp_path) as built:
        watch = built.stage.system.handler_watch

        def drag() -> None:
            built.stage.loop.advance(0.3)
            looker = Thread(target=watch.look)
            looker.start()
            looker.join()

        for sequence in range(1, 10):
            built.write(sequence, hard_state=HardState(sequence, None))
        await built.settle(0.001)
        built.raft_disk().on_commit = built.serf_disk().on_commit = drag
        built.write(10, hard_state=HardState(10, None))
        await built.settle(0.001)
        built.thread.is_held = True
        built.stage.tell("persistence", SerfWrite(incarnation=5))
        await built.settle(0.0001)
        built.thread.let_go()
        await built.settle()

    said = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert [text.partition(" took 300 ms")[0] for text in said] == ["a commit of raft.db", "a commit of serf.db"]
