"""What Raft takes from gossip when its server joins a cluster, and whom it tells who leads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from actors.config import NodeConfig
from actors.edge.gateway.admission.calls import ClientCalls
from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.data.local_reads import SocketReads
from actors.gossip.actor import GossipActor
from actors.gossip.messages import Adopt, FoundCluster, JoinPeers
from actors.raft.actor import RaftActor
from actors.raft.core.entries import NO_OP
from actors.raft.core.messages import (
    Append,
    Heartbeat,
    LeaderChanged,
    Propose,
    RaftStatusRequest,
    ViewRequest,
    WhoLeads,
)
from actors.runtime.actor import Actor, Context, Sender, handles
from storage.disk.data_dir import DataDir
from storage.disk.raft_messages import RaftLoaded
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.unit.actors.gossip.actor_harness import House, Server
from tests.unit.actors.raft.actor_harness import house
from tests.unit.actors.runtime.virtual_time import story
from transport.wire import PROTOCOL_VERSION, FrameOrigin, Header, encode_body, kind_of

ENTRY = (NO_OP, 2, 1)
APPEND = Append(1, 1, 1, 0, 0, [ENTRY])


async def start_raft(server: Server, path: Path, **options) -> None:
    """Add Raft to a server's gossip and persistence."""
    config = NodeConfig(data_dir=path, **options)
    local_reads = partial(SocketReads, calls=ClientCalls(GatewayLimits()))
    how = {"machine": KeyValueStore, "found_cluster": False, "local_reads": local_reads}
    raft = partial(RaftActor, identity=server.identity, config=config, **how)
    await server.stage.play(("raft", raft))


def hear(server: Server, message: object) -> None:
    """The leader's first message arrives."""
    header = Header(PROTOCOL_VERSION, "raft", kind_of(message), "raft", 1, 0, None)
    assert server.stage.system.deliver(header, FrameOrigin("n0", "n0:7946", "c0", 1, 1), encode_body(message), None)


def on_disk(path: Path) -> RaftLoaded:
    """What a start finds in raft.db."""
    data_dir = DataDir.open(path)
    try:
        return data_dir.open_raft().load()
    finally:
        data_dir.close()


def nothing(server: Server) -> None:
    """Leave the server alone."""


def keep_raft_busy(server: Server) -> None:
    """Leave more ordinary mail than one turn takes."""
    server.stage.tell("raft", *[Propose([])] * 2 * server.stage.system.limits.turn_messages)


def fill_mailbox(server: Server) -> None:
    """Leave no room for urgent messages."""
    while server.stage.tell("raft", ViewRequest()) == [True]:
        pass


def crash_raft(server: Server) -> None:
    """Crash it before its next turn."""
    server.stage.system.crash("raft")


@pytest.mark.parametrize(
    ("trouble", "first"),
    [(nothing, APPEND), (fill_mailbox, APPEND), (crash_raft, APPEND), (keep_raft_busy, Heartbeat(1, 1, 0))],
)
@story
async def test_the_first_write_of_a_joiner_names_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: Callable[[Server], None], first: object
) -> None:
    """The leader is heard as soon as the links would let it in.  The id causes no write of its own."""
    adopt = GossipActor._adopt

    def adopt_amid_trouble(gossip: GossipActor, effect: Adopt) -> None:
        trouble(joiner)
        adopt(gossip, effect)
        hear(joiner, first)

    monkeypatch.setattr(GossipActor, "_adopt", adopt_amid_trouble)
    async with House(tmp_path) as servers:
        await servers.start("n0", cluster_id="c0")
        joiner = await servers.start("n1")
        await start_raft(joiner, tmp_path / "n1")
        await joiner.ask(JoinPeers(["n0:7946"]))
        await joiner.stage.settle(2)

    loaded = on_disk(tmp_path / "n1")
    assert (loaded.cluster_id, loaded.hard_state.term) == ("c0", 1)


@pytest.mark.parametrize("ended", ["raft", "gossip", "the process"])
@story
async def test_the_cluster_id_survives_a_restart_before_the_first_write(tmp_path: Path, ended: str) -> None:
    """Raft has handled gossip's message by then, and nobody sends it again."""
    async with House(tmp_path) as servers:
        await servers.start("n0", cluster_id="c0")
        joiner = await servers.start("n1")
        await start_raft(joiner, tmp_path / "n1")
        await joiner.ask(JoinPeers(["n0:7946"]))
        await joiner.stage.settle(1)
        if ended == "the process":
            await joiner.stop()
            assert on_disk(tmp_path / "n1").cluster_id == ""
            await start_raft(await joiner.start(), tmp_path / "n1")
        else:
            joiner.stage.system.crash(ended)
        await joiner.stage.settle(2)
        hear(joiner, APPEND)
        await joiner.stage.settle(2)

    loaded = on_disk(tmp_path / "n1")
    assert (loaded.cluster_id, loaded.entries) == ("c0", [ENTRY])


@story
async def test_a_founder_among_several_writes_the_id_with_its_configuration(tmp_path: Path) -> None:
    """A second id changes nothing."""
    async with House(tmp_path) as servers:
        founder = await servers.start("n1")
        await start_raft(founder, tmp_path / "n1")
        voters = [(founder.identity.id, "n1", founder.address), ("n2", "n2", "n2:7946")]
        await founder.ask(FoundCluster("c0", voters), actor="raft")
        founder.stage.tell("raft", Adopt("c9"))
        await founder.stage.settle(2)

    loaded = on_disk(tmp_path / "n1")
    assert (loaded.cluster_id, loaded.snapshot is not None) == ("c0", True)


@pytest.mark.parametrize("level", [1, LEVEL])
@story
async def test_a_founder_is_at_the_founders_level_before_any_has_answered(tmp_path: Path, level: int) -> None:
    """It is in the first configuration."""
    async with House(tmp_path) as servers:
        founder = await servers.start("n1")
        await start_raft(founder, tmp_path / "n1")
        voters = [(founder.identity.id, "n1", founder.address), ("n2", "n2", "n2:7946")]
        await founder.ask(FoundCluster("c0", voters, level), actor="raft")
        status = await founder.ask(RaftStatusRequest(), actor="raft")

    assert (status.level, status.restoring) == (level, False)


class Asker(Actor):
    """Asks who leads, and notes each leader that it is told of."""

    def __init__(self, context: Context, question: WhoLeads, told: list[str]) -> None:
        super().__init__(context)
        self._told = told
        context.ref("raft").tell(question)

    @handles(LeaderChanged)
    def _on_leader_changed(self, msg: LeaderChanged, sender: Sender) -> None:
        self._told.append(msg.leader)


@pytest.mark.parametrize(("name", "subscribe", "expected"), [("any", True, ["me", "other"]), ("etcd", False, [])])
@story
async def test_an_actor_hears_of_new_leaders_if_it_subscribes(
    tmp_path: Path, name: str, subscribe: bool, expected: list[str]
) -> None:
    """Its name decides nothing."""
    told: list[str] = []
    async with house(tmp_path) as built:
        await built.stage.play((name, partial(Asker, question=WhoLeads(subscribe), told=told)))
        await built.pass_time(0.1)
        built.hear("other", Heartbeat(7, 1, 0))
        await built.pass_time(0.1)

    assert told == expected
