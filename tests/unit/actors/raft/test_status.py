"""What a server says of Raft to those who ask: no more than it can know."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from actors.edge.console.views import status_view
from actors.raft.core.messages import Heartbeat
from actors.raft.status import BEHIND_MAX_S, RaftStatus, raft_status
from tests.unit.actors.raft.core_harness import Stage, StageServer

WRITABLE: Any = SimpleNamespace(error="", other_error="")


def seen(server: StageServer) -> RaftStatus:
    """Its view, on a disk that is well."""
    return raft_status(server.core, server.applier, WRITABLE)


def test_a_server_in_no_configuration_knows_of_no_quorum() -> None:
    """It hears a leader when it stands at the address of an old voter, which says nothing of a majority of its own."""
    stage = Stage(voters=1, strangers=1)
    outsider = stage["s1"]
    outsider.core.receive(stage.now, "s0", Heartbeat(1, 1, 0))
    assert outsider.core.state.hears_leader()

    assert (seen(outsider).quorum, seen(outsider).voters) == (False, [])


@pytest.mark.parametrize(
    ("voters", "quorum", "words"),
    [
        (["a"], True, "yes"),
        (["a"], False, "NO: writes and linearizable reads cannot be served"),
        ([], False, "NO: this server is not in a Raft configuration"),
    ],
)
def test_the_status_table_explains_the_quorum(voters: list[str], quorum: bool, words: str) -> None:
    """What is wrong is said, and what that means."""
    shown = status_view(
        {
            "node": "s1",
            "id": "1",
            "cluster_id": "c",
            "role": "follower",
            "leader": "",
            "term": 1,
            "quorum": quorum,
            "voters": voters,
            "standbys": [],
            "commit_index": 0,
            "applied_index": 0,
        }
    )

    assert [line.split(maxsplit=1)[1] for line in shown.splitlines() if line.startswith("quorum")] == [words]


def test_a_follower_that_gets_only_heartbeats_falls_behind() -> None:
    """It has applied all of its own log, and is not ready all the same."""
    stage = Stage()
    stage.elect("s0")
    stage.pass_time(1)
    assert all(seen(stage[one]).caught_up for one in ("s0", "s1", "s2"))

    beat = Heartbeat(stage.term("s0"), 99, stage.commit("s0") + 1)
    for later_s, caught_up in ((1, True), (BEHIND_MAX_S + 1, False)):
        stage["s1"].core.receive(stage.now + later_s, "s0", beat)
        assert seen(stage["s1"]).caught_up == caught_up
