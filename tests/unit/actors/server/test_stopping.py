"""Stopping in order (actors/server/stopping.py) where the steps take long, since the servers are far apart."""

from __future__ import annotations

import asyncio

from actors.config import NodeConfig
from actors.edge.gateway.data.messages import Finish, OperatorRequest
from actors.gossip.member import GossipMember
from actors.gossip.messages import MembersRequest, MembersView
from actors.raft.core.messages import RaftStatusRequest, RaftView, ServerView, TransferLeadership, ViewRequest
from actors.raft.status import PeerStatus, RaftStatus
from actors.reconciler.messages import StopNotice, WhoStops
from actors.runtime.actor import Context, Sender, handles
from actors.server.stopping import Stopping
from actors.shared.app import STORE
from actors.shared.identity import Identity
from tests.unit.actors.runtime.harness import Player, Stage, linked
from tests.unit.actors.runtime.virtual_time import story
from transport.protocol import Response, encode_payload
from transport.wire import Json

ME, OTHER = "me:1", "other:1"


class Raft(Player):
    """Leads until its handover has taken `takes_s`; that may be longer than anybody waits."""

    def __init__(self, context: Context, stage: Stage, takes_s: float) -> None:
        super().__init__(context, stage)
        self.takes_s = takes_s
        self.role = "leader"

    @handles(RaftStatusRequest)
    def _on_status(self, msg: RaftStatusRequest, sender: Sender) -> RaftStatus:
        peers = [PeerStatus(id="me", address=ME), PeerStatus(id="other", address=OTHER)]
        return RaftStatus(role=self.role, leader_address="", peers=peers)

    @handles(ViewRequest)
    def _on_view(self, msg: ViewRequest, sender: Sender) -> RaftView:
        servers = [ServerView(name, name, f"{name}:1", True, 1, 0.0) for name in ("me", "other")]
        return RaftView("me", self.role == "leader", True, 1, 1, servers)

    @handles(TransferLeadership)
    async def _on_transfer(self, msg: TransferLeadership, sender: Sender) -> Json:
        await asyncio.sleep(self.takes_s)
        self.role = "follower"
        self.note("handed over")
        return Json({"ok": True, "reason": ""})


class Members(Player):
    """Gossip and reconciler: both servers are alive, and the other one stays."""

    @handles(MembersRequest)
    def _on_members(self, msg: MembersRequest, sender: Sender) -> MembersView:
        return MembersView([GossipMember(name, name, f"{name}:1", "alive", {}, 1, 1) for name in ("me", "other")], "me")

    @handles(StopNotice, WhoStops)
    def _on_stops(self, msg: object, sender: Sender) -> Json:
        return Json(["me"])


class Gateway(Player):
    """Learns late who leads."""

    @handles(OperatorRequest)
    async def _on_operation(self, msg: OperatorRequest, sender: Sender) -> Response:
        await asyncio.sleep(1.5)
        self.note("knows")
        return Response(0, "ok", encode_payload({"leader_id": "other"}))

    @handles(Finish)
    def _on_finish(self, msg: Finish, sender: Sender) -> Json:
        self.note("answers all")
        return Json(None)


@story
async def test_clients_are_answered_once_the_others_know_the_new_leader() -> None:
    """A handover takes as long as its way."""
    log, took_s = await stop(takes_s=3.0)

    assert log == ["raft@1 handed over", "gateway@1 knows", "gateway@1 answers all"]
    assert took_s < 10.0


@story
async def test_a_handover_that_never_ends_costs_no_answer() -> None:
    """The server goes as the leader, and before it is killed."""
    log, took_s = await stop(takes_s=60.0)

    assert log == ["gateway@1 answers all"]
    assert took_s < 10.0


async def stop(*, takes_s: float) -> tuple[list[str], float]:
    """What happens on both servers while the leader stops, and how long that takes."""
    async with Stage(address=ME) as me, Stage(address=OTHER) as other:
        linked({ME: me, OTHER: other})
        await me.play(("raft", lambda context: Raft(context, me, takes_s)), ("gateway", me.cast(Gateway)))
        await me.play(("gossip", me.cast(Members)), ("reconciler", me.cast(Members)))
        await other.play(("gateway", other.cast(Gateway)))
        me.log.clear()
        other.log = me.log
        began = me.loop.time()
        await Stopping(me.system, Identity("me", "me", ME, 1, app=STORE), NodeConfig("data", profile="wan")).run()
        return list(me.log), me.loop.time() - began
