"""The whole way of a write, from the gateway's proposal to raft.db, on a disk that refuses."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.actors.raft.actor_harness import ELECTION_S, house
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.storage.disk.fakes import FULL, SYNC_FAILED, WRITE_FAILED


@pytest.mark.parametrize("code", [FULL, WRITE_FAILED], ids=["no space", "I/O error"])
@story
async def test_a_disk_that_refuses_writes_stops_acknowledgements_until_it_does_not(tmp_path: Path, code: int) -> None:
    """No lead and a reason in status meanwhile; then it goes on by itself, and has what it was asked before."""
    async with house(tmp_path) as built:
        built.propose(1)
        await built.pass_time(0.1)
        assert built.answers == {1: "ok"}
        disk = built.disk
        disk.refuse(code)
        built.propose(2)
        await built.pass_time(5.0)
        status = await built.status()
        assert 2 not in built.answers
        assert status["role"] == "follower"
        assert "raft.db" in status["storage_error"]
        built.propose(3)
        await built.pass_time(0.1)
        assert built.answers[3] == "not_leader"

        disk.refuse(None)
        await built.pass_time(ELECTION_S)
        status = await built.status()
        assert (status["role"], status["storage_error"]) == ("leader", "")
        built.propose(4)
        await built.pass_time(0.1)
        assert built.answers[4] == "ok"
        assert built.answers.get(2, "ok") == "ok", "what is in the log is applied, and said to be"
        assert built.keys == 3
        assert built.stage.row("persistence")["restarts"] == 0


@story
async def test_a_sync_that_fails_is_never_tried_again(tmp_path: Path) -> None:
    """Persistence and raft start again from what is on the disk; everything acknowledged is there."""
    async with house(tmp_path) as built:
        built.propose(1, 2)
        await built.pass_time(0.1)
        disk = built.disk
        disk.refuse(SYNC_FAILED)
        built.propose(3)
        await built.pass_time(ELECTION_S)

        assert built.stage.row("persistence")["restarts"] == 1
        assert built.stage.row("raft")["restarts"] == 1
        assert (await built.status())["role"] == "leader"
        assert built.answers.get(3) != "ok"
        built.propose(4)
        await built.pass_time(0.1)
        assert built.answers[4] == "ok"
        assert built.keys in (3, 4)


@story
async def test_a_full_disk_costs_nothing_but_a_try_now_and_then(tmp_path: Path) -> None:
    """No timer runs wild while nothing can be done."""
    async with house(tmp_path) as built:
        built.disk.refuse(FULL)
        built.propose(1)
        await built.pass_time(1.0)
        before = built.stage.row("raft")["handled"]

        await built.pass_time(100.0)

        assert built.stage.row("raft")["handled"] - before < 100 * 10


@story
async def test_a_snapshot_is_saved_before_the_next_is_staged(tmp_path: Path) -> None:
    """Although a write is under way when the first is finished, and the second is due at once."""
    async with house(tmp_path) as built:
        thread, raft = built.data_dir.thread, built.stage.system._cells["raft"]._life.actor
        built.propose(1)
        await built.pass_time(0.1)
        thread.is_held = True
        raft._snapshots.make()
        await built.pass_time(0.01)
        built.propose(2)
        await built.pass_time(0.01)
        while raft._snapshots.in_progress is not None:
            thread.end_call()
            built.propose(3)
            await built.pass_time(0.01)
        assert not raft._core.state.journal.is_write_due

        thread.let_go()
        await built.pass_time(0.1)
        assert (await built.status())["snapshot_index"] > 1
