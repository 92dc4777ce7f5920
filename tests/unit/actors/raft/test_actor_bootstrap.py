"""Founding a cluster by several servers, as far as one server's Raft goes."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from actors.gossip.member import GossipMember
from actors.gossip.messages import FoundCluster, MemberChanged
from actors.raft.core.configuration import ConfigurationLog
from actors.raft.core.messages import Heartbeat
from storage.disk.data_dir import DataDir
from storage.levels import LEVEL
from tests.unit.actors.raft.actor_harness import house
from tests.unit.actors.raft.core_harness import Stage, configuration
from tests.unit.actors.runtime.virtual_time import story

OTHERS = [(f"o{i}", f"o{i}", f"127.0.0.1:{i + 2}") for i in range(3)]


@story
async def test_a_server_in_use_founds_nothing(tmp_path: Path) -> None:
    """B10: another cluster is refused; its own again changes nothing, whatever configuration comes with it."""
    async with house(tmp_path) as built:
        raft = built.stage.system.ref("raft")
        before = await built.status()
        foreign = await raft.ask(FoundCluster("c2", OTHERS), timeout_s=5)
        again = await raft.ask(FoundCluster("c1", OTHERS), timeout_s=5)
        await built.pass_time(2.0)
        after = await built.status()

        assert (foreign.value, again.value) == ({"ok": False}, {"ok": True})
        assert after["peers"] == before["peers"]
        assert (after["role"], after["term"]) == ("leader", before["term"])


@story
async def test_a_leader_is_logged_by_its_name_before_there_is_a_configuration(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A server that joins hears of it from gossip first; of one that nobody has named it shows the id."""
    caplog.set_level(logging.INFO, "quorate")
    async with house(tmp_path) as built:
        built.stage.tell("raft", MemberChanged(GossipMember("o1", "one", "127.0.0.1:2", "alive", {}, 1, 1), ""))
        for term, leader in ((7, "o1"), (8, "o2")):
            built.hear(leader, Heartbeat(term, 1, 0))
            await built.pass_time(0.1)

    said = [line for line in caplog.messages if line.endswith(" leads")]
    assert "term 7: one leads" in said
    assert "term 8: o2 leads" in said


def test_servers_that_found_together_hold_one_election() -> None:
    """The first by id stands at once, the others wait their time: no votes are split."""
    stage = Stage(voters=0, strangers=3)
    for id_ in ("s2", "s1", "s0"):
        stage[id_].core.found(stage.now, configuration(["s0", "s1", "s2"]))
    stage.pass_time(1.0)

    assert stage["s0"].leads
    assert [stage.term(id_) for id_ in ("s0", "s1", "s2")] == [1, 1, 1]


def test_the_first_entry_of_a_lone_founder_says_its_level() -> None:
    """A server that joins later gets the log alone. At another level it would give the keys other versions."""
    stage = Stage(voters=0, strangers=1)
    stage["s0"].core.found(stage.now, configuration(["s0"]))
    stage.pass_time(1.0)

    of_joiner = ConfigurationLog()
    of_joiner.append(stage["s0"].core.state.journal.entries(2, 2))

    assert of_joiner.latest.level == LEVEL


@story
async def test_a_founder_finds_its_cluster_id_again(tmp_path: Path) -> None:
    """It is on the disk with the first entries."""
    async with house(tmp_path):
        pass

    data_dir = DataDir.open(tmp_path)
    assert data_dir.open_raft().load().cluster_id == "c1"
    data_dir.close()
