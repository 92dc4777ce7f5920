"""The reconciler actor decides which servers belong to the Raft configuration, and which of them vote.

Gossip knows which servers are alive, but Raft has its own list of servers, called the configuration. On the leader, the
reconciler keeps the configuration in line with gossip's members. For example, it adds a new server as a standby, and
gives that server a vote once it is healthy and stable.

The reconciler works in passes. In each pass it asks gossip and Raft for their complete current state, and makes the one
change that the rules in plan.py allow. A pass runs when this server becomes the leader, after each gossip event, and
every `PASS_EVERY_S` seconds. Because a pass looks at the whole state rather than at the event, an event that is lost or
comes too early can only delay a change, and never causes a server to be overlooked. Consul and Nomad use the same
pattern.

The leader's reconciler also removes a server at an operator's request, and lifts a seal that has no purpose because
this leader makes no backups. The actor has two more jobs on every server, whether or not that server leads. It tracks
whether the server has the vote that it needs to be ready (readiness.py), and it remembers which servers have announced
that they are stopping (stop_plan.py).
"""

import asyncio
import logging
from contextlib import suppress
from typing import Any

from actors.gossip.messages import MemberChanged, MembersRequest, MemberStops, MembersView
from actors.raft.core.messages import Configure, LeaderChanged, ProbeDisks, RaftView, SetSeal, ViewRequest, WhoLeads
from actors.reconciler.messages import (
    ConfigurationDecision,
    ReadinessRequest,
    ReconcilerStatusRequest,
    RemoveServer,
    StopNotice,
    WhoStops,
)
from actors.reconciler.plan import Decision, MembershipPolicy, Planner
from actors.reconciler.readiness import Readiness
from actors.reconciler.stop_plan import StopNotices
from actors.runtime.actor import Actor, AskError, Context, Sender, handles
from transport.telemetry.logs import logger
from transport.wire import Json

PASS_EVERY_S = 2.0
NEXT_PASS_S = 0.03
"""The wait before the next pass after a change, which is probably committed by then, or after an event during a
pass."""
WAITING_PASS_S = 0.1
"""The wait before the next pass while a change is about to become due without any event, as when a standby catches
up."""
ASK_TIMEOUT_S = 2.0

_log = logger("quorate.reconciler")


class Reconciler(Actor):
    """Makes one change at a time, and knows the reason for each server's role."""

    def __init__(self, context: Context, *, server_id: str, policy: MembershipPolicy) -> None:
        super().__init__(context)
        self._policy = policy
        self._planner = Planner(policy)
        self._leads = False
        self._term = 0
        self._woken = asyncio.Event()
        """Something has happened that the next pass has to see."""
        self._reasons: dict[str, str] = {}
        """Why each server has its role in the configuration, by id, as `raft peers` shows it. Only the leader has
        any."""
        self._notices = StopNotices()
        self._readiness = Readiness(server_id, policy)
        self._leader_address = ""
        self._events = context.ref("events")

    async def on_start(self) -> None:
        """Begin, and ask who leads: Raft may have announced it to an earlier incarnation."""
        self.context.spawn(self._run(), name="passes")
        self.context.spawn(self._await_readiness(), name="readiness")
        self.context.ref("raft").tell(WhoLeads())

    @handles(LeaderChanged)
    def _on_leader(self, msg: LeaderChanged, sender: Sender) -> None:
        self._leader_address, self._term = msg.address, msg.term
        # A new leader is `ready` once it has committed an entry of its term. Before that, Raft takes no change.
        led, self._leads = self._leads, msg.is_me and msg.ready
        if self._leads and not led:
            # What was seen in an earlier leadership may have changed since.
            self._planner = Planner(self._policy)
        if self._leads:
            self._woken.set()
        else:
            self._reasons = {}

    @handles(MemberChanged)
    def _on_member(self, msg: MemberChanged, sender: Sender) -> None:
        self._woken.set()

    @handles(ReconcilerStatusRequest)
    def _on_status(self, msg: ReconcilerStatusRequest, sender: Sender) -> Json:
        return Json(self._reasons)

    @handles(ReadinessRequest)
    def _on_readiness(self, msg: ReadinessRequest, sender: Sender) -> Json:
        return Json(self._readiness.why_wait)

    @handles(StopNotice)
    def _on_stop_notice(self, msg: StopNotice, sender: Sender) -> None:
        self._notices.add(self.context.now(), msg)
        self.context.ref("gossip").tell(MemberStops(msg.id, msg.incarnation))
        self._woken.set()

    @handles(WhoStops)
    def _on_who_stops(self, msg: WhoStops, sender: Sender) -> Json:
        return Json(sorted(self._notices.stopping(self.context.now(), msg.members)))

    @handles(RemoveServer)
    async def _on_remove(self, msg: RemoveServer, sender: Sender) -> Json:
        reason = await self._remove(msg.name)
        return Json({"ok": not reason, "reason": reason})

    async def _await_readiness(self) -> None:
        """Ask the leader about this server's vote until the server is ready."""
        while self._readiness.why_wait:
            if self._leader_address:
                with suppress(AskError):
                    await self._ask_leader(self._leader_address)
            await asyncio.sleep(WAITING_PASS_S)

    async def _ask_leader(self, address: str) -> None:
        reasons = self._reasons
        reconciler = self.context.ref("reconciler", address)
        # A ref to this server has no address. An actor must not ask itself, and already has its reasons.
        if reconciler.address is not None:
            reasons = (await reconciler.ask(ReconcilerStatusRequest(), timeout_s=ASK_TIMEOUT_S)).value
        view: RaftView = await self.context.ref("raft", address).ask(ViewRequest(), timeout_s=ASK_TIMEOUT_S)
        self._readiness.look(self.context.now(), view, reasons)

    async def _run(self) -> None:
        """Make a pass when something has happened, or after the wait that the last pass has asked for."""
        while True:
            next_pass_s = PASS_EVERY_S
            if self._leads:
                try:
                    next_pass_s = await self._pass()
                except AskError as error:
                    _log.warning("cannot review the Raft configuration, trying again in %g s: %s", PASS_EVERY_S, error)
            # An event has come during the pass. The next pass follows after a short wait instead of at once, so that a
            # burst of events does not keep the reconciler running without a break.
            if self._woken.is_set():
                next_pass_s = NEXT_PASS_S
                self._woken.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(next_pass_s):
                    await self._woken.wait()
            self._woken.clear()

    async def _pass(self) -> float:
        """Make the change that is due; returns the seconds until the next pass."""
        members, view = await self._views()
        if not view.is_leader:
            return PASS_EVERY_S
        if view.seal and not self._policy.backs_up:
            # A sealed cluster takes no writes. The actors for backups usually lift the seal, once the cluster has its
            # ownership lease again. This leader has neither those actors nor a lease to wait for, so it lifts the seal
            # here.
            if (await self.context.ref("raft").ask(SetSeal(self._term, ""), timeout_s=ASK_TIMEOUT_S)).value:
                _log.info("this leader has no --backup-to, so the seal is lifted and the cluster accepts writes again")
            return WAITING_PASS_S
        now = self.context.now()
        stopping = self._notices.stopping(now, members.members)
        # Gossip has forgotten the `pruned` members after `force-leave --prune`, but Raft may still count them.
        decision = self._planner.plan(now, [*members.members, *members.pruned], view, stopping)
        self._keep_reasons(decision, members, view)
        if decision.needs_probe:
            # A change of votes waits for proof that the servers' disks work, so an idle leader appends an empty entry.
            self.context.ref("raft").tell(ProbeDisks())
        change = decision.change
        if change is not None:
            refusal = await self._configure(change, decision.why)
            if not refusal:
                return NEXT_PASS_S
            # The planner then tries other changes first, so that a refused one does not block them.
            self._planner.refused(change, refusal)
        return WAITING_PASS_S if decision.look_again else PASS_EVERY_S

    async def _views(self) -> tuple[MembersView, RaftView]:
        members: MembersView = await self.context.ref("gossip").ask(MembersRequest(), timeout_s=ASK_TIMEOUT_S)
        view: RaftView = await self.context.ref("raft").ask(ViewRequest(), timeout_s=ASK_TIMEOUT_S)
        return members, view

    async def _configure(self, change: Configure, why: str) -> str:
        """Ask Raft for a change, and return why it refuses, or ""."""
        answer: Json = await self.context.ref("raft").ask(change, timeout_s=ASK_TIMEOUT_S)
        outcome: dict[str, Any] = answer.value
        if outcome["ok"]:
            _log.info("%s (%s): %s", change.name, change.address, why)
            self._events.tell(ConfigurationDecision(change.kind, change.id, change.name, change.address, why))
        return str(outcome["reason"])

    def _keep_reasons(self, decision: Decision, members: MembersView, view: RaftView) -> None:
        """Keep a pass's reasons, and log those that have changed. A refusal is also published as an event."""
        known = {server.id: (server.name, server.address) for server in view.servers}
        known |= {member.id: (member.name, member.address) for member in members.members}
        for server, reason in decision.reasons.items():
            if self._reasons.get(server) == reason:
                continue
            name, address = known[server]
            _log.log(logging.WARNING if server in decision.refused else logging.DEBUG, "%s: %s", name, reason)
            if server in decision.refused:
                self._events.tell(ConfigurationDecision("refused", server, name, address, reason))
        self._reasons = dict(decision.reasons)

    async def _remove(self, name: str) -> str:
        """Remove a server from the configuration for an operator, and return why that is refused, or ""."""
        members, view = await self._views()
        server = next((s for s in view.servers if s.name == name), None)
        if not view.is_leader:
            return "this server is not the leader"
        if not view.is_settled:  # Raft takes only one change at a time.
            return (
                "another change is in progress, or the leader is new and does not know yet which servers respond: "
                "try again soon"
            )
        if server is None:
            return f"there is no server named {name} in the Raft configuration"
        member = next((member for member in members.members if member.id == server.id), None)
        if member is not None and member.status in ("alive", "suspect"):
            return f"{name} is {member.status}, so it would be added again: run `leave` on that server instead"
        refusal = self._planner.why_not_remove(server, members.members, view, self.context.now())
        if refusal:
            return refusal
        change = Configure("remove", view.configuration_index, server.id, server.name, server.address)
        return await self._configure(change, "removing: requested by an operator")
