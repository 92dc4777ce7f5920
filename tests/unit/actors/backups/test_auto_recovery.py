"""The conditions of --auto-recover that no short simulated story reaches."""

import pytest
from msgspec.structs import replace

from actors.app import STORE
from actors.backups.auto_recovery import FRESH_S, Remainder, why_never, why_stay
from actors.backups.lease import Claimant, OwnershipLease
from actors.backups.lease_messages import Prospect
from actors.backups.messages import Tail
from actors.config import NodeConfig
from actors.raft.recovery import Evidence, Peer, Standing
from actors.raft.status import RaftStatus

RAFT = RaftStatus(commit_index=9, applied_index=9)
SURVIVOR = Standing("a", "a", "a:1", "old", "", False, 2, 9, 9, level=5, known_level=5, unshipped_max_s=11.0)


def beside_two(**fields):
    """The verdict beside two servers without a vote.  By default they are empty, and answer as release 0.5.0 does."""
    voters = [Peer(name, name, f"{name}:1", "voter", True, "failed") for name in "abc"]
    new = {name: replace(SURVIVOR, **{"id": name, "node": name, "last_index": 0} | fields) for name in "de"}
    return why_stay(Prospect(True, "", is_free=True), Evidence(SURVIVOR, voters, new, set()), 3)


def shipped():
    remainder, lease = Remainder(), OwnershipLease("old", 2, (), (), STORE, fences=True)
    remainder.observed(Claimant("old", 2, (), (), STORE, ships=True), lease, 0.0, is_free=True)
    remainder.shipped(RAFT, Tail(ships=True), 0.0)
    assert not remainder.prospect(RAFT, 7, 1.0).why_needed
    return remainder


def test_empty_servers_of_the_previous_release_count():
    assert not beside_two()


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"quorum": True}, "has a quorum"),
        ({"id": "b", "recovering": True}, "`recover`"),
        ({"known_level": 4}, "does not know level 5"),
        ({"unshipped_max_s": None}, "without --backup-to"),
        ({"cluster_id": "a neighbour"}, "it finds 1"),
        ({"id": "one server at two addresses"}, "it finds 2"),
        ({"last_index": 9, "auto_recover_fault": ""}, "may only be restarting"),
    ],
)
def test_a_survivor_stays_beside_servers_that_replace_no_majority(fields, why):
    assert why in beside_two(**fields)


@pytest.mark.parametrize(
    ("others", "waits"),
    [
        ([], True),
        ([{}], True),
        ([{"quorum": True}], False),
        ([{"quorum": True, "is_replaced": True}], True),
        ([{}, {"last_index": 0}], False),
        ([{}, {}, {"last_index": 0}], True),
    ],
)
def test_a_late_survivor_waits_until_its_successor_has_a_quorum_or_needs_it(others, waits):
    answers = {str(at): replace(SURVIVOR, id=str(at), cluster_id="new", **one) for at, one in enumerate(others)}
    assert bool(why_stay(Prospect(True, "", has_successor=True), Evidence(SURVIVOR, [], answers, set()), 3)) == waits


def test_a_read_from_before_a_freeze_proves_nothing():
    assert shipped().prospect(RAFT, 7, FRESH_S).why_needed


@pytest.mark.parametrize("applied", [9, 10])
def test_a_later_commit_has_to_be_shipped_too(applied):
    assert shipped().prospect(replace(RAFT, commit_index=10, applied_index=applied), 8, 1.0).why_needed


def test_a_programs_own_state_machine_needs_a_person(tmp_path):
    config = NodeConfig(tmp_path, peers="app.internal:7946", bootstrap_expect=3, backup_to="s3://bucket/app")
    assert not why_never(config, STORE)
    assert "ships no single writes" in why_never(config, "bank")
