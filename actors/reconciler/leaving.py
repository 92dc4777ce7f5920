"""Takes this server out of its cluster for good.

A server cannot remove itself from the Raft configuration.  It announces its wish, and watches until the leader has
removed it:

1. If this server leads, it transfers leadership.
2. Gossip announces that this server is "leaving".  The leader's reconciler hears that, and removes the server.
3. Once the removal is committed, gossip announces that the server has "left", and waits for acknowledgements.

If step 1 or 2 does not succeed in time, the server stays a member, and gossip takes back what it has announced.  A
server that is alone in the configuration takes only step 3.

`Leaving` is not an actor.  It runs in the node, and asks the actors under the name "node".
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from actors.gossip.messages import LeaveRequest
from actors.raft.core.messages import RaftStatusRequest, RaftView, TransferLeadership, ViewRequest
from actors.raft.status import RaftStatus
from actors.reconciler.messages import ReconcilerStatusRequest
from actors.runtime.actor import AskError
from actors.runtime.system import System
from actors.shared.identity import Identity
from transport.errors import QuorateError
from transport.telemetry.logs import logger
from transport.wire import Json

STEP_TIMEOUT_S = 6.0
ASK_TIMEOUT_S = 2.0
ANNOUNCE_S = 0.5
"""How long step 2 waits for acknowledgements.  The announcement goes on after that."""
POLL_S = 0.05

_log = logger("quorate.node")


class LeaveError(QuorateError):
    """This server cannot leave now, and stays."""

    exit_code = 4


class Leaving:
    """One attempt of a server to leave."""

    def __init__(self, system: System, identity: Identity) -> None:
        self._system = system
        self._identity = identity
        self.is_removed = False
        """Whether a leader has taken this server out of the configuration.  A stop that runs out of time in step 3
        learns from this that the server has left all the same."""

    async def leave(self) -> dict[str, Any]:
        """Leave Raft, then gossip; returns who has acknowledged it.  Raises LeaveError when the server stays."""
        status = await self._raft_status()
        if any(peer.id != self._identity.id for peer in status.peers):
            # This is step 1: each call asks for a transfer again, until this server no longer leads.
            if not await self._until(self._status_unless_leader):
                raise LeaveError(
                    f"cannot leave, because {self._identity.name} is the leader and no other voter could take over "
                    f"within {STEP_TIMEOUT_S:g} s; see `raft peers`"
                )
            # Gossip answers only when all members have acknowledged, or after its timeout if one has just died. By that
            # time, a leader that is stopping too could be gone, and nobody could confirm the removal. So the
            # announcement runs as a task, for which this waits only briefly.
            announcing = asyncio.create_task(self._announce(), name="announce the leave")
            await asyncio.wait([announcing], timeout=ANNOUNCE_S)
            self.is_removed = await self._until(self._is_out_of_raft)
            if not self.is_removed:
                # The reason is fetched first, because the leader's reconciler forgets it once this server stays.
                why = await self._why_still_in()
                await self._ask("gossip", LeaveRequest("stay"))
                raise LeaveError(f"cannot leave: {why}")
        answer = await self._ask("gossip", LeaveRequest("left"))
        _log.info("left the cluster")
        return {"left": True, "name": self._identity.name, **answer}

    async def _announce(self) -> None:
        try:
            await self._ask("gossip", LeaveRequest("leaving"))
        except AskError as error:
            _log.debug("while leaving: %s", error)

    async def _status_unless_leader(self) -> RaftStatus | None:
        """Raft's status on this server; None while this server leads, which is told to transfer leadership."""
        status = await self._raft_status()
        if status.role == "leader":
            await self._ask("raft", TransferLeadership())
            return None
        return status

    async def _is_out_of_raft(self) -> bool:
        """Whether this server is out of the leader's committed configuration.

        Raft does not tell a server that it was removed, so the leader is asked for its view.
        """
        # This server may have been elected again since step 1, and then has to transfer leadership once more.
        status = await self._status_unless_leader()
        if status is None:
            return False
        if status.leader_address:
            view = await self._view_at(status.leader_address)
            # If the known leader is silent, the result is False, and `_until` tries again.
            if view is None or view.is_leader:
                return self._has_removed_us(view)
        # No leader is known, or the known one no longer leads. A removed server does not hear of the next leader, so
        # all other servers are asked.
        others = [peer.address for peer in status.peers if peer.id != self._identity.id]
        for answer in asyncio.as_completed([asyncio.create_task(self._view_at(other)) for other in others]):
            if self._has_removed_us(await answer):
                return True
        return False

    async def _view_at(self, address: str) -> RaftView | None:
        """The configuration as another server has it; None if that server does not answer."""
        try:
            view: RaftView = await self._system.ref("raft", address, owner="node").ask(
                ViewRequest(), timeout_s=ASK_TIMEOUT_S
            )
        except AskError as error:
            _log.debug("while leaving: %s", error)
            return None
        return view

    def _has_removed_us(self, view: RaftView | None) -> bool:
        # A configuration is in force as soon as it is appended, and may yet be lost. A settled one is committed.
        if view is None or not (view.is_leader and view.is_settled):
            return False
        return all(server.id != self._identity.id for server in view.servers)

    async def _why_still_in(self) -> str:
        """Why no leader has removed this server, as far as is known, and what to do."""
        out = f"{self._identity.name} from the Raft configuration within {STEP_TIMEOUT_S:g} s"
        try:
            status = await self._raft_status()
            address = status.leader_address
            if not (address and status.quorum):
                return f"no leader removed {out}; see `health`, and try again when the cluster has a quorum"
            decided: Json = await self._system.ref("reconciler", address, owner="node").ask(
                ReconcilerStatusRequest(), timeout_s=ASK_TIMEOUT_S
            )
        except AskError as error:
            return f"no leader removed {out}, and the reason is unknown ({error}); see `health`"
        # The reconciler answers with its reason for each server's present role, by id.
        reason = decided.value.get(self._identity.id, "")
        return f"the leader at {address} did not remove {out}{f' ({reason})' if reason else ''}; see `raft peers`"

    async def _until(self, condition: Callable[[], Awaitable[object]]) -> bool:
        """Wait until a condition holds; False when it does not in time."""
        loop = asyncio.get_running_loop()
        until = loop.time() + STEP_TIMEOUT_S
        while loop.time() < until:
            try:
                if await condition():
                    return True
            except AskError as error:
                _log.debug("while leaving: %s", error)
            await asyncio.sleep(POLL_S)
        return False

    async def _raft_status(self) -> RaftStatus:
        raft = self._system.ref("raft", owner="node")
        status: RaftStatus = await raft.ask(RaftStatusRequest(), timeout_s=STEP_TIMEOUT_S)
        return status

    async def _ask(self, actor: str, msg: object) -> dict[str, Any]:
        answer: Json = await self._system.ref(actor, owner="node").ask(msg, timeout_s=STEP_TIMEOUT_S)
        value: dict[str, Any] = answer.value
        return value
