"""The states of a cluster at its target, in the core and in the manual."""

import re

import pytest
from attrs import evolve
from msgspec.structs import replace

from actors.edge.backups.expiry import ExpiryWatch, LeaseObservation
from actors.edge.backups.lease import Claimant, OwnershipLease, succession_of
from actors.edge.backups.lease_messages import OwnershipStatus
from actors.edge.backups.lease_report import LeaseReport
from actors.edge.backups.ownership import LeaseReading, Ownership, OwnershipState, Time
from actors.raft.status import PeerStatus, RaftStatus
from tests.unit.project.sources import ROOT

ME = Claimant("a" * 32, 2, ("me",), (), "App", peers=("shop",))
OWN = OwnershipLease(ME.cluster_id, 2, ("me",), (), "App")
OTHER = OwnershipLease("b" * 32, 1, ("other",), (), "App")
SUCCESSOR = replace(OTHER, previous_owners={ME.cluster_id: 7})
STAGING = replace(SUCCESSOR, peers=("staging",))
LEADS = RaftStatus(established=True, quorum=True, peers=[PeerStatus(id="me")])


def at(seconds):
    return Time(seconds, seconds)


def started(raft=LEADS):
    core = Ownership("me", ExpiryWatch(30, LeaseObservation("there")), LeaseReport("me", "there", 30))
    core.raft_answered(raft)
    return core


def owner():
    core = started()
    core.written(ME, OWN, at(0), at(0))
    return core


def finds(core, lease, seconds, me=ME):
    return core.read_for_claim(me, LeaseReading(lease, "1", at(seconds), at(seconds)))


def test_the_manual_lists_each_state_and_whether_it_serves():
    page = (ROOT / "docs/reference/troubleshooting.md").read_text()
    table = page.split("| State | When | Serves |")[1].split("\n\n")[0]
    rows = re.findall(r"^\| `?([^|`]+)`? \|[^|]+\| (\w+)", table, re.MULTILINE)
    assert rows == [(state.value, "yes" if state.serves else "no") for state in OwnershipState]


@pytest.mark.parametrize(
    ("lease", "seconds", "state"),
    [
        (OWN, 1, OwnershipState.OWNER),
        (OWN, 15, OwnershipState.ASKING),
        (OTHER, 1, OwnershipState.STRANGER),
        (replace(OTHER, servers=("me",)), 1, OwnershipState.RECOVERED),
        (STAGING, 1, OwnershipState.RIVAL),
        (STAGING, 15, OwnershipState.REPLACED),
        (replace(SUCCESSOR, restoring=True, served=ME.cluster_id), 1, OwnershipState.YIELDING),
        (SUCCESSOR, 1, OwnershipState.REPLACED),
    ],
)
def test_what_the_leader_finds_decides_its_state_and_its_verdict(lease, seconds, state):
    finds(core := owner(), lease, seconds)
    assert (core.state(at(seconds)), core.verdict.may_serve(seconds)) == (state, state.serves)


def test_raft_decides_the_states_before_and_after_a_cluster_serves():
    rafts = RaftStatus(), replace(LEADS, restoring=True), replace(LEADS, sealed=True)
    assert [started(raft).state(at(0)) for raft in rafts] == [
        OwnershipState.WAITING,
        OwnershipState.RESTORING,
        OwnershipState.SEALED,
    ]


def test_a_silent_target_holds_a_start_back_for_seconds_and_a_replaced_cluster_for_good():
    fresh, replaced = started(), started()
    finds(replaced, SUCCESSOR, 0)
    for second in range(60):
        fresh.tick(now := at(second))
        replaced.tick(now)
        assert fresh.state(now) is (OwnershipState.ASKING if second < 4 else OwnershipState.CUT_OFF)
        assert not replaced.verdict.may_serve(second)


def test_a_late_answer_counts_from_its_question():
    core = started()
    core.written(ME, OWN, at(0), at(20))
    assert not core.verdict.may_serve(20)


def test_an_outage_begins_the_wait_of_new_servers_anew():
    core, founder = started(RaftStatus()), evolve(ME, term=0, is_empty=True)
    assert not any(finds(core, OTHER, second, founder) for second in range(20))
    core.target_failed()
    assert next(second for second in range(20, 99) if finds(core, OTHER, second, founder)) == 50


@pytest.mark.parametrize("name", ["", "of a later release"])
def test_a_follower_serves_under_a_leader_that_names_no_known_state(name):
    core = started(replace(LEADS, established=False))
    core.leader_changed("leader:1")
    core.leader_answered("leader:1", OwnershipStatus(state=name), at(0), at(0))
    assert core.state(at(1)) is OwnershipState.OWNER


TOLD = succession_of(replace(SUCCESSOR, peers=ME.peers), "there")


def cut_off(lease=OWN):
    core = started()
    core.written(ME, lease, at(0), at(0))
    for seconds in range(40):
        core.tick(at(seconds))
    return core


def after_meeting(core, told, me=ME, seconds=40):
    core.met(told, me, at(seconds))
    return core.state(at(seconds))


@pytest.mark.parametrize(
    ("told", "state"),
    [
        (TOLD, OwnershipState.REPLACED),
        (replace(TOLD, peers=()), OwnershipState.REPLACED),
        (replace(TOLD, location="a copy of the bucket"), OwnershipState.OWNER),
        (replace(TOLD, peers=("staging",)), OwnershipState.OWNER),
        (replace(TOLD, previous_owners={"c" * 32: 7}), OwnershipState.OWNER),
    ],
)
def test_a_cluster_that_is_cut_off_believes_only_a_successor_of_its_target_and_peers(told, state):
    """Its renewal hangs, so it has not even noticed that it is cut off."""
    assert after_meeting(cut_off(), told) is state


def test_the_owner_believes_its_target():
    assert after_meeting(owner(), TOLD, seconds=1) is OwnershipState.OWNER


def test_a_cluster_that_has_taken_the_target_back_does_not_yield_again():
    taken_back = replace(OWN, peers=ME.peers, previous_owners={ME.cluster_id: 7, OTHER.cluster_id: None})
    assert after_meeting(cut_off(taken_back), TOLD) is OwnershipState.OWNER

    given_up = evolve(ME, cluster_id=OTHER.cluster_id)
    assert after_meeting(cut_off(SUCCESSOR), succession_of(taken_back, "there"), given_up) is OwnershipState.REPLACED


def test_founders_take_a_cluster_for_replaced_only_once_its_successor_has_served():
    lease = replace(OTHER, restoring=True, served="last", previous_owners={"earlier": 4, "last": None})

    assert started().read_for_founder(ME, LeaseReading(lease, "1", at(0), at(0))).replaced == ("earlier",)


def test_founders_claim_no_succession_before_they_have_restored():
    assert succession_of(replace(SUCCESSOR, restoring=True), "there") is None


def test_a_restarted_founder_does_not_report_an_old_restore_as_its_own(caplog):
    report = LeaseReport("me", "there", 30)
    for now in (0, 1):
        report.heard(OwnershipStatus(restored="restored 3 keys"), now)

    assert caplog.messages == ["when this cluster was founded, its leader reported: restored 3 keys"]
