"""The rules by which votes follow servers that come and go, switched off.

They count to row 14 (a server goes) and row 15 (standbys).
"""

from unittest.mock import patch

from attrs import evolve

from actors.raft.core.messages import RaftView, ServerView
from actors.raft.core.stalled_peers import StalledPeers
from actors.reconciler import plan, readiness
from actors.reconciler.plan import ClusterView, MembershipPolicy, Outcomes
from actors.reconciler.readiness import Readiness
from actors.reconciler.stop_plan import Handover, StopNotices
from tests.simulation.mutations.table import Patch, Table

MUTATIONS = Table()


@MUTATIONS.row(14, scenario="platform")
def a_stopping_voter_ends_at_once() -> Patch:
    """a stopping voter does not wait for a standby to take its vote"""
    return patch.object(Handover, "_may_lose_vote", return_value=False)


@MUTATIONS.row(14, scenario="platform", seed=1)
def stop_notices_are_ignored() -> Patch:
    """a leader counts on servers that have said that they stop"""
    return patch.object(StopNotices, "stopping", return_value=set())


@MUTATIONS.row(14, scenario="platform", seed=7)
def nobody_leaves_on_stop() -> Patch:
    """--leave-on-stop does nothing"""
    original = Handover.next
    return patch.object(Handover, "next", lambda self, *seen: original(evolve(self, leaves=False), *seen))


@MUTATIONS.row(14, scenario="platform", seed=4)
def lost_voters_keep_their_votes() -> Patch:
    """a dead voter of an odd cluster loses its vote only to a standby"""
    return patch.object(plan, "_lost_votes", return_value=[])


@MUTATIONS.row(14, scenario="platform", seed=7)
def a_dead_voter_blocks_a_leave_on_stop() -> Patch:
    """a dead voter keeps one of three votes while the cluster is scaled down"""
    return patch.object(plan, "_demote_silent_voters", return_value=[])


@MUTATIONS.row(15, scenario="platform")
def a_standby_is_ready_without_its_vote() -> Patch:
    """a new server is ready as soon as it has caught up"""
    return patch.object(Readiness, "_judge", return_value="")


@MUTATIONS.row(15, scenario="platform")
def a_standby_is_ready_beside_a_dead_voter() -> Patch:
    """a standby beyond --max-voters is ready whether the voters answer and store or not"""
    original = Readiness._judge

    def judge(self: Readiness, now: float, view: RaftView, reason: str) -> str:
        with patch.object(readiness, "has_answered", return_value=True):
            return original(evolve(self, first_commit=0), now, view, reason)

    return patch.object(Readiness, "_judge", judge)


@MUTATIONS.row(15, scenario="platform")
def only_voters_are_ready() -> Patch:
    """a standby beyond --max-voters waits for a vote"""
    return patch.object(readiness, "ENOUGH_VOTERS", "no leader says this")


@MUTATIONS.row(15, scenario="platform", seed=2)
def a_vote_is_added_beside_a_dead_voter() -> Patch:
    """a standby gets a fourth vote while one of three voters does not answer"""
    return patch.object(ClusterView, "doubtful_voters", return_value=[])


@MUTATIONS.row(
    15, story="actors/reconciler/test_readiness_and_votes.py::test_no_fifth_vote_is_given_beside_a_silent_voter"
)
def a_fifth_vote_is_added_beside_a_silent_voter() -> Patch:
    """a standby gets a fifth vote, and is ready, while one of four voters does not answer"""
    original = plan._candidate

    def candidate(cluster: ClusterView, standby: ServerView, *, is_full: bool) -> Outcomes:
        with patch.object(MembershipPolicy, "has_spare_vote", return_value=False):
            return list(original(cluster, standby, is_full=is_full))

    return patch.object(plan, "_candidate", candidate)


@MUTATIONS.row(15, scenario="platform", seed=92)
def a_stop_takes_the_quorum_along() -> Patch:
    """the third of five voters ends at once, although the two dead ones could lose their votes"""
    return patch.object(Handover, "_may_save_quorum", return_value=False)


@MUTATIONS.row(14, scenario="platform", seed=6)
def a_hung_disk_keeps_its_vote() -> Patch:
    """a voter that answers has not failed, however far it stays behind"""
    return patch.object(StalledPeers, "look", return_value=False)


@MUTATIONS.row(15, scenario="platform", seed=6)
def votes_ignore_zones() -> Patch:
    """the plan takes all servers for those of one zone"""
    return patch.object(ClusterView, "zone", return_value="")


@MUTATIONS.row(14, story="actors/reconciler/test_plan_stalled.py::test_a_leave_waits_for_the_disks_that_stay")
def an_idle_cluster_trusts_every_disk() -> Patch:
    """votes change without a sign of life from the disks (the platform's cluster is never idle)"""
    return patch.object(ClusterView, "unproven", return_value=[])
