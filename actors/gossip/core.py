"""The gossip core implements SWIM with Lifeguard, joins and leaves. It uses neither a clock nor the network.

Call `start` once. Then call `handle` for each message, and `tick` when `next_deadline` has passed. Each call returns
effects, which you must carry out in order. Handle all waiting messages before you call `tick`, because otherwise a
probe could time out while its answer is in the queue. These methods never raise because of a message's content.

`Swim` does little itself. It makes the parts of the protocol, which are in the other files of this folder and share one
`GossipState` (context.py), and passes each event to the right part. The parts append their effects to
`GossipState.out`. Each event begins with `_wake`, which takes pauses of this process out of the time, and ends with
`_finish`, which reacts to changed members and returns the effects.

Lifeguard's *health score*, `awareness`, rises when this server seems slow itself, and then lengthens the timeouts of
its probes.
"""

from math import inf
from typing import TYPE_CHECKING, Protocol

from actors.gossip import messages
from actors.gossip.bootstrap import Bootstrap
from actors.gossip.cluster_name import ClusterName, name_in, names_of, present
from actors.gossip.context import GossipState
from actors.gossip.coordinates import pack
from actors.gossip.dissemination import STATES_PER_PART, Gossiper, StateExchange
from actors.gossip.events import DispatchError, UserMessages
from actors.gossip.failure_detector import Prober, Relays
from actors.gossip.join import Joiner, JoinHandshake
from actors.gossip.leave import LeaveAnnouncement, to_force
from actors.gossip.member import PROCESS_GONE, Intent, MemberState, MemberStatus
from actors.gossip.name_conflicts import IdConflicts, NameConflicts
from actors.gossip.peer_names import PeerNames
from actors.gossip.report import Report
from actors.gossip.same_deployment import DeploymentCheck
from actors.gossip.second_cluster import FounderCalls, OtherClusters
from actors.gossip.state import LocalMember, MemberStates
from actors.gossip.tags import CLUSTER_TAG, tags_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from random import Random
    from typing import Any

    from actors.gossip.config import GossipConfig
    from actors.gossip.context import InitialState, Source
    from actors.gossip.messages import Effect, LeaseOwner, QueryStarted, UserEvent

# How many members ping one that somebody has accused of being gone: all of a small cluster, some of a large one.
_GREETERS = 8
# The only messages that a server handles before it has a cluster.
_UNJOINED = (
    messages.Join,
    messages.Joined,
    messages.JoinRefused,
    messages.BootstrapStatus,
    messages.Ping,
    messages.SameId,
)


class Ticking(Protocol):
    """A part of the core that does what is due in `tick`, and says when that is the next time."""

    def tick(self, now: float) -> None: ...

    def next_deadline(self) -> float: ...


class Swim:
    """One run of one server's gossip."""

    def __init__(self, beginning: InitialState, *, config: GossipConfig, rng: Random) -> None:
        self._beginning = beginning
        self._config = config
        self._shared = shared = GossipState(beginning.own, beginning.cluster_id, config, rng)
        shared.cluster_name = ClusterName(beginning.wanted.cluster_name, name_in(beginning.own.tags))
        self._members = shared.members
        self._id_conflicts = IdConflicts(shared)
        self._name_conflicts = NameConflicts(shared)
        self._local = LocalMember(shared, self._id_conflicts, clock=beginning.clock, reserved=beginning.reserved)
        self._states = MemberStates(shared, self._local)
        self._prober = Prober(shared, self._states)
        self._relays = Relays(shared)
        self._names = PeerNames(shared)
        self._calls = FounderCalls(shared, beginning.wanted, self._names)
        shared.may_end, shared.is_replaced = beginning.wanted.may_end, beginning.wanted.is_replaced
        shared.succession = beginning.wanted.succession
        shared.is_empty = beginning.wanted.is_empty
        self._joiner = Joiner(shared, self._calls)
        self._bootstrap = Bootstrap(shared, beginning.wanted, self._joiner, self._calls, self._names)
        others = OtherClusters(shared, DeploymentCheck(shared, beginning.wanted, self._names))
        self._user_messages = UserMessages(shared, beginning)
        self._exchange = StateExchange(shared, self._states)
        self._gossiper = Gossiper(shared, self._exchange, self._user_messages)
        self._handshake = JoinHandshake(
            shared,
            self._local,
            self._states,
            self._joiner,
            self._exchange,
            self._user_messages,
            self._name_conflicts,
            self._calls,
            others,
        )
        self._leave = LeaveAnnouncement(shared, self._local)
        self.report = Report(shared, self._local, self._joiner, self._bootstrap, self._user_messages, others)
        # In the order in which they act when time passes.
        self._timed: tuple[Ticking, ...] = (
            self._prober,
            self._relays,
            self._states,
            self._joiner,
            self._bootstrap,
            self._calls,
            self._leave,
            self._name_conflicts,
            self._gossiper,
            self._user_messages.queries,
        )
        self._handlers = self._handler_of_each_message()
        self._due = inf
        """The earliest deadline of any part, by the core's own clock."""

    def _handler_of_each_message(self) -> dict[type, Callable[[float, Source, Any], None]]:
        return {
            # Failure detection
            messages.Ping: self._on_ping,
            messages.Ack: self._on_ack,
            messages.Nack: self._prober.on_nack,
            messages.Stranger: self._on_stranger,
            messages.PingRequest: self._relays.on_ping_request,
            # Dissemination
            messages.Gossip: self._on_gossip,
            messages.CompareMembers: self._exchange.on_compare,
            messages.Sync: self._exchange.on_sync,
            messages.EventSync: self._user_messages.on_sync,
            messages.QueryReply: self._user_messages.queries.on_reply,
            messages.QueryRelay: self._user_messages.queries.on_relay,
            # Coming and going
            messages.Join: self._on_join,
            messages.Joined: self._handshake.on_joined,
            messages.JoinRefused: self._handshake.on_refused,
            messages.BootstrapStatus: self._bootstrap.on_status,
            messages.LeaveNotice: self._on_notice,
            messages.LeaveNoticeAck: self._leave.on_ack,
            # Two servers with one name or one id
            messages.NameAsk: self._name_conflicts.on_ask,
            messages.NameAnswer: self._name_conflicts.on_answer,
            messages.SameId: self._id_conflicts.on_same_id,
        }

    # --- what drives it ---

    def start(self, now: float) -> list[Effect]:
        """Restore the members of the last run, announce this server, and contact its `--peer`s and those members."""
        self._id_conflicts.begin(now)
        self._states.remember(now, self._beginning.remembered)
        self._local.announce(now, Intent.JOIN)
        if self.cluster_id:
            for name in names_of(self._beginning.remembered):
                self._shared.cluster_name.learn(present(name))
        for peer in self._beginning.wanted.peers:
            self._joiner.add_peer(now, peer)
        self._bootstrap.begin(now)
        self._calls.begin(now)
        self._joiner.look_for_all(now, list(self._members.others()))
        return self._finish(now)

    def handle(self, now: float, source: Source, message: object) -> list[Effect]:
        now = self._wake(now)
        handler = self._handlers.get(type(message))
        # Before it has a cluster, a server takes part in nothing but joining and starting one.
        if handler is not None and (self.cluster_id or isinstance(message, _UNJOINED)):
            handler(now, source, message)
        else:
            self._shared.counts["ignored messages"] += 1
        return self._finish(now)

    def tick(self, now: float) -> list[Effect]:
        now = self._wake(now)
        for part in self._timed:
            part.tick(now)
        return self._finish(now)

    def next_deadline(self) -> float:
        """When `tick` is to be called, in the clock of the other calls; infinity when only messages matter."""
        return self._due + self._shared.stood_still_s

    # --- what this server's own actors say ---

    def join(self, now: float, addresses: Iterable[str]) -> list[Effect]:
        """Join these addresses now.  A JoinDone reports the outcome of each."""
        now = self._wake(now)
        for address in addresses:
            self._joiner.join_now(now, address)
        self._joiner.tick(now)
        return self._finish(now)

    def leave(self, now: float, phase: messages.LeavePhase) -> list[Effect]:
        """Announce a step of leaving; a LeaveDone tells who has acknowledged it."""
        now = self._wake(now)
        self._leave.begin(now, phase)
        if phase == "left":
            self._prober.stop()
            self._gossiper.stop_exchanges()
        self._joiner.is_stopped = phase == "left"
        return self._finish(now)

    def retag(self, now: float, tags: dict[str, str]) -> list[Effect]:
        now = self._wake(now)
        self._local.retag(now, tags)
        return self._finish(now)

    def force_leave(self, now: float, name: str, *, prune: bool = False) -> tuple[MemberState, list[Effect]]:
        """Declare that a failed member has left, and return its new state with the effects. Raises ForceLeaveError.

        `name` may also be an id. With `prune`, all members stop showing it, which also works for one that has left.
        """
        member = to_force(self._members, name, prune=prune)
        now = self._wake(now)
        if prune:
            self._states.announce_for(now, member.id, Intent.PRUNED)
        elif member.status is MemberStatus.FAILED:
            # A member that is dead and leaving counts as left. If it is alive after all, it can still object.
            self._states.announce_for(now, member.id, Intent.LEAVING)
        return self._members.get(member.id) or member, self._finish(now)

    def send_event(self, now: float, name: str, payload: bytes, *, coalesce: bool) -> tuple[UserEvent, list[Effect]]:
        """Broadcast a user event.  Raises DispatchError."""
        self._must_be_ready()
        now = self._wake(now)
        event = self._user_messages.events.send(name, payload, coalesce=coalesce)
        return event, self._finish(now)

    def ask_query(self, now: float, wanted: messages.SendQuery) -> tuple[QueryStarted, list[Effect]]:
        """Broadcast a query.  QueryReplied and QueryDone report the outcome.  Raises DispatchError."""
        self._must_be_ready()
        now = self._wake(now)
        started = self._user_messages.queries.ask(now, wanted)
        return started, self._finish(now)

    def answer_query(self, now: float, query_id: int, payload: bytes, error: str) -> tuple[str, list[Effect]]:
        """Answer a query that this server has heard. The returned text says why the asker gets no payload, or is ""."""
        now = self._wake(now)
        reason = self._user_messages.queries.answer(now, query_id, payload, error)
        return reason, self._finish(now)

    def evidence(self, now: float, address: str, reason: str) -> list[Effect]:
        """Accuse the member at this address, because this server's links have seen that its process is gone.

        The member only becomes suspect, because the fault may lie in this server's own connection.
        """
        now = self._wake(now)
        self._joiner.explain(address, reason)
        self._joiner.undelivered(now, address)
        holder = self._members.holder_of_address(address)
        if holder is not None and self.cluster_id and self._local.state.intent is not Intent.LEFT:
            self._states.accuse(now, holder.id, reason)
        return self._finish(now)

    def no_link(self, address: str, reason: str) -> None:
        """Record why there is no link to this address, for the error of a failed join."""
        self._joiner.explain(address, reason)

    def undelivered(self, now: float, address: str) -> list[Effect]:
        """A message to this address was refused by the links: no connection yet, or none any more."""
        now = self._wake(now)
        self._joiner.undelivered(now, address)
        return self._finish(now)

    def reserved(self, now: float, upto: int) -> list[Effect]:
        """The outcome of a ReserveIncarnations: the numbers up to and including `upto` are on disk, and may be used."""
        now = self._wake(now)
        self._local.reserved(now, upto)
        return self._finish(now)

    def resolved(self, now: float, name: str, addresses: list[str], error: str = "") -> list[Effect]:
        """The outcome of a LookUp: all addresses of the name, or why there are none."""
        now = self._wake(now)
        self._names.resolved(name, addresses, error)
        self._bootstrap.on_resolved(now)
        return self._finish(now)

    def gate_answered(self, now: float, cluster_id: str, why_not: str) -> list[Effect]:
        """The outcome of a MayFound: why the backup target does not allow founding this cluster yet, or ""."""
        now = self._wake(now)
        self._bootstrap.on_gate(now, cluster_id, why_not)
        return self._finish(now)

    def lease_read(self, now: float, owner: LeaseOwner) -> list[Effect]:
        """The outcome of a ReadLease: which cluster owns the backup target."""
        now = self._wake(now)
        self._bootstrap.on_lease(now, owner)
        return self._finish(now)

    def observe_lag(self, lag_s: float) -> None:
        """Record the event loop's lag.  A slow server gives others more time (Lifeguard)."""
        self._shared.awareness.hold(int(lag_s / self._config.stall_s))

    # --- what can be asked ---

    @property
    def cluster_id(self) -> str:
        return self._shared.cluster_id

    @property
    def cluster_name(self) -> str:
        return present(self._shared.cluster_name.written)

    @property
    def tags(self) -> dict[str, str]:
        """This server's own tags, including a change that is not in its state yet."""
        return self._local.tags

    @property
    def own(self) -> MemberState:
        return self._local.state

    def _must_be_ready(self) -> None:
        if not self.cluster_id:
            raise DispatchError(
                "this server has not joined a cluster yet: run 'status' to see which servers it is looking for"
            )
        if self._shared.user_broadcasts.is_busy:
            raise DispatchError(
                f"{len(self._shared.user_broadcasts)} events and queries are still waiting to be sent: try again soon"
            )

    # --- messages that concern more than one part ---

    def _learn(self, now: float, source: Source, states: list[MemberState]) -> None:
        if self.cluster_id:
            for state in states[:STATES_PER_PART]:
                self._states.learn(now, state, source.id)

    def _on_join(self, now: float, source: Source, join: messages.Join) -> None:
        self._handshake.on_join(now, source, join)
        self._bootstrap.on_call(now, source, join)

    def _on_ping(self, now: float, source: Source, ping: messages.Ping) -> None:
        """Answer a probe, and send along the latest news, this server's coordinate and its digest of the members."""
        if ping.target != self._members.own_id:
            self._shared.send(source.address, messages.Stranger(ping.sequence, ping.target))
            return
        self._learn(now, source, ping.states)
        # The answer has the pinger's own state if it is not alive here, so that it can refute that. It has this
        # server's state if the ping had one, because the pinger's may be outdated.
        pinger = self._members.get(source.id)
        first = [] if pinger is None or pinger.status is MemberStatus.ALIVE else [pinger.id]
        if any(member.id == self._members.own_id for member in ping.states):
            first.append(self._members.own_id)
        states = self._shared.broadcasts.take(now, first=first) if self.cluster_id else []
        coordinate, event_clock = pack(self._shared.coordinates.own), self._user_messages.events.clock
        ack = messages.Ack(ping.sequence, ping.target, states, self._members.digest, coordinate, event_clock)
        self._shared.send(source.address, ack)

    def _on_ack(self, now: float, source: Source, ack: messages.Ack) -> None:
        """End this server's probe, or one that it relays. A direct answer also shows if news was missed."""
        self._learn(now, source, ack.states)
        if source.id == ack.target:
            self._prober.measure(now, ack)
        if not self._prober.answered(ack.sequence, ack.target) and not self._relays.acked(now, ack):
            self._shared.counts["late acks"] += 1
        elif ack.digest and ack.target == source.id:
            self._gossiper.repair(now, source.address, ack)

    def _on_stranger(self, now: float, source: Source, stranger: messages.Stranger) -> None:
        """Another server has a probed member's address. Tell the member that asked, or accuse the target."""
        if not self._relays.met_stranger(stranger):
            self._prober.met_stranger(now, stranger)

    def _on_gossip(self, now: float, source: Source, gossip: messages.Gossip) -> None:
        self._learn(now, source, gossip.states)
        self._user_messages.events.learn(gossip.events, source.id)
        self._user_messages.queries.learn(now, gossip.queries, source.id)

    def _on_notice(self, now: float, source: Source, notice: messages.LeaveNotice) -> None:
        if notice.member.id == source.id:
            self._learn(now, source, [notice.member])
            self._shared.send(source.address, messages.LeaveNoticeAck(notice.sequence))

    # --- the beginning and the end of each call ---

    def _wake(self, now: float) -> float:
        """Return the time by the core's own clock, which all its parts use.

        If a call comes more than `stall_s` after the deadline, this process has stood still. That pause is left out of
        the core's clock, so no timer expires because of it. In this way, the messages that arrived meanwhile are read
        before any member is declared dead.
        """
        late_s = now - self.next_deadline()
        if late_s > self._config.stall_s:
            self._shared.stood_still_s += late_s
            self._shared.counts["stalls"] += 1
            self._shared.awareness.add(1)
            self._prober.lose_time()
            if late_s > self._config.suspicion_min_s(self._members.live_count):
                # The pause was long enough for the others to declare this server dead, so it compares its state at
                # once.
                self._gossiper.catch_up(self._due)
        # Once the deadline has come, the result must not be before `_due` because of a rounding error.
        return self._shared.time(now) if late_s < 0 else max(self._shared.time(now), self._due)

    def _finish(self, now: float) -> list[Effect]:
        """React to the members that have changed during this call, find the next deadline, and return the effects."""
        for member_id, old_status in self._shared.take_changes():
            member = self._members.get(member_id)
            if member is not None:
                self._follow_up(now, member, old_status)
        if self.cluster_id and self._local.state.intent is not Intent.LEFT:
            self._show_cluster_name(now)
            self._prober.start(now)
            self._gossiper.start(now)
        # A deadline that has passed already is due now, not late.
        self._due = max(now, min([part.next_deadline() for part in self._timed]))
        return self._shared.take()

    def _show_cluster_name(self, now: float) -> None:
        """Put the cluster's name into this server's tags, from which the other members learn it (cluster_name.py)."""
        name = self._shared.cluster_name.written
        if name and self.tags.get(CLUSTER_TAG) != name:
            tags = {**self.tags, CLUSTER_TAG: name}
            # A server whose tags leave no room finds the name in those of the others at its next start.
            if not tags_error(tags):
                self._shared.out.append(messages.StoreTags(tags))
                self._local.retag(now, tags)

    def _follow_up(self, now: float, member: MemberState, old_status: str) -> None:
        """React to a change of another member: check for a name conflict, and probe it or look for it."""
        self._name_conflicts.on_change(now, member)
        if member.status is MemberStatus.ALIVE and self.cluster_id:
            self._shared.cluster_name.learn(name_in(member.tags))
        if member.is_live and old_status in ("", MemberStatus.FAILED, MemberStatus.LEFT):
            self._prober.admit(member.id)
        if member.status is MemberStatus.FAILED:
            self._joiner.look_for(now, member)
        elif member.status is MemberStatus.SUSPECT:
            self._greet_if_gone(now, member)

    def _greet_if_gone(self, now: float, member: MemberState) -> None:
        """Ping a member whose process others report gone, to confirm that and to let it refute."""
        told = any(accusation.evidence in PROCESS_GONE for accusation in member.accusers)
        seen = any(accusation.by == self._members.own_id for accusation in member.accusers)
        # Not every member of a large cluster needs to check, so on average `_GREETERS` of them do.
        if told and not seen and self._shared.rng.random() * self._members.live_count < _GREETERS:
            self._prober.greet(now, member)
