"""What gets a service through a second failure, switched off.

It counts to row 15, with the other rules for servers that come and go.  Each names a simulated story, which has to hold
without the mutation: a seed's run changes with every request that the product adds.
"""

from contextlib import nullcontext
from unittest.mock import patch

from actors.backups.final import FinalActor
from actors.backups.mark_actor import MarkActor
from actors.server.stopping import Stopping
from storage.backup.target import Target
from tests.simulation.mutations.table import Patch, Table

MUTATIONS = Table()


def _fails(story, file="test_life.py"):
    return MUTATIONS.row(15, story=f"../simulation/{file}::test_{story}")


@_fails("a_cluster_that_restarts_while_the_bucket_is_away_serves")
def every_seal_waits_for_the_bucket() -> Patch:
    """a seal does not say that the mark is still held"""
    return patch("actors.backups.final.HELD_FROM_LEVEL", 99)


@_fails("an_orderly_stop_loses_no_write_that_an_outage_has_held_back")
def a_stop_ships_no_tail() -> Patch:
    """a sealed cluster takes its last changes for stored"""
    return patch.object(FinalActor, "_store", return_value="")


@_fails("a_survivor_ships_what_it_has_and_still_asks_to_keep_the_disks", "test_stops_at_a_bucket.py")
def a_survivor_takes_its_copy_along() -> Patch:
    """a last server without a quorum stops without shipping"""
    return patch.object(Stopping, "_ship_alone", return_value=None)


@_fails("writes_outlast_total_losses_in_a_row_without_any_base", "test_shipping.py")
def a_successor_creates_no_segment() -> Patch:
    """founders serve without having taken the log's next number"""
    return patch.object(MarkActor, "_fence", return_value=True)


@_fails("a_lost_download_of_a_small_backup_does_not_hold_founders_for_minutes")
def small_transfers_wait_for_minutes() -> Patch:
    """a backup of a few bytes gets the time of a large one"""
    return patch.object(Target, "transfer_of", return_value=nullcontext())
