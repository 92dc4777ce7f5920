"""Follower commit: each of its conditions, and each place that has to cover the announced index."""

from actors.edge.backups.shipping import Shipping
from actors.raft import turn
from actors.raft.core.follower import Follower
from actors.raft.core.follower_commit import Announcements, FollowerCommit
from actors.raft.core.leader import Leader
from actors.raft.core.reads import Reads
from actors.raft.store.wall_clock import WallClock
from tests.simulation.mutations.table import Patch, Table, rewritten

MUTATIONS = Table()
_STORIES = "actors/raft/core/test_follower_commit.py"
_SHIPPING = "../simulation/test_shipping.py"


@MUTATIONS.row(22)
def a_leader_announces_before_its_sync() -> Patch:
    """a leader announces what it has only appended"""
    return rewritten(Announcements, "send", "journal.durable_index", "journal.last_index")


@MUTATIONS.row(22, seed=1)
def a_follower_commits_before_its_sync() -> Patch:
    """a follower commits an announced entry that its own disk lacks"""
    return rewritten(FollowerCommit, "advance", "journal.durable_index", "journal.last_index")


@MUTATIONS.row(22, seed=7)
def a_standby_commits_by_itself() -> Patch:
    """a leader of three voters announces to a server without a vote"""
    return rewritten(Announcements, "send", "state.is_quorum([peer])", "len(state.configuration.voters) <= 3")


@MUTATIONS.row(22, seed=3)
def a_minority_commits_by_itself() -> Patch:
    """a leader announces to one of four or five voters"""
    return rewritten(Announcements, "send", "state.is_quorum([peer])", "peer in state.configuration.voters")


@MUTATIONS.row(12, seed=1)
def a_leader_announces_during_a_change() -> Patch:
    """a leader announces while its configuration is not committed"""
    return rewritten(Announcements, "send", "configurations.latest_index <= engine.commit", "True")


@MUTATIONS.row(12, story=f"{_STORIES}::test_a_new_leader_announces_nothing_before_its_first_commit")
def a_new_leader_announces_at_once() -> Patch:
    """a leader announces before a commit in its term (the follower's check of the entry's term hides it)"""
    return rewritten(Announcements, "send", "state.journal.term_at(engine.commit) == engine.term", "True")


@MUTATIONS.row(1, story=f"{_STORIES}::test_a_restarted_follower_commits_nothing_that_it_has_not_compared")
def a_follower_commits_what_it_has_not_compared() -> Patch:
    """an announcement counts for any log (entries of one term differ only after a disk was put back)"""
    return rewritten(FollowerCommit, "advance", "state.verified_index, ", "")


@MUTATIONS.row(1, story=f"{_STORIES}::test_a_follower_that_its_leader_contradicts_commits_nothing")
def a_contradicted_follower_commits() -> Patch:
    """a follower commits although its leader contradicts it (no simulated leader does)"""
    return rewritten(FollowerCommit, "advance", "not state.divergence.why", "True")


@MUTATIONS.row(2, story=f"{_STORIES}::test_an_announcement_of_an_earlier_term_commits_nothing")
def an_announcement_of_any_term_counts() -> Patch:
    """a former leader's announcement counts for its successor's entries (few runs replace an announced entry)"""
    return rewritten(FollowerCommit, "advance", "self._term == engine.term", "True")


@MUTATIONS.row(2, story=f"{_STORIES}::test_an_entry_of_an_earlier_term_is_not_committed_by_counting")
def a_follower_commits_an_earlier_terms_entry() -> Patch:
    """a follower counts copies of an old entry (a leader that announces has committed those)"""
    return rewritten(FollowerCommit, "advance", "state.journal.term_at(index) == engine.term", "True")


@MUTATIONS.row(20)
def reads_ignore_announcements() -> Patch:
    """every read takes the leader's commit index"""
    return rewritten(Announcements, "floor", "self.highest <= commit", "True")


@MUTATIONS.row(20)
def a_round_ignores_announcements() -> Patch:
    """a read at the leader or a standby takes the commit index, and so does a backup"""
    return rewritten(Reads, "flush", "self._leader.announcements.floor()", "self._state.engine.commit")


@MUTATIONS.row(20)
def a_followers_read_ignores_announcements() -> Patch:
    """a follower's request gets the commit index"""
    return rewritten(
        Reads, "on_request", "self._leader.announcements.floor(peer, request.synced)", "state.engine.commit"
    )


@MUTATIONS.row(20)
def a_followers_read_ignores_the_other_follower() -> Patch:
    """a follower's request waits only for what that follower has synced"""
    return rewritten(Announcements, "floor", "peer == asker", "asker")


@MUTATIONS.row(20, story=f"{_STORIES}::test_a_follower_that_has_forgotten_its_commit_gets_no_older_index")
def a_follower_names_its_commit_index() -> Patch:
    """a request names the commit index, which a restart forgets (few runs restart so fast)"""
    return rewritten(Reads, "_ask_leader", "journal.durable_index", "engine.commit")


@MUTATIONS.row(20, story=f"{_STORIES}::test_an_attested_read_waits_for_what_a_follower_has_committed")
def an_attested_read_ignores_announcements() -> Patch:
    """an attested read takes the commit index (few simulated ones come in that moment)"""
    return rewritten(turn, "_attest", "core.leader.announcements.floor()", "core.state.engine.commit")


@MUTATIONS.row(20, story=f"{_STORIES}::test_a_read_anywhere_waits_for_what_a_follower_has_committed")
def a_read_index_is_not_committed() -> Patch:
    """a read gets an index that is only announced (the simulated store's reads wait for its deadlines anyway)"""
    return rewritten(Reads, "_index_for", "self._state.engine.commit < floor", "False")


@MUTATIONS.row(20, story="../simulation/test_deadlines.py::test_no_read_shows_an_overdue_key")
def expiry_ignores_announcements() -> Patch:
    """a read does not wait for the deadlines of announced entries (storms write no deadlines)"""
    return rewritten(WallClock, "read_index", "applier.applied < commit", "False")


@MUTATIONS.row(20, story=f"{_STORIES}::test_a_copy_ages_while_it_lacks_a_followers_commit")
def a_leaders_age_ignores_announcements() -> Patch:
    """a leader that lacks a follower's commit calls itself up to date (runs do not judge ages)"""
    return rewritten(Leader, "fresh_at", "self.announcements.behind_since()", "inf")


@MUTATIONS.row(20, story=f"{_STORIES}::test_a_copy_ages_while_it_lacks_a_followers_commit")
def a_followers_age_ignores_announcements() -> Patch:
    """a follower that lacks the other's commit calls itself up to date (runs do not judge ages)"""
    return rewritten(Follower, "on_heartbeat", " + heartbeat.ahead", "")


@MUTATIONS.row(20, story=f"{_STORIES}::test_a_seal_covers_what_a_follower_has_committed_and_fails_held_reads")
def a_held_read_passes_the_seal() -> Patch:
    """a held read gets its index in a sealed cluster (no simulated client reads from one with a successor)"""
    return rewritten(Reads, "_release", "self._state.is_closed", "False")


@MUTATIONS.row(20, story=f"{_SHIPPING}::test_a_follower_that_ships_ahead_of_its_leader_costs_no_base")
def a_followers_segment_breaks_the_log() -> Patch:
    """a leader takes what a follower has shipped first for another history (storms ship nothing)"""
    return rewritten(Shipping, "cut", "self._has_caught_up(before)", "False")


@MUTATIONS.row(20, story=f"{_SHIPPING}::test_the_tail_for_a_restore_has_what_only_a_follower_has_committed")
def the_shipped_tail_ignores_announcements() -> Patch:
    """a leader calls its tail whole while a follower has applied more (storms ship nothing)"""
    return rewritten(Shipping, "cut", "change_sets=[]", "change_sets=[], is_behind=False")
