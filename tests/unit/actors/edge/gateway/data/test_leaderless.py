"""What a server without a leader says is missing."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from actors.edge.gateway.data.leaderless import why_leaderless, why_unjoined
from actors.raft.status import PeerStatus, RaftStatus


def raft(voters: int, standbys: int = 0) -> RaftStatus:
    """A configuration of voters a, b, c ... and standbys behind them."""
    names = [chr(ord("a") + number) for number in range(voters + standbys)]
    return RaftStatus(
        peers=[
            PeerStatus(id=name, name=name, address=f"{name}:1", voter=number < voters)
            for number, name in enumerate(names)
        ]
    )


ADVICE = (
    "start the missing servers with their data directories, or, if a majority is permanently lost, "
    "run `recover --address` with the address of a server that has data"
)
ONE_IN_THREE = "1 of 3 voters can be reached, but a quorum needs 2"
TWO_IN_THREE = "2 of 3 voters can be reached, which is a quorum: an election may be in progress, so try again"


@pytest.mark.parametrize(
    ("voters", "alive", "line"),
    [
        (3, "a", f"{ONE_IN_THREE}; missing: b at b:1 (unknown), c at c:1 (unknown); {ADVICE}"),
        (1, "", f"0 of 1 voter can be reached, but a quorum needs 1; missing: a at a:1 (unknown); {ADVICE}"),
        (3, "ab", f"{TWO_IN_THREE}; missing: c at c:1 (unknown)"),
        (3, "abc", TWO_IN_THREE.replace("2 of 3", "3 of 3")),
    ],
)
def test_the_voters_that_are_missing_are_named(voters: int, alive: str, line: str) -> None:
    """How many there are, how many it takes, and where the others should be; a standby counts for nothing."""
    assert why_leaderless("a", raft(voters, standbys=1), dict.fromkeys(alive, "alive")) == line


def test_a_long_list_is_cut() -> None:
    """One line, however many servers there are."""
    assert why_leaderless("a", raft(7), {"a": "alive", "b": "alive"}).endswith(
        f"e at e:1 (unknown) and 2 more; {ADVICE}"
    )


def test_a_disk_that_takes_no_writes_is_named() -> None:
    """While every disk is full, all servers can be reached, but none is elected."""
    full = replace(raft(3), storage_error="raft.db: database or disk is full")

    assert why_leaderless("a", full, dict.fromkeys("abc", "alive")) == (
        "3 of 3 voters can be reached, which is a quorum; the disk of a does not accept writes "
        "(raft.db: database or disk is full)"
    )
    assert why_leaderless("a", full, {"a": "alive"}).endswith(
        f"; the disk of a does not accept writes (raft.db: database or disk is full); {ADVICE}"
    )


def test_what_gossip_thinks_of_them() -> None:
    """A failed server is to be started, one that left is gone for good; a suspect may come back."""
    line = why_leaderless("a", raft(3), {"a": "alive", "b": "failed", "c": "suspect"})

    assert line.endswith(f"missing: b at b:1 (failed), c at c:1 (suspect); {ADVICE}")


def test_a_server_that_has_joined_nobody() -> None:
    """What was heard from the peers it was told to join."""
    assert why_unjoined("one", {"seeking": [{"address": "a:1", "error": ""}]}) == (
        "one has not joined a cluster yet (a:1: no answer yet)"
    )
    assert why_unjoined("one", {}) == "one has not joined a cluster yet (it knows no peer to ask)"
