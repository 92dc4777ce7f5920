"""Detects failures by probing one member after another (SWIM, 3.1).

If a member does not answer, this server asks other members to probe it. An answer counts only if it arrives before the
probe's deadline, because a late answer does not show that the member is still alive. Only this server's clock is used.

A probe begins with a `Ping`. If no `Ack` comes by `direct_until`, this server sends a `PingRequest` to a few other
members, the *relays*. A relay passes the target's `Ack` on, or sends a `Nack` if it gets none. If the probe ends
without an `Ack`, this server accuses the target, which makes it suspect (state.py). A server that gets a ping for
another id answers `Stranger`.

`Prober` makes this server's probes, and `Relays` makes those for other members. `awareness` is Lifeguard's health
score, which rises when this server seems to be the slow one, and then lengthens its timeouts. Pings and acks also carry
the latest news about members (`broadcasts.take`), beginning with the members in `first`.
"""

from math import inf
from typing import TYPE_CHECKING

from msgspec import Struct

from actors.gossip.member import ADDRESS_CHARS_MAX, Liveness, MemberStatus
from actors.gossip.messages import Ack, Nack, Ping, PingRequest, Stranger
from transport.frozen_texts import ADDRESS_TAKEN

if TYPE_CHECKING:
    from actors.gossip.context import GossipState, Source
    from actors.gossip.member import MemberState
    from actors.gossip.state import MemberStates

SILENT = "no answer to a probe"
RELAYS_MAX = 256
"""The limit on concurrent indirect probes for other members."""
WAIT_S_MAX = 60.0
# A relay is given this share of the time that is left, so that its nack is back before the probe ends (memberlist).
_RELAY_SHARE = 0.8


class Probe(Struct):
    """One probe of one member."""

    target: MemberState
    sequence: int
    started: float
    direct_until: float
    """When the relays are asked. It is infinity once they have been."""
    until: float
    """When the probe fails if no `Ack` has come."""
    relays: dict[str, bool] = {}
    """By the id of each relay, whether it has sent a `Nack`."""


class Prober:
    """Probes one member in each interval. Each round probes every live member once, in a random order."""

    def __init__(self, shared: GossipState, states: MemberStates) -> None:
        self._shared = shared
        self._members = shared.members
        self._awareness = shared.awareness
        self._states = states
        self._round: list[str] = []
        """The ids of the members that have yet to be probed in this round. The last one comes next."""
        self._probe: Probe | None = None
        self._next_at = inf

    def start(self, now: float) -> None:
        """Begin, somewhere inside the first interval: servers that start together should not probe together."""
        if self._next_at == inf:
            self._next_at = now + self._shared.rng.random() * self._shared.config.probe_interval_s

    def stop(self) -> None:
        self._probe = None
        self._next_at = inf

    def next_deadline(self) -> float:
        if self._probe is None:
            return self._next_at if self._members.live_count > 1 else inf
        return min(self._probe.direct_until, self._probe.until)

    def tick(self, now: float) -> None:
        probe = self._probe
        if probe is not None and now >= probe.until:
            self._probe = None
            self._fail(now, probe)
        elif probe is not None and now >= probe.direct_until:
            self._ask_relays(now, probe)
        if self._probe is None and now >= self._next_at:
            self._begin(now)

    def admit(self, member_id: str) -> None:
        """Put a new or returned member at a random position of this round, so that it need not wait for the next
        one."""
        self._round.insert(self._shared.rng.randint(0, len(self._round)), member_id)

    def answered(self, sequence: int, target: str) -> bool:
        """End the probe, because an answer has come directly or by a relay. Return False if it has ended already."""
        probe = self._probe
        if probe is None or (probe.sequence, probe.target.id) != (sequence, target):
            return False
        self._probe = None
        self._awareness.add(-1)
        return True

    def measure(self, now: float, ack: Ack) -> None:
        """Update the coordinates from the RTT of a direct ack, if the probe still waits for it."""
        probe = self._probe
        if probe is None or probe.sequence != ack.sequence:
            return
        if not self._shared.coordinates.observe(ack.target, ack.coordinate, now - probe.started):
            self._shared.counts["rejected coordinates"] += 1

    def lose_time(self) -> None:
        """Discard the probe's RTT sample, because this process was paused."""
        if self._probe is not None:
            # The round trip then comes out as infinite, which `Coordinates.observe` rejects.
            self._probe.started = -inf

    def on_nack(self, now: float, source: Source, nack: Nack) -> None:
        if self._probe is not None and self._probe.sequence == nack.sequence and source.id in self._probe.relays:
            self._probe.relays[source.id] = True

    def met_stranger(self, now: float, stranger: Stranger) -> None:
        """Another server has answered at the target's address: the network is well, and the target is gone."""
        if self.answered(stranger.sequence, stranger.target):
            self._states.accuse(now, stranger.target, ADDRESS_TAKEN)

    def greet(self, now: float, target: MemberState) -> None:
        """Send a suspect an extra ping, without waiting for an ack.

        If the suspect is alive, it learns of the suspicion and refutes it. If its process is gone, the connection is
        refused, and this server becomes a further accuser.
        """
        states = self._shared.broadcasts.take(now, first=(target.id,))
        self._shared.send(target.address, Ping(self._shared.sequence(), target.id, states))

    def _begin(self, now: float) -> None:
        target = self._next_target()
        config = self._shared.config
        self._next_at = now + self._awareness.scale(config.probe_interval_s)
        if target is None:
            return
        direct_until = now + self._awareness.scale(config.probe_timeout_s)
        probe = self._probe = Probe(target, self._shared.sequence(), now, direct_until, self._next_at)
        self._shared.counts["probes"] += 1
        # A suspect gets its own state with the ping, so that it can refute the suspicion at once (Lifeguard's buddy).
        buddy = () if target.liveness is Liveness.ALIVE else (target.id,)
        states = self._shared.broadcasts.take(now, first=buddy)
        self._shared.send(target.address, Ping(probe.sequence, target.id, states))

    def _next_target(self) -> MemberState | None:
        # The first pass uses up the present round, and the second begins a newly shuffled one.
        for _ in range(2):
            while self._round:
                member = self._members.get(self._round.pop())
                if member is not None and member.is_live and member.id != self._members.own_id:
                    return member
            self._round = [member.id for member in self._members.others() if member.is_live]
            self._shared.rng.shuffle(self._round)
        return None

    def _ask_relays(self, now: float, probe: Probe) -> None:
        probe.direct_until = inf
        target = self._members.get(probe.target.id)
        if target is None:
            return
        self._shared.counts["indirect probes"] += 1
        relays = self._members.choose(
            self._shared.config.indirect_probes,
            lambda member: member.status is MemberStatus.ALIVE and member.id != target.id,
        )
        wait_s = (probe.until - now) * _RELAY_SHARE
        for relay in relays:
            probe.relays[relay.id] = False
            self._shared.send(relay.address, PingRequest(probe.sequence, target.id, target.address, wait_s))

    def _fail(self, now: float, probe: Probe) -> None:
        """End a failed probe.  Each relay that sent no nack counts against this server's own health."""
        self._shared.counts["failed probes"] += 1
        silent = sum(not said for said in probe.relays.values())
        self._awareness.add(silent if probe.relays else 1)
        known = self._members.get(probe.target.id)
        # A higher incarnation means that the member has shown life since this probe began.
        if known is None or known.incarnation > probe.target.incarnation:
            return
        self._shared.add_step(now, known.id, "probed", self._account(probe))
        self._states.accuse(now, known.id, SILENT)

    def _account(self, probe: Probe) -> str:
        """Describe a failed probe for the member's timeline, which `members --why` shows."""
        relays = ", ".join(
            f"{self._members.name_of(relay)} ({'no answer either' if said else 'silent itself'})"
            for relay, said in probe.relays.items()
        )
        score = f"own health score {self._awareness.score}"
        return f"no answer; relays: {relays}; {score}" if relays else f"no answer; nobody to relay; {score}"


class Relay(Struct):
    """One probe for another member."""

    asker: str
    """The address of the member that has sent the `PingRequest`."""
    sequence: int
    """The requester's sequence number for the probe."""
    target: str
    until: float


class Relays:
    """Probes on behalf of others: SWIM's ping-req, with Lifeguard's nacks."""

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._relays: dict[int, Relay] = {}
        """By the number of this server's ping."""

    def next_deadline(self) -> float:
        return min((relay.until for relay in self._relays.values()), default=inf)

    def on_ping_request(self, now: float, source: Source, request: PingRequest) -> None:
        """Probe for a member. Requests beyond the limit are dropped: the asker then counts this server as silent."""
        is_sound = 0 < request.wait_s <= WAIT_S_MAX and len(request.address) <= ADDRESS_CHARS_MAX
        if not is_sound or len(self._relays) >= RELAYS_MAX:
            self._shared.counts["dropped ping requests"] += 1
            return
        sequence = self._shared.sequence()
        self._relays[sequence] = Relay(source.address, request.sequence, request.target, now + request.wait_s)
        states = self._shared.broadcasts.take(now, first=(request.target,))
        self._shared.send(request.address, Ping(sequence, request.target, states))

    def acked(self, now: float, ack: Ack) -> bool:
        """Handle a target's ack.  Returns False if it matches no indirect probe, or is late."""
        relay = self._take(ack)
        if relay is not None:
            states = self._shared.broadcasts.take(now, first=(relay.target,))
            self._shared.send(relay.asker, Ack(relay.sequence, relay.target, states))
        return relay is not None

    def met_stranger(self, stranger: Stranger) -> bool:
        """Tell the asker that another server has the target's address. Return False if this is no relayed probe."""
        relay = self._take(stranger)
        if relay is not None:
            self._shared.send(relay.asker, Stranger(relay.sequence, relay.target))
        return relay is not None

    def _take(self, answer: Ack | Stranger) -> Relay | None:
        relay = self._relays.get(answer.sequence)
        return self._relays.pop(answer.sequence) if relay is not None and relay.target == answer.target else None

    def tick(self, now: float) -> None:
        for sequence in [sequence for sequence, relay in self._relays.items() if relay.until <= now]:
            relay = self._relays.pop(sequence)
            self._shared.send(relay.asker, Nack(relay.sequence, relay.target))
