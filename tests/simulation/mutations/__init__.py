"""Every part of the guard, switched off one at a time.

What lives here: the table of mutations.  What does not: running them (tests/simulation/mutate.py).
"""

from tests.simulation.mutations import (
    auto_recover,
    clients,
    disks,
    elections,
    follower_commit,
    founding,
    life,
    log,
    membership,
    snapshots,
    votes,
)
from tests.simulation.mutations.table import Mutation

ALL: tuple[Mutation, ...] = tuple(
    sorted(
        (
            one
            for module in (
                log,
                elections,
                membership,
                snapshots,
                clients,
                disks,
                votes,
                founding,
                life,
                auto_recover,
                follower_commit,
            )
            for one in module.MUTATIONS
        ),
        key=lambda one: (one.row, one.name),
    )
)

SLICE = (
    "acknowledgement_rewinds",
    "nobody_asks_before_standing",
    "a_new_leader_changes_at_once",
    "a_read_is_not_confirmed",
    "a_leaders_attestation_confirms_a_read",
    "attestations_of_any_term_confirm_a_read",
    "reads_ignore_announcements",
    "a_leader_announces_before_its_sync",
    "a_retry_is_applied_again",
    "promises_leave_before_the_write",
    "founders_ignore_calls",
    "founders_pass_over_silent_addresses",
    "founders_ignore_the_backup_target",
    "leases_run_out_while_nothing_commits",
    "a_blocked_leader_counts_the_time",
    "a_successor_counts_the_stall",
    "entry_of_any_size_is_taken",
    "an_old_snapshot_is_installed",
    "a_restart_applies_the_tail_again",
    "a_stopping_voter_ends_at_once",
    "a_standby_is_ready_without_its_vote",
    "a_hung_disk_keeps_its_vote",
    "a_stop_ships_no_tail",
    "a_stop_counts_on_stopping_voters",
    "a_successor_creates_no_segment",
    "a_cluster_serves_before_it_asks",
    "a_restart_forgets_the_successor",
    "a_copy_in_doubt_steps_aside",
    "a_paused_voter_counts_as_lost",
    "a_survivor_counts_no_founders",
)
"""What CI tries: some of each module and of each scenario."""
