"""Each condition of --auto-recover, switched off.  They count to row 15, like those of life.py."""

from unittest.mock import ANY, patch

from actors.config import NodeConfig
from actors.edge.backups import auto_recovery, unshipped
from actors.edge.backups.auto_recovery import AutoRecoveryPlan
from actors.edge.backups.expiry import ExpiryWatch
from actors.edge.backups.lease import OwnershipLease
from actors.edge.backups.lease_messages import RecoveryOutlook
from actors.edge.backups.ownership import Ownership
from actors.edge.backups.unshipped import UnshippedWrites
from actors.raft.core.journal import Journal
from actors.server.survivor import Survivor
from storage.backup.segments import ChangeSet
from storage.disk.recovery import Stopped
from tests.simulation.mutations.table import Patch, Table

MUTATIONS = Table()
UNIT = "actors/edge/backups/test_auto_recovery.py"
LOGS = "../simulation/test_auto_recover_logs.py"


def _fails(story, file="../simulation/test_auto_recover.py"):
    return MUTATIONS.row(15, story=f"{file}::test_{story}")


@_fails("without_the_option_a_survivor_ships_and_waits")
def a_survivor_ships_only_at_its_stop() -> Patch:
    """a server without a quorum keeps its last writes"""
    return patch.object(UnshippedWrites, "must_ship", return_value=False)


@_fails("a_target_without_conditions_gets_nothing_from_a_follower")
def a_survivor_ships_without_conditions() -> Patch:
    """a follower ships where it can overwrite its leader's segment"""
    return patch.object(unshipped, "_honours_conditions", return_value=True)


@_fails("without_the_option_a_survivor_ships_and_waits")
def auto_recover_is_always_on() -> Patch:
    """a survivor steps aside without the option"""
    return patch.object(NodeConfig, "auto_recover", property(lambda self: True, lambda self, _: None))


@_fails("a_programs_own_state_machine_needs_a_person", UNIT)
def any_state_machine_steps_aside() -> Patch:
    """a program's own state machine counts as shipped"""
    return patch.object(auto_recovery, "STORE", ANY)


@_fails("a_later_commit_has_to_be_shipped_too", UNIT)
def an_unshipped_survivor_counts_as_empty() -> Patch:
    """a survivor does not wait for its writes to be shipped"""
    return patch.object(UnshippedWrites, "_is_shipped", return_value=True)


@_fails("a_hidden_survivor_that_cannot_ship_holds_founders_back_and_then_joins_them")
def an_unshipped_survivor_shows_no_life() -> Patch:
    """the option ends the heartbeats although shipping fails"""
    return patch.object(UnshippedWrites, "is_dispensable", return_value=True)


@_fails("a_copy_in_doubt_needs_a_person")
def a_copy_in_doubt_steps_aside() -> Patch:
    """a copy that may be the only right one is given up"""
    return patch.object(unshipped, "_doubt", return_value="")


@_fails("a_majority_that_reaches_the_bucket_is_not_replaced")
def a_survivor_ignores_the_ownership_lease() -> Patch:
    """a survivor steps aside while a leader renews the ownership lease"""
    return patch.object(RecoveryOutlook, "is_free", True)


@_fails("a_late_survivor_waits_until_its_successor_has_a_quorum_or_needs_it", UNIT)
def a_late_survivor_passes_for_a_replacement() -> Patch:
    """a late survivor steps aside while its successor restarts"""
    return patch.object(auto_recovery, "_why_not_join", return_value="")


@_fails("a_read_from_before_a_freeze_proves_nothing", UNIT)
def a_survivor_trusts_an_old_read() -> Patch:
    """an ownership lease that was free before a freeze counts as free"""
    return patch.object(UnshippedWrites, "_is_fresh", return_value=True)


@_fails("a_majority_that_answers_is_not_replaced")
def a_survivor_ignores_a_majority() -> Patch:
    """a survivor steps aside although most voters answer"""
    return patch.object(auto_recovery, "_why_alive", return_value="")


@_fails("a_paused_voter_is_waited_for")
def a_paused_voter_counts_as_lost() -> Patch:
    """a voter that listens and says nothing holds nobody back"""
    return patch.object(auto_recovery, "why_in_doubt", return_value="")


@_fails("of_five_both_survivors_ship_before_either_steps_aside")
def one_shipped_survivor_is_enough() -> Patch:
    """a survivor steps aside before the other has shipped"""
    return patch.object(auto_recovery, "_why_others_stay", return_value="")


@_fails("a_survivor_waits_for_enough_founders")
def a_survivor_counts_no_founders() -> Patch:
    """a survivor steps aside although too few could found a cluster"""
    return patch.object(auto_recovery, "_why_no_founders", return_value="")


@_fails("servers_that_restart_slowly_find_their_cluster_despite_a_surge")
def restarting_voters_count_as_replaced() -> Patch:
    """--bootstrap-expect servers are enough in a larger cluster too"""
    return patch.object(auto_recovery, "_lacking_replacements", return_value=0)


@_fails("the_new_half_of_a_blue_green_deploy_serves_when_the_old_half_is_killed[name]", "../simulation/test_life.py")
def only_replacements_end_the_wait() -> Patch:
    """a survivor waits for ever unless empty servers have come since the loss"""
    return patch.object(RecoveryOutlook, "silent_s", 0.0)


@_fails("a_majority_that_reboots_gets_its_data_back_although_enough_others_run")
def listed_voters_count_as_given_up() -> Patch:
    """voters that DNS still lists get no more time than those that have left it"""
    return patch.object(auto_recovery, "_have_left_the_name", return_value=True)


@_fails("no_absence_of_a_listed_majority_leads_to_a_second_cluster[1]", "../simulation/test_life.py")
def listed_voters_are_given_up_after_ten_minutes() -> Patch:
    """time alone stands in for replacements, as in 0.7.0"""

    def until_then(rule):
        return lambda outlook, facts, wait_s: "" if outlook.silent_s >= 5 * wait_s else rule(outlook, facts, wait_s)

    def decide(raft, outlook, facts, wait_s):
        is_over = outlook.silent_s >= 5 * wait_s
        return AutoRecoveryPlan(uncommitted="ship") if is_over else auto_recovery.decide(raft, outlook, facts, wait_s)

    return patch.multiple("actors.server.survivor", decide=decide, way_out=until_then(auto_recovery.way_out))


@_fails("a_survivor_that_restarts_before_it_ships_keeps_its_last_write", LOGS)
def only_applied_writes_are_kept() -> Patch:
    """a survivor gives up the entries that it has only stored"""
    return patch.object(Survivor, "_ship_log", side_effect=lambda _, plan: plan)


@_fails("a_returning_majority_keeps_another_write_with_the_same_revision", LOGS)
def uncommitted_revisions_count_as_committed() -> Patch:
    """founders do not record which of the restored revisions were uncommitted"""
    return patch.object(ChangeSet, "uncommitted", None)


@_fails("a_whole_cluster_rejoins_although_its_leases_expire_meanwhile", LOGS)
def a_replaced_majority_stays_out() -> Patch:
    """only a server without a quorum joins its successor"""
    return patch.object(Ownership, "_may_rejoin", False)


@_fails("the_wait_for_missing_voters_adds_up_in_a_crash_loop")
def each_process_waits_anew() -> Patch:
    """a survivor forgets at a restart for how long the voters have been missing"""
    return patch.object(ExpiryWatch, "silent_s", property(lambda watch: watch.unchanged_s))


@_fails("a_survivor_with_an_outdated_list_keeps_its_data_and_names_the_command")
def every_member_counts_as_a_founder() -> Patch:
    """a survivor counts servers that its peers do not lead to"""
    return patch.object(auto_recovery, "_founder_sets", lambda servers, _: {one: {*servers} for one in servers})


@_fails("a_returning_majority_stops_when_it_meets_its_successor[all]")
def only_the_target_ends_a_cluster() -> Patch:
    """a cluster serves beside a successor that it has met"""
    return patch.object(Ownership, "met", return_value="")


@_fails("the_copy_stays_until_the_target_restores")
def a_survivor_tries_no_restore() -> Patch:
    """a survivor trusts that what was shipped is still there"""
    return patch.object(Survivor, "_why_trial_fails", return_value="")


@_fails("a_vote_at_the_last_moment_keeps_the_survivor")
def a_vote_cancels_nothing() -> Patch:
    """a survivor steps aside after it has helped to elect a leader"""
    return patch("actors.server.survivor._has_gone_on", return_value=False)


@_fails("a_returning_majority_keeps_another_write_with_the_same_revision", LOGS)
def any_successor_will_do() -> Patch:
    """a late survivor gives up writes that were not restored"""
    return patch.object(UnshippedWrites, "_successor_lacks", return_value=False)


@_fails("old_servers_keep_a_write_that_the_successor_lacks_alone_and_together", LOGS)
def a_restart_forgets_the_last_commit() -> Patch:
    """the commit index reaches the disk only with the next entry"""
    return patch.object(Journal, "save_commit")


@_fails("a_lost_majority_comes_back_twice_and_one_copy_is_kept")
def copies_pile_up() -> Patch:
    """each automatic recovery leaves one more copy"""
    return patch.object(Stopped, "back_up_once", lambda stopped, **_: stopped.back_up())


@_fails("a_write_that_only_the_former_leader_has_is_in_an_announced_copy[0]", "../simulation/test_life.py")
def a_late_survivor_drops_its_last_entries() -> Patch:
    """a survivor takes its uncommitted writes for shipped, although a successor has restored without them"""
    return patch.object(AutoRecoveryPlan, "uncommitted", property(lambda _: "drop", lambda *_: None))


@_fails("a_copy_with_unshipped_writes_is_named_and_kept_until_a_person_deletes_it", LOGS)
def any_earlier_copy_is_deleted() -> Patch:
    """the next automatic recovery deletes a copy that may hold the only record of a write"""
    return patch.multiple("storage.disk.recovery", UNSHIPPED_SUFFIX=".auto", _SHIPPED_FILE="raft.db")


@_fails("founders_of_a_faster_profile_wait_for_the_owners_expiry")
def founders_go_by_their_own_expiry() -> Patch:
    """the ownership lease does not say how long it lasts"""
    return patch.object(OwnershipLease, "expiry_s", 0.0)
