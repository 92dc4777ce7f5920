"""The conditions of --auto-recover that no short simulated story reaches."""

import pytest
from msgspec.structs import replace

from actors.config import NodeConfig
from actors.edge.backups.auto_recovery import time_left, way_out, why_never, why_stay
from actors.edge.backups.lease import Claimant, OwnershipLease
from actors.edge.backups.lease_messages import RecoveryOutlook
from actors.edge.backups.messages import ShippingStatus
from actors.edge.backups.unshipped import FRESH_S, UnshippedWrites
from actors.raft.apply.changes import LastWrite
from actors.raft.recovery import Evidence, Peer, RecoveryStatus
from actors.raft.status import RaftStatus
from actors.shared.app import STORE

RAFT = RaftStatus(commit_index=9, applied_index=9)
SURVIVOR = RecoveryStatus("a", "a", "a:1", "old", "", False, 2, 9, 9, unshipped_max_s=11.0)
SURVIVOR = replace(SURVIVOR, bootstrap_expect=3, peer_options=("app:1",))
RESTART_S = 100.0
KEEPS_DATA = {"last_index": 9, "auto_recover_fault": ""}


def beside_two(**fields):
    """The verdict beside two servers without a vote.  By default they are empty."""
    voters = [Peer(name, name, f"{name}:1", "voter", True, "failed") for name in "abc"]
    empty = {"last_index": 0}
    new = {name: replace(SURVIVOR, **{"id": name, "node": name} | empty | fields) for name in "de"}
    evidence = Evidence(SURVIVOR, voters, new, set(), given={"app:1": ["a:1"]})
    return why_stay(RecoveryOutlook(True, "", is_free=True), evidence, RESTART_S)


def among(peers, given=(), *, voters="abc", **of_last):
    """The evidence of the server "a". peers: of each server that answers. A small letter is a server's address."""
    servers = {
        name: replace(SURVIVOR, id=name, node=name, address=name, peer_options=tuple(its), auto_recover_fault="")
        for name, its in peers.items()
    }
    servers |= {name: replace(one, last_index=0) for name, one in servers.items() if name in "xyz"}
    servers[[*servers][-1]] = replace(servers[[*servers][-1]], **of_last)
    given = {peer: [peer] for its in peers.values() for peer in its} | {
        name: [*its] for name, its in dict(given).items()
    }
    own = servers.pop("a")
    return Evidence(own, [Peer(one, one, one, "voter", True, "failed") for one in voters], servers, set(), given=given)


def after(silent_s):
    return RecoveryOutlook(True, "", is_free=True, silent_s=silent_s)


def shipped():
    remainder, lease = UnshippedWrites(), OwnershipLease("old", 2, (), (), STORE, fences=True)
    remainder.observed(Claimant("old", 2, (), (), STORE, ships=True), lease, 0.0, is_free=True)
    remainder.shipped(RAFT, ShippingStatus(ships=True), 0.0)
    assert not remainder.outlook(RAFT, LastWrite(2, 7), 1.0).why_needed
    return remainder


def test_empty_servers_count():
    assert not beside_two()


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"quorum": True}, "has a quorum"),
        ({"id": "b", "recovering": True}, "`recover`"),
        ({"unshipped_max_s": None}, "without --backup-to"),
        ({"cluster_id": "a neighbour"}, "this server finds only 1"),
        ({"id": "one server at two addresses"}, "this server finds only 2"),
        (KEEPS_DATA, "may only be restarting"),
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
    assert (
        bool(why_stay(RecoveryOutlook(True, "", has_successor=True), Evidence(SURVIVOR, [], answers, set()), RESTART_S))
        == waits
    )


@pytest.mark.parametrize(
    ("peers", "given", "can_found"),
    [
        ({"a": "axy", "x": "axy", "y": "axy"}, {}, True),
        ({"a": "xy", "x": "ay", "y": "ax"}, {}, True),
        ({"a": "abcxy", "x": "abcxy", "y": "abcxy"}, {"b": "", "c": ""}, True),
        ({"a": "xyz", "x": "xyz", "y": "xyz", "z": "xyz"}, {}, True),
        ({"a": "abc", "x": "axy", "y": "axy"}, {}, False),
        ({"a": "axy", "x": "axy", "y": "acy"}, {}, False),
        ({"a": "N", "x": "N", "y": "N"}, {"N": "abc"}, True),
        ({"a": "N", "x": "N", "y": "N"}, {"N": ""}, False),
        ({"a": "N", "x": "N", "y": "M"}, {"N": "ax", "M": "a"}, False),
        ({"a": "BG", "x": "BG", "y": "BG"}, {"B": "", "G": "axy"}, True),
    ],
    ids=[
        "one list",
        "lists of the others",
        "a list with deleted hosts",
        "a survivor that is not on the list",
        "an outdated list at the survivor",
        "an outdated list at a replacement",
        "a name that lags",
        "a name that fails",
        "a server with another name",
        "two names, of which one was deleted",
    ],
)
def test_a_survivor_steps_aside_only_for_servers_that_can_found_a_cluster(peers, given, can_found):
    evidence = among(peers, given)

    assert (not why_stay(after(0), evidence, RESTART_S)) == can_found
    assert not way_out(after(RESTART_S - 1), evidence, RESTART_S)
    assert way_out(after(RESTART_S), evidence, RESTART_S) == ("" if can_found else "recover --address a")


def test_a_server_without_bootstrap_expect_would_hold_the_founders_back():
    evidence = among(dict.fromkeys("axyz", "N"), {"N": "axyz"}, bootstrap_expect=0)
    assert "z was not started with --bootstrap-expect 3" in why_stay(after(0), evidence, RESTART_S)


def test_too_few_survivors_name_the_one_with_the_latest_log():
    evidence = among(dict.fromkeys("ab", "N"), {"N": "ab"}, voters="abcde", last_index=10)
    assert way_out(after(RESTART_S), evidence, RESTART_S) == "recover --address b"


def three_of_six(peers, given, **fields):
    return replace(among(dict.fromkeys("abs", peers), given, voters="abcde"), **fields)


@pytest.mark.parametrize(
    "evidence",
    [
        three_of_six("N", {"N": "abs"}),
        three_of_six("BG", {"B": "", "G": "abs"}),
        three_of_six("N", {"N": "1bs"}, own_addresses=frozenset("1")),
    ],
    ids=["one name", "the old half's name was deleted", "the servers advertise host names"],
)
def test_voters_that_have_left_the_name_get_time_to_restart(evidence):
    assert "they have 100 s" in why_stay(after(RESTART_S - 1), evidence, RESTART_S)
    assert "they have 100 s" in why_stay(after(1e9), replace(evidence, listed_s_ago=RESTART_S - 1), RESTART_S)
    assert not why_stay(after(RESTART_S), evidence, RESTART_S)
    assert time_left(after(30), evidence, RESTART_S).left_s == 70
    assert time_left(after(30), replace(evidence, listed_s_ago=10), RESTART_S).left_s == 90
    assert time_left(replace(after(30), is_free=False, expires_in_s=80), evidence, RESTART_S).left_s == 80
    assert not time_left(replace(after(30), why_needed="a fault"), evidence, RESTART_S)
    assert not time_left(after(RESTART_S), evidence, RESTART_S)
    assert not way_out(after(RESTART_S), evidence, RESTART_S)


@pytest.mark.parametrize(
    "evidence",
    [
        three_of_six("N", {"N": "abcs"}),
        three_of_six("N", {"N": "bs"}),
        three_of_six("abs", {}),
        three_of_six("absH", {"H": "12"}),
        three_of_six("BG", {"B": "", "G": "abs"}, unresolved=frozenset("B")),
        three_of_six("N", {"N": "1bs3"}, own_addresses=frozenset("1")),
    ],
    ids=[
        "a quorum is listed",
        "the name does not list the survivor",
        "a list says nothing",
        "a list has a host with two addresses",
        "the lookup of one name fails",
        "a silent address may be that of a voter with a host name",
    ],
)
def test_time_alone_gives_no_voter_up(evidence):
    assert "restarting or cut off" in why_stay(after(1e9), evidence, RESTART_S)
    assert not time_left(after(30), evidence, RESTART_S)
    assert not way_out(after(RESTART_S - 1), evidence, RESTART_S)
    assert way_out(after(RESTART_S), evidence, RESTART_S) == "recover --address s"


@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.parametrize(
    "evidence",
    [
        three_of_six("BG", {"B": "", "G": "abs"}, unresolved=frozenset("B")),
        three_of_six("B", {"B": ""}),
        replace(among({"a": "BG"}, {"B": "", "G": "a"}), unresolved=frozenset("B")),
    ],
    ids=["one of two names", "the only name was deleted", "a lone survivor"],
)
def test_the_reason_names_the_lookup_that_fails(evidence, has_successor):
    outlook = replace(after(1e9), has_successor=has_successor)
    assert "the DNS lookup fails for B (" in why_stay(outlook, evidence, RESTART_S)


def test_a_failed_lookup_does_not_matter_once_the_voters_are_replaced():
    evidence = replace(among(dict.fromkeys("axy", "BG"), {"B": "", "G": "axy"}), unresolved=frozenset("B"))
    assert "DNS" not in why_stay(replace(after(0), is_free=False), evidence, RESTART_S)
    assert not why_stay(after(0), evidence, RESTART_S)


def test_a_read_from_before_a_freeze_proves_nothing():
    assert shipped().outlook(RAFT, LastWrite(2, 7), FRESH_S).why_needed


@pytest.mark.parametrize("applied", [9, 10])
def test_a_later_commit_has_to_be_shipped_too(applied):
    assert shipped().outlook(replace(RAFT, commit_index=10, applied_index=applied), LastWrite(2, 8), 1.0).why_needed


def test_a_programs_own_state_machine_needs_a_person(tmp_path):
    config = NodeConfig(tmp_path, peers="app.internal:7946", bootstrap_expect=3, backup_to="s3://bucket/app")
    assert not why_never(config, STORE)
    assert "does not ship individual writes" in why_never(config, "bank")
