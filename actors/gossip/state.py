"""Decides what this server believes about each member: it merges states, times suspicions and declares members dead.

Member states are merged by the rules in member.py. For example, if B misses A's probe, A spreads "B is suspect at
incarnation 4". If B is alive, it hears that and refutes it with "B is alive at incarnation 5". Otherwise the suspicion
runs out, and B is declared dead (SWIM, section 4.2).

The gossip core (core.py) passes every state that it hears to `MemberStates`, which handles those about other members.
`LocalMember` handles those about this server.

`MemberStates` also forgets members that have been gone for long, and keeps the timelines for `members --why`.
"""

from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from actors.gossip.context import WARNING, Deadlines
from actors.gossip.member import (
    PROCESS_GONE,
    Accusation,
    Intent,
    Liveness,
    MemberStatus,
    add_accusers,
    first_seen,
    merge,
    state_error,
)
from actors.gossip.messages import DropMember, Gossip, ReserveIncarnations, StoreClock, StoreMember
from transport.frozen_texts import ADDRESS_TAKEN
from transport.util.text import counted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from actors.gossip.config import GossipConfig
    from actors.gossip.context import GossipState
    from actors.gossip.member import MemberState
    from actors.gossip.name_conflicts import IdConflicts

MEMBERS_MAX = 20_000
ACCUSERS_NEEDED = 2
"""How many accusers a report of death needs, and how many must have seen a process gone to cut its suspicion short."""
MOVES_MAX: Final = 1_000
"""How many changes of address `AddressChanges` holds back at a time. Further ones are believed at once."""
RESERVE = 32
"""How many incarnations are reserved on disk at a time."""
CLOCK_RESERVE = 2**16
"""The same for Lamport times."""
# The evidence in three kinds of accusations, as `members --why` shows it.
EXCHANGED = "said to be dead in a state exchange"
UNHEARD = "no objection heard in time"
REMEMBERED = "known from before the restart, not heard since"
_REAP_PERIOD_S = 5.0


class MemberStates:
    """What this server believes of the others.

    One member's bad link must not bring another down. So the report that a member is dead is believed at once only when
    two members have accused it, each of its own experience. With fewer accusers, or from a state exchange (it may be
    news from the other side of a healed partition), it starts a suspicion, and the accused has time to object.
    """

    def __init__(self, shared: GossipState, local: LocalMember) -> None:
        self._shared = shared
        self._local = local
        self._members = shared.members
        self._suspicions: dict[str, Suspicion] = {}
        self._deadlines = Deadlines()
        self._address_changes = AddressChanges(shared)
        self._reap_at = inf

    # --- states ----

    def learn(self, now: float, state: MemberState, teller: str, *, tell: bool = True) -> None:
        """Merge a state from the member `teller`.  tell: whether to rebroadcast it if it is new."""
        known = self._members.get(state.id)
        if state == known:
            # Most of what a state exchange brings.
            return
        error = state_error(state)
        if error:
            self._shared.counts["unsound claims"] += 1
            self._shared.note_once(WARNING, f"dropped a member record from {self._members.name_of(teller)}: {error}")
            return
        self._local.advance_clock(state.lamport)
        if state.id == self._members.own_id:
            self._local.answer(now, state, teller)
            return
        if known is None:
            self._meet(now, state, teller, tell=tell)
        elif not self._address_changes.hold_back(now, known, state):
            self._take(now, known, state, teller, tell=tell)

    def _take(self, now: float, known: MemberState, state: MemberState, teller: str, *, tell: bool = True) -> None:
        merged = merge(known, self._weigh(known, state))
        if merged != known:
            self._settle(now, known, merged, teller, tell=tell)

    def learn_from_exchange(self, now: float, state: MemberState, teller: str, *, tell: bool = True) -> None:
        """Merge a state from a state exchange. A report that a live member is dead only makes that member suspect.

        The teller may have been on the other side of a partition, from where all members of this side seemed dead.
        """
        known = self._members.get(state.id)
        lives = known is not None and known.is_live and state.id != self._members.own_id
        if lives and state.liveness is Liveness.DEAD:
            state = replace(state, liveness=Liveness.SUSPECT, accusers=(Accusation(teller, EXCHANGED),))
        self.learn(now, state, teller, tell=tell)

    def accuse(self, now: float, member_id: str, evidence: str) -> None:
        """Suspect a member because of what this server has seen itself."""
        known = self._members.get(member_id)
        if known is None or not known.is_live or member_id == self._members.own_id:
            return
        accusers = add_accusers(known.accusers, (Accusation(self._members.own_id, evidence),))
        if accusers is not known.accusers or known.liveness is Liveness.ALIVE:
            accused = replace(known, liveness=Liveness.SUSPECT, accusers=accusers)
            self._settle(now, known, accused, self._members.own_id)

    def remember(self, now: float, states: Iterable[MemberState]) -> None:
        """Add the members that this server knew before its restart.

        A member that was alive then begins as suspect. So it is neither shown as alive before it has been heard, nor as
        failed before it has had time to answer.
        """
        self._reap_at = now + _REAP_PERIOD_S
        me = Accusation(self._members.own_id, REMEMBERED)
        sound = [state for state in states if not state_error(state) and state.id != self._members.own_id]
        for state in sound:
            liveness = max(state.liveness, Liveness.SUSPECT)
            # The incarnation is lowered by one, so that the member's unchanged state replaces this suspicion.
            known = replace(state, incarnation=max(0, state.incarnation - 1), liveness=liveness, accusers=(me,))
            self._members.put(known, now)
            self._shared.add_step(now, state.id, known.status.value, REMEMBERED)
        for state in sound:
            known_now = self._members.get(state.id)
            if known_now is not None:
                self._watch_suspicion(now, known_now)

    def announce_for(self, now: float, member_id: str, intent: Intent) -> None:
        """Say for another member that it leaves, or has left. It objects if it lives and means to stay."""
        state = self._members.get(member_id)
        if state is not None and member_id != self._members.own_id:
            gone = replace(state, intent=intent, lamport=self._local.next_time())
            self._settle(now, state, gone, self._members.own_id)

    # --- time ---

    def next_deadline(self) -> float:
        return min(self._reap_at, self._deadlines.earliest(), self._address_changes.next_deadline())

    def tick(self, now: float) -> None:
        for state in self._address_changes.take_due(now):
            known = self._members.get(state.id)
            if known is not None:
                self._take(now, known, state, state.id)
        due = self._deadlines.due(now)
        for member_id in due:
            self._declare_dead(now, member_id)
        if due:
            self._recheck_suspicions(now)
        if now >= self._reap_at:
            self._reap(now)

    # --- what follows from a state ----

    def _weigh(self, known: MemberState, state: MemberState) -> MemberState:
        """Downgrade a report of death to a suspicion if it has too few accusers."""
        told_dead = state.liveness is Liveness.DEAD and state.incarnation >= known.incarnation
        if not told_dead or known.liveness is Liveness.DEAD or len(state.accusers) >= ACCUSERS_NEEDED:
            return state
        return replace(state, liveness=Liveness.SUSPECT)

    def _meet(self, now: float, state: MemberState, teller: str, *, tell: bool) -> None:
        """Add a member that this server does not know."""
        if not state.is_live and state.age_s >= self._reap_limit_s(state):
            return  # It is due to be forgotten, and this server may have forgotten it already.
        if len(self._members) >= MEMBERS_MAX:
            self._shared.note_once(
                WARNING, f"more than {MEMBERS_MAX} members are known, so new members are not admitted"
            )
            return
        if state.intent is not Intent.PRUNED:
            self._shared.add_step(now, state.id, "met", first_seen(state.status, state.address), by=teller)
        self._put(now, None, replace(state, age_s=0), since=now - state.age_s, tell=tell)

    def _settle(self, now: float, known: MemberState, merged: MemberState, teller: str, *, tell: bool = True) -> None:
        """Replace a state by a newer one, with all that follows."""
        self._note_why(now, known, merged, teller)
        if merged.incarnation > known.incarnation:
            self._end_suspicion(merged.id)
        self._put(now, known, merged, since=now, tell=tell)

    def _put(self, now: float, known: MemberState | None, state: MemberState, *, since: float, tell: bool) -> None:
        """Store a state, time its suspicion, spread it and report it. `since` is when its status began."""
        previous = self._members.holder_of_address(state.address)
        self._members.put(state, since)
        self._watch_suspicion(now, state)
        if tell:
            self._shared.broadcasts.add(state.id)
        self._report(now, known, state)
        # If the member has just appeared at another member's address, that other member's process must be gone.
        moved = known is None or known.address != state.address or not known.is_live
        if moved and state.liveness is Liveness.ALIVE and previous is not None and previous.id != state.id:
            self._displace(now, previous, state)

    def _watch_suspicion(self, now: float, state: MemberState) -> None:
        """Start, update or end the timer of a member's suspicion, so that it fits the member's state."""
        if state.liveness is not Liveness.SUSPECT or state.intent >= Intent.LEFT:
            self._end_suspicion(state.id)
            return
        suspicion = self._suspicions.get(state.id)
        if suspicion is None:
            suspicion = self._suspicions[state.id] = Suspicion(self._shared.config, self._members.live_count, now)
        self._update_suspicion(now, state, suspicion)

    def _update_suspicion(self, now: float, state: MemberState, suspicion: Suspicion) -> None:
        suspicion.update(state.accusers, self._accusers_needed(), now)
        self._deadlines.set(state.id, suspicion.deadline)

    def _end_suspicion(self, member_id: str) -> None:
        self._suspicions.pop(member_id, None)
        self._deadlines.drop(member_id)

    def _accusers_needed(self) -> int:
        """How many members have to see that a process is gone. One is enough if all other live members are suspect."""
        unsuspected = self._members.live_count - 1 - len(self._suspicions)
        return ACCUSERS_NEEDED if unsuspected > 0 else 1

    def _recheck_suspicions(self, now: float) -> None:
        """Recheck the suspicions after a death: no member may be left to confirm them."""
        for member_id, suspicion in self._suspicions.items():
            state = self._members.get(member_id)
            if state is not None:
                self._update_suspicion(now, state, suspicion)

    def _report(self, now: float, known: MemberState | None, state: MemberState) -> None:
        """Report a member's change to the other actors, and store it for the next start."""
        if known is not None and known.intent is Intent.PRUNED:
            # Forgotten: should it come back, it is new.
            known = None
        if state.intent is Intent.PRUNED:
            if known is not None:
                self._shared.changed(now, state, known.status.value, forgotten=True)
            self._shared.out.append(DropMember(state.id))
            return
        before = _shown(known) if known is not None else None
        if before != _shown(state):
            self._shared.changed(now, state, known.status.value if known is not None else "")
        if state.status is MemberStatus.LEFT:
            self._shared.out.append(DropMember(state.id))
        elif before != _shown(state) or (known is not None and known.incarnation != state.incarnation):
            self._shared.out.append(StoreMember(state))

    def _displace(self, now: float, previous: MemberState, newcomer: MemberState) -> None:
        """Accuse the former holder of an address that another server now claims. If that is this server, only warn."""
        if previous.id == self._members.own_id:
            self._shared.note_once(
                WARNING, f"{newcomer.name} ({newcomer.id}) claims this server's own address {newcomer.address}"
            )
        elif previous.is_live:
            self.accuse(now, previous.id, ADDRESS_TAKEN)

    def _declare_dead(self, now: float, member_id: str) -> None:
        """Declare a suspect dead that has not refuted in time.  Reconnects begin then (`Swim._follow_up`)."""
        known = self._members.get(member_id)
        if known is None:
            self._end_suspicion(member_id)
            return
        me = Accusation(self._members.own_id, UNHEARD)
        dead = replace(known, liveness=Liveness.DEAD, accusers=add_accusers(known.accusers, (me,)))
        self._settle(now, known, dead, self._members.own_id)

    # --- the long gone ---

    def _reap_limit_s(self, state: MemberState) -> float:
        config = self._shared.config
        return config.left_reap_s if state.status is MemberStatus.LEFT else config.failed_reap_s

    def _reap(self, now: float) -> None:
        self._reap_at = now + _REAP_PERIOD_S
        for state in self._members.others():
            if not state.is_live and self._members.age_s(state.id, now) >= self._reap_limit_s(state):
                self._forget(now, state)

    def _forget(self, now: float, state: MemberState) -> None:
        if state.intent is not Intent.PRUNED:
            self._shared.changed(now, state, state.status.value, forgotten=True)
        self._members.remove(state.id)
        self._end_suspicion(state.id)
        self._shared.broadcasts.drop(state.id)
        self._shared.timelines.pop(state.id, None)
        self._shared.coordinates.forget(state.id)
        self._shared.out.append(DropMember(state.id))

    # --- why ---

    def _note_why(self, now: float, known: MemberState, merged: MemberState, teller: str) -> None:
        """Add the new accusations and the new status to the member's timeline, which `members --why` shows."""
        by = "" if teller == self._members.own_id else teller
        accusations = () if merged.liveness is Liveness.ALIVE else merged.accusers
        for accusation in accusations:
            if accusation not in known.accusers or merged.incarnation > known.incarnation:
                accuser = "" if accusation.by == self._members.own_id else accusation.by
                self._shared.add_step(now, merged.id, "accused", accusation.evidence, by=accuser)
        if merged.status is not known.status or merged.incarnation > known.incarnation:
            event = merged.status.value
            self._shared.add_step(now, merged.id, event, self._reason(now, known, merged), by=by)

    def _reason(self, now: float, known: MemberState, merged: MemberState) -> str:
        if merged.liveness is Liveness.ALIVE and merged.incarnation > known.incarnation:
            return f"says so itself, incarnation {merged.incarnation}"
        suspicion = self._suspicions.get(merged.id)
        if merged.liveness is Liveness.SUSPECT and known.liveness is not Liveness.SUSPECT:
            longest_s = self._shared.config.suspicion_s(self._members.live_count, 0)
            return f"incarnation {merged.incarnation} has up to {longest_s:.1f} s to object"
        if merged.liveness is Liveness.DEAD and known.liveness is not Liveness.DEAD:
            waited = f" after {now - suspicion.started:.1f} s of suspicion" if suspicion is not None else ""
            gone = sum(accusation.evidence in PROCESS_GONE for accusation in merged.accusers)
            return f"{counted(len(merged.accusers), 'accuser')}, {gone} saw its process gone{waited}"
        return f"{merged.intent.name.lower()} announced at Lamport time {merged.lamport}"


def _shown(state: MemberState) -> tuple[object, ...]:
    """The parts of a state whose changes the other actors are told of."""
    return state.status, state.name, state.address, state.tags


class Suspicion:
    """The time a suspected member has to refute: Lifeguard's shrinking timer (arXiv 1707.00788, section 3.2).

    Two things shorten it. First, each further accuser brings it nearer to its minimum, because a member that is silent
    towards many is probably dead. Second, if two members have seen that the process itself is gone, for example by a
    refused connection, only `process_gone_grace_s` remains. One such report is not enough while another member could
    confirm it, because the cause may be the accuser's own bad link.
    """

    def __init__(self, config: GossipConfig, n: int, now: float) -> None:
        """n: how many members are live."""
        self.started = now
        self._config = config
        self._n = n
        self._confirmed = 0
        self._gone_since = inf
        """When enough accusers had seen that the process is gone, or infinity until then."""

    @property
    def deadline(self) -> float:
        """When the member is declared dead unless it refutes."""
        slow = self.started + self._config.suspicion_s(self._n, self._confirmed)
        return min(slow, self._gone_since + self._config.process_gone_grace_s)

    def update(self, accusers: tuple[Accusation, ...], needed: int, now: float) -> None:
        """Take all accusations so far into account. One that is heard again changes nothing.

        needed: how many of them have to have seen that the process is gone.
        """
        self._confirmed = max(self._confirmed, len(accusers) - 1)
        if sum(accusation.evidence in PROCESS_GONE for accusation in accusers) >= needed:
            self._gone_since = min(self._gone_since, now)


class AddressChanges:
    """Holds back the news that a live member has a new address, until the server at the old address could object.

    Usually the member has moved, and nobody objects. But if its data directory was copied, the original is still
    running and the copy is the mistake (name_conflicts.py). If the copy were believed at once, the leader would send it
    the log, and count its acknowledgements as the original's. So the state is first sent to the old address. A server
    that is still there refutes it with a higher incarnation, and the held state then has no effect. A member that is
    already suspect or failed may move at once.
    """

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._held: dict[str, MemberState] = {}
        self._deadlines = Deadlines()

    def hold_back(self, now: float, known: MemberState, state: MemberState) -> bool:
        """Let a state wait if it is such a change, and ask the old address. False for any other state."""
        is_move = state.address != known.address and state.incarnation > known.incarnation
        if not is_move or known.status is not MemberStatus.ALIVE:
            return False
        held = self._held.get(state.id)
        if held is None:
            if len(self._held) >= MOVES_MAX:
                return False
            self._deadlines.set(state.id, now + self._shared.config.join_timeout_s)
        if held is None or state.incarnation > held.incarnation:
            self._held[state.id] = state
            self._shared.send(known.address, Gossip([state]))
        return True

    def next_deadline(self) -> float:
        return self._deadlines.earliest()

    def take_due(self, now: float) -> list[MemberState]:
        ids = self._deadlines.due(now)
        for member_id in ids:
            self._deadlines.drop(member_id)
        return [self._held.pop(member_id) for member_id in ids]


class LocalMember:
    """This server's own state, and its refutations of other states about it.

    An incarnation is never used before it is on disk, but a refutation must not wait for the disk. So incarnations are
    reserved in ranges: the disk has the end of the range, and a restart begins above it.

    Lamport times are reserved in ranges too, but they are used without waiting for the disk. So a clock that jumps by
    more than half a range, as when a server joins an old cluster, falls back if the process is killed at that moment.
    `answer` repairs that as soon as another member repeats what this server said before.
    """

    def __init__(self, shared: GossipState, id_conflicts: IdConflicts, *, clock: int, reserved: int) -> None:
        self.clock = clock
        self.refutations = 0
        self._shared = shared
        self.id_conflicts = id_conflicts
        self._members = shared.members
        self._reserved = reserved
        """The highest incarnation that is on disk, and so may be used."""
        self._asked_upto = reserved
        """The highest incarnation that the disk has been asked to store."""
        self._wanted = 0
        """The incarnation that this server takes as soon as it is reserved."""
        self.tags = shared.members.own.tags
        """The latest tags. They enter the state with a new incarnation, which may have to wait for the disk."""
        self._clock_reserved = clock + CLOCK_RESERVE

    @property
    def state(self) -> MemberState:
        return self._members.own

    @property
    def is_leaving(self) -> bool:
        return self.state.intent is not Intent.JOIN

    def advance_clock(self, lamport: int) -> None:
        """Raise the Lamport clock to this time, and reserve more times when less than half a range is left."""
        if lamport > self.clock:
            self.clock = lamport
        if self.clock + CLOCK_RESERVE // 2 > self._clock_reserved:
            self._clock_reserved = self.clock + CLOCK_RESERVE
            self._shared.out.append(StoreClock(self._clock_reserved))

    def next_time(self) -> int:
        self.advance_clock(self.clock + 1)
        return self.clock

    def announce(self, now: float, intent: Intent) -> None:
        """Say that this server joins, leaves, or has left, with a Lamport time later than any it has seen."""
        self._put(now, replace(self.state, intent=intent, lamport=self.next_time()))

    def retag(self, now: float, tags: dict[str, str]) -> None:
        self.tags = tags
        self._raise(now, self.state.incarnation + 1)

    def answer(self, now: float, state: MemberState, teller: str) -> None:
        """Refute a state about this server that contradicts its own."""
        if state.incarnation >= self.state.incarnation:
            self._object(now, state, teller)
        mine = self.state
        # There is nothing to correct if the state's intent is older, or if this server is leaving and the state only
        # says that it has gone further.
        if (state.lamport, state.intent) <= (mine.lamport, mine.intent) or state.intent > mine.intent > Intent.JOIN:
            return
        if state.intent is not Intent.JOIN and mine.intent is Intent.JOIN:
            self._note_refutation(now, teller, f"{state.intent.name.lower()}, while it stays")
        # Announcing the present intent again gives it a later time than the state's. That is needed even if the two
        # intents agree, because the state may be from an earlier run of this server whose clock was further on.
        self.announce(now, mine.intent)

    def reserved(self, now: float, upto: int) -> None:
        """The disk has stored the incarnations up to this one."""
        self._reserved = max(self._reserved, upto)
        if self.state.incarnation < self._wanted <= self._reserved:
            self._become(now, self._wanted)

    def _object(self, now: float, state: MemberState, teller: str) -> None:
        """Take a higher incarnation, unless the state agrees with this server's own."""
        mine = self.state
        if state.address != mine.address and state.incarnation > mine.incarnation:
            # Another process has used this server's id since this run began, so one of the two has to stop.
            self.id_conflicts.challenge(now, state.address)
        if state.liveness is not Liveness.ALIVE:
            if mine.intent is Intent.LEFT:
                return
            # Somebody could not reach this server in time: perhaps it is itself the slow one.
            self._shared.awareness.add(1)
            accusers = ", ".join(
                f"{self._members.name_of(accusation.by)} ({accusation.evidence})" for accusation in state.accusers
            )
            self._note_refutation(now, teller, f"{state.liveness.name.lower()}; accusers: {accusers}")
        elif state.incarnation == mine.incarnation and _details(state) == _details(mine):
            return
        self._raise(now, state.incarnation + 1)

    def _note_refutation(self, now: float, teller: str, what: str) -> None:
        self.refutations += 1
        self._shared.add_step(now, self.state.id, "refuted", f"was said to be {what}", by=teller)

    def _raise(self, now: float, incarnation: int) -> None:
        """Take at least this incarnation, now or once it is reserved. Reserve more when half a range is left."""
        self._wanted = max(self._wanted, incarnation)
        if self._wanted <= self._reserved:
            self._become(now, self._wanted)
        if self._wanted + RESERVE // 2 > self._asked_upto:
            self._asked_upto = self._wanted + RESERVE
            self._shared.out.append(ReserveIncarnations(self._asked_upto))

    def _become(self, now: float, incarnation: int) -> None:
        self._put(now, replace(self.state, incarnation=incarnation, tags=self.tags))

    def _put(self, now: float, state: MemberState) -> None:
        before = self.state
        self._members.put(state, now)
        self._shared.broadcasts.add(state.id)
        if (state.status, state.tags) != (before.status, before.tags):
            self._shared.changed(now, state, before.status.value)


def _details(state: MemberState) -> tuple[object, ...]:
    return state.name, state.address, state.tags
