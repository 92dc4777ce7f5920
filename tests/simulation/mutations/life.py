"""What gets a service through a second failure, switched off.

It counts to row 15, with the other rules for servers that come and go.  Each names a simulated story, which has to hold
without the mutation: a seed's run changes with every request that the product adds.
"""

from contextlib import nullcontext
from math import inf
from unittest.mock import patch

from actors.edge.backups.expiry import ExpiryWatch, LeaseObservation
from actors.edge.backups.final import FinalActor
from actors.edge.backups.founding import Restorer
from actors.edge.backups.ownership import Ownership
from actors.edge.backups.ownership_actor import OwnershipActor
from actors.gossip.bootstrap import Bootstrap
from actors.raft.actor import RaftActor
from actors.raft.recovery import RecoveryStatus
from actors.reconciler.stop_plan import RollCall
from actors.server.stopping import Stopping
from actors.server.survivor import Survivor
from actors.shared.verdict import OwnershipVerdict
from storage.backup.target import Target
from tests.simulation.mutations.table import Patch, Table, rewritten

MUTATIONS = Table()


def _fails(story, file="test_life.py"):
    return MUTATIONS.row(15, story=f"../simulation/{file}::test_{story}")


@_fails("a_cluster_that_restarts_while_the_bucket_is_away_serves")
def every_seal_waits_for_the_bucket() -> Patch:
    """a seal does not say that the ownership lease is still held"""
    return rewritten(FinalActor, "_save", '_set("held")', '_set("closed")')


@_fails("an_orderly_stop_loses_no_write_that_an_outage_has_held_back")
def a_stop_ships_no_tail() -> Patch:
    """a sealed cluster takes its last changes for stored"""
    return patch.object(FinalActor, "_store", return_value="")


@_fails("the_last_quorum_saves_every_write[0-1]", "test_ending.py")
def a_stop_counts_on_stopping_voters() -> Patch:
    """a stopping server takes every voter that answers for one that stays"""
    return patch.object(RollCall, "staying", property(lambda roll: set(roll.stops)))


@_fails("a_survivor_ships_what_it_has_and_still_asks_to_keep_the_disks", "test_stops_at_a_bucket.py")
def a_survivor_takes_its_copy_along() -> Patch:
    """a last server without a quorum stops without shipping"""
    return patch.object(Stopping, "_ship_alone", return_value=None)


@_fails("writes_outlast_total_losses_in_a_row_without_any_base", "test_shipping.py")
def a_successor_creates_no_segment() -> Patch:
    """founders serve without having taken the log's next number"""
    return patch.object(Restorer, "_put_takeover", return_value=True)


@_fails("a_lost_download_of_a_small_backup_does_not_hold_founders_for_minutes")
def small_transfers_wait_for_minutes() -> Patch:
    """a backup of a few bytes gets the time of a large one"""
    return patch.object(Target, "transfer_of", return_value=nullcontext())


@_fails("replicas_come_back_although_their_application_crashes_during_the_wait")
def each_process_watches_anew() -> Patch:
    """a founder forgets at a restart for how long it has watched the ownership lease"""
    return patch("actors.edge.backups.ownership_actor.load_seen", lambda _, target: LeaseObservation(target))


@_fails("a_founder_that_loses_the_others_before_the_restore_begins_anew", "test_founders.py")
def nobody_begins_anew() -> Patch:
    """a server without data stays in a cluster that is over"""
    return patch.object(Survivor, "_may_begin_anew", return_value=False)


@_fails("founders_that_lose_the_lease_before_the_restore_join_its_returning_owner", "test_founders.py")
def founders_with_a_leader_wait_for_ever() -> Patch:
    """only a server without a quorum asks whether its cluster is over"""
    return patch.object(Ownership, "_is_restore_stuck", return_value=False)


@_fails("founders_pass_a_dead_address")
def founders_wait_for_a_dead_address() -> Patch:
    """a silent address holds founders back although the ownership lease is free"""
    return patch.object(Bootstrap, "_is_passed", return_value=False)


@_fails("founders_wait_while_a_hidden_survivor_lives", "test_founders.py")
def a_survivor_shows_no_life() -> Patch:
    """only a leader changes the ownership lease"""
    return patch.object(Ownership, "_heartbeat", return_value=None)


@_fails("a_cluster_that_was_recovered_twice_takes_the_lease_without_any_of_its_servers", "test_founders.py")
def a_recovered_cluster_needs_a_common_server() -> Patch:
    """a recovered cluster's id does not count at the ownership lease"""
    return patch("actors.edge.backups.lease.descends", return_value=False)


@_fails("a_replacement_that_got_a_log_without_a_majority_follows_the_recovery", "test_founders.py")
def any_log_makes_a_survivor() -> Patch:
    """a replacement that no majority has added stays behind at a recovery"""
    return patch.object(RecoveryStatus, "is_newcomer", False)


@_fails("staging_remembers_production_across_restarts_and_says_how_to_take_over", "test_founders.py")
def staging_takes_a_free_lease() -> Patch:
    """founders take over from a cluster that they have watched under another DNS name"""
    return patch.object(ExpiryWatch, "why_not_found", return_value="")


@_fails("a_survivor_that_is_behind_the_target_is_not_recovered")
def recover_ignores_the_target() -> Patch:
    """a survivor is recovered although it lacks shipped writes"""
    return patch("actors.edge.backups.shipping.Shipping.is_target_ahead", return_value=False)


@_fails("a_leader_that_thaws_answers_no_call_that_has_waited_for_it", "test_replaced.py")
def a_cluster_serves_before_it_asks() -> Patch:
    """a leader takes writes at once after a silence"""
    return patch.object(RaftActor, "_may_serve", return_value=True)


@_fails("old_disks_count_what_is_lacking_and_stay_stopped_without_the_bucket", "test_replaced.py")
def a_restart_forgets_the_successor() -> Patch:
    """a replaced cluster does not seal itself"""
    return patch.object(Ownership, "_must_seal", return_value=False)


@_fails("a_silent_bucket_delays_a_start_by_seconds_and_no_change_of_leader", "test_replaced.py")
def a_start_waits_for_the_bucket() -> Patch:
    """a cluster serves only once the target has answered"""
    return patch.object(Ownership, "_has_waited", return_value=False)


@_fails("a_running_cluster_does_not_yield_to_another_deployment_until_it_has_paused", "test_replaced.py")
def a_running_cluster_yields_to_staging() -> Patch:
    """every successor stops a cluster that has never paused"""
    return patch("actors.edge.backups.ownership.is_elsewhere", return_value=False)


@_fails("replicas_return_from_zero_although_a_replaced_cluster_is_in_their_name", "test_replaced.py")
def a_replaced_cluster_calls_founders() -> Patch:
    """founders wait to join a cluster that was replaced"""
    return patch("actors.gossip.messages.Join.is_replaced", property(lambda self: False, lambda self, _: None))


@_fails("an_empty_server_lets_no_other_into_a_cluster_that_may_have_ended")
def empty_servers_draw_each_other_back() -> Patch:
    """a server that has heard no leader lets others in"""
    return patch("actors.server.wiring.Wiring._may_end", return_value=False)


@_fails("the_founders_of_a_replaced_cluster_do_not_hold_back_later_ones")
def replaced_founders_answer_for_ever() -> Patch:
    """a server that has founded a cluster says so to all later founders"""
    never = property(lambda self: bool, lambda self, _: None)
    return patch("actors.gossip.context.GossipState.is_replaced", never, create=True)


@_fails("a_replaced_cluster_does_not_hold_back[a survivor]")
def a_replaced_cluster_prevents_a_recovery() -> Patch:
    """a survivor takes a replaced cluster with a quorum for one that serves"""
    return patch.object(RecoveryStatus, "is_replaced", False)


@_fails("a_running_cluster_does_not_yield_to_another_deployment_until_it_has_paused", "test_replaced.py")
def a_new_leader_asks_no_voter() -> Patch:
    """a leader that has just started takes its whole cluster for paused"""
    return patch.object(Ownership, "must_ask_voters", return_value=False)


@_fails("an_empty_server_gets_no_log_before_the_cluster_has_asked_its_target", "test_replaced.py")
def old_disks_take_in_newcomers() -> Patch:
    """a cluster that may have been replaced gives its log to empty servers"""
    return patch("actors.raft.actor.RaftActor._keeps_newcomers_out", return_value=False)


@_fails("a_recovered_survivor_takes_its_empty_replacements_for_no_second_cluster")
def empty_replacements_are_a_second_cluster() -> Patch:
    """a recovered server reports the empty servers that it has left behind"""
    return patch("actors.gossip.second_cluster.have_one_origin", return_value=False)


@_fails("a_hung_actor_prolongs_no_verdict", "test_replaced.py")
def a_verdict_has_no_deadline() -> Patch:
    """a yes holds until the next verdict"""
    return patch.object(OwnershipVerdict, "may_serve", lambda self, _: self.valid_until > -inf)


@_fails("status_shows_the_state_at_every_server", "test_replaced.py")
def a_verdict_is_sent_once() -> Patch:
    """a restarted actor waits for the next verdict"""
    return patch.object(OwnershipActor, "_on_died", return_value=None)
