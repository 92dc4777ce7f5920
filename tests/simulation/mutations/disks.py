"""Row 22: persist, then speak."""

from math import inf
from unittest.mock import PropertyMock, patch

from msgspec.structs import replace

from actors.persistence import PersistenceActor
from actors.raft.core import stuck_disk
from actors.raft.core.engine import Engine
from actors.raft.core.journal import Journal
from actors.raft.core.leader import Leader
from actors.raft.core.stuck_disk import StuckDisk
from actors.raft.store import log_clock
from actors.raft.store.log_clock import LogClock
from actors.runtime.actor import Sender
from actors.runtime.jobs import BlockingJobs, Job
from storage.disk.raft_messages import RaftWrite, RaftWritten
from tests.simulation.mutations.table import Patch, Table

MUTATIONS = Table()


@MUTATIONS.row(22)
def promises_leave_before_the_write() -> Patch:
    """votes and acknowledgements leave before they are on disk"""
    return patch.object(Journal, "next_promise", PropertyMock(return_value=0))


@MUTATIONS.row(22)
def a_term_is_spoken_in_before_it_is_on_disk() -> Patch:
    """entries and heartbeats leave in a term that a crash would forget"""
    return patch.object(Journal, "hard_state_is_durable", PropertyMock(return_value=True))


@MUTATIONS.row(22, seed=2)
def a_leader_counts_what_its_disk_has_not() -> Patch:
    """a leader counts itself for entries that are on their way to its disk"""

    def advance(self: Engine) -> None:
        self._SyncObj__newAppendEntriesTime = 1e12
        self.doTick(0.0)

    return patch.object(Engine, "advance_commit", advance)


@MUTATIONS.row(22, story="actors/raft/core/test_guard_disk.py::test_count_ends_at_an_entry_of_this_term")
def an_older_terms_entry_is_committed_by_counting() -> Patch:
    """what is durable is committed, although it is of an older term (Raft, figure 8; storms seldom get there)"""

    def advance(self: Engine) -> None:
        before = self.commit
        self._SyncObj__newAppendEntriesTime = 1e12
        self.doTick(0.0)
        self._set_commit(max(before, min(self.commit, self._journal.durable_index)))

    return patch.object(Engine, "advance_commit", advance)


@MUTATIONS.row(22, story="actors/raft/core/test_guard_membership_changes.py::test_change_waits_for_the_disk_and_goes")
def a_change_leaves_before_it_is_on_the_leaders_disk() -> Patch:
    """a change is sent before the leader's own disk has it (it takes a crash in that very moment)"""
    return patch.object(Leader, "_has_unsaved_change", PropertyMock(return_value=False))


@MUTATIONS.row(22, story="actors/test_persistence.py::test_only_the_incarnation_that_loaded_last_writes")
def a_dead_actors_write_is_done() -> Patch:
    """a write of an earlier incarnation of the raft actor is done (the writes are the same ones)"""
    original = PersistenceActor.write_raft

    def write(self: PersistenceActor, msg: RaftWrite, sender: Sender) -> None:
        original(self, replace(msg, incarnation=self._raft_incarnation), sender)

    return patch.object(PersistenceActor, "write_raft", write)


@MUTATIONS.row(22, seed=1)
def a_write_is_answered_while_it_is_in_the_thread() -> Patch:
    """the raft actor hears of a write before its commit has ended"""
    original = PersistenceActor._write_raft

    def write(self: PersistenceActor, msg: RaftWrite) -> Job:
        self._tell_raft(RaftWritten(msg.incarnation, msg.sequence))
        yield from original(self, msg)

    return patch.object(PersistenceActor, "_write_raft", write)


@MUTATIONS.row(22, story="actors/test_persistence_thread.py::test_a_stop_finishes_what_waits")
def files_are_closed_under_a_commit() -> Patch:
    """the persistence actor ends without waiting for its thread (simulated actors have no stop)"""

    async def finish(self: BlockingJobs) -> None:
        return

    return patch.object(BlockingJobs, "finish", finish)


@MUTATIONS.row(22, story="actors/raft/test_actor_disk_errors.py::test_a_snapshot_is_saved_before_the_next_is_staged")
def a_snapshot_waits_for_the_write_before() -> Patch:
    """the next snapshot's chunks may overtake the write that saves this one (simulated servers stage none)"""
    return patch.object(Journal, "can_wait", PropertyMock(return_value=True))


@MUTATIONS.row(10, story="actors/raft/core/test_stuck_disk.py::test_a_leader_whose_disk_is_stuck_hands_over")
def a_stuck_leader_leads_on() -> Patch:
    """a leader whose disk is stuck keeps the others from electing (a storm's disks go on in the end)"""
    return patch.object(StuckDisk, "must_hand_over", return_value=False)


@MUTATIONS.row(10, story="actors/raft/core/test_stuck_disk.py::test_the_lead_stays_where_all_disks_are_slow")
def slow_disks_pass_the_lead_around() -> Patch:
    """a leader hands over to servers whose disks are nearly as slow (a storm has many elections anyway)"""
    return patch.object(stuck_disk, "SLOWER", 0)


@MUTATIONS.row(22, scenario="stalling")
def leases_run_out_while_nothing_commits() -> Patch:
    """the log's time goes on while the leader waits for the disks"""
    return patch.object(LogClock, "_pause", lambda self, began, ended: None)


@MUTATIONS.row(22, scenario="stalling", seed=3)
def a_blocked_leader_counts_the_time() -> Patch:
    """the log's time goes on while the leader has no turn"""
    original = LogClock._leave_out_pauses

    def leave_out(self: LogClock, now: float) -> None:
        self._turn_due_at = inf
        original(self, now)

    return patch.object(LogClock, "_leave_out_pauses", leave_out)


@MUTATIONS.row(22, scenario="stalling", seed=2)
def a_successor_counts_the_stall() -> Patch:
    """a follower adds all the time in which it heard a leader, although that one could not commit"""
    original = LogClock.follow

    def follow(self: LogClock, now: float) -> None:
        with patch.multiple(log_clock, STAMP_S=inf, STALLED_S=inf):
            original(self, now)

    return patch.object(LogClock, "follow", follow)
