"""What `health` and the failure tolerance make of stalled servers and of zones."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from actors.edge.gateway.operations.reports import _failure_warnings, failure_tolerance
from actors.gossip.messages import MembersView
from actors.raft.status import PeerStatus, RaftStatus
from tests.unit.actors.reconciler.harness import member


def cluster(zones: str, stalled: str = "", tag: str = "zone") -> tuple[RaftStatus, MembersView]:
    """A leader's view of the voters a, b, c and so on, with a letter for the zone of each, or "-" for no tag."""
    tags = {id_: {} if zone == "-" else {tag: zone} for id_, zone in zip("abcde", zones, strict=False)}
    peers = [
        PeerStatus(id=id_, name=id_, voter=True, heard_s_ago=0.1, lag=7, stalled=id_ in stalled, unfit=id_ in stalled)
        for id_ in tags
    ]
    members = MembersView([replace(member(id_), tags=tags[id_]) for id_ in tags], "a")
    return RaftStatus(peers=peers, voters=[*tags], quorum=True), members


def test_a_stalled_voter_lowers_the_failure_tolerance() -> None:
    """The warnings name it."""
    assert failure_tolerance(*cluster("---")) == 1
    assert failure_tolerance(*cluster("---", stalled="c")) == 0
    assert _failure_warnings(*cluster("---", stalled="c")) == [
        "c counts as failed: it answers, but stays 7 entries behind; check its disk",
        "the cluster would not survive the failure of one more voter: start or replace c",
    ]


def test_health_does_not_advise_to_replace_a_server_in_a_dispute() -> None:
    """The leader may leave it behind on purpose, and it may have the only good store."""
    raft, members = cluster("---", stalled="c")
    stalled, tolerance = _failure_warnings(replace(raft, sides=[["a", "b"], ["c"]]), members)
    assert "its store is in dispute and may be the right version" in stalled
    assert tolerance.endswith("start c, and do not replace any server until the dispute is decided")


@pytest.mark.parametrize(
    ("zones", "stalled", "words"),
    [
        ("---", "", []),
        ("x", "", []),
        ("xyz", "", []),
        ("xy-", "", []),
        ("xxyyz", "", []),
        ("xxx", "", ["zone 'x', which has 3 of the 3 votes"]),
        ("xxyz", "", ["zone 'x', which has 2 of the 4 votes"]),
        ("x--", "", ["the tag `zone` is missing on 2 of the 3 voters"]),
        ("xxyyz", "c", ["zone 'x', which has 2 of the 5 votes"]),
    ],
)
def test_health_names_the_zones_that_the_quorum_needs(zones: str, stalled: str, words: list[str]) -> None:
    """Only voters that are up count."""
    warnings = [line for line in _failure_warnings(*cluster(zones, stalled)) if "zone" in line]

    assert [said in line for said, line in zip(words, warnings, strict=True)] == [True] * len(words)


@pytest.mark.parametrize(
    ("nodes", "stalled", "warns"), [("xxy", "", True), ("xyz", "", False), ("x--", "", False), ("xyz", "c", False)]
)
def test_health_names_a_node_with_several_votes_that_the_quorum_needs(nodes: str, stalled: str, warns: bool) -> None:
    warnings = " ".join(_failure_warnings(*cluster(nodes, stalled, tag="node")))

    assert ("loss of node" in warnings) == ("node 'x', which has 2 of the 3 votes" in warnings) == warns


@pytest.mark.parametrize(("nodes", "warns"), [("xy", True), ("xx", True), ("--", False), ("x", False)])
def test_health_warns_while_a_drain_leaves_two_pods(nodes, warns):
    assert ("only two servers are running" in str(_failure_warnings(*cluster(nodes, tag="node")))) == warns
