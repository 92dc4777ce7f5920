"""Joins a cluster, looks for failed members, and decides whether to let another server join.

A server sends `Join` to an address, and gets `Joined` with the cluster's id and members, or `JoinRefused`. Members use
the same messages to meet again after a restart or a partition. `Joiner` decides which address is tried when, and
`JoinHandshake` handles the three messages on both sides.

A `target` is an address that the joiner tries, and has nothing to do with the backup target.

Two clusters never merge: each side keeps its cluster id and reports the other (second_cluster.py).
"""

from collections import Counter
from math import inf
from typing import TYPE_CHECKING

from attrs import frozen
from msgspec import Struct

from actors.gossip.cluster_name import differ, is_sound, names_of, present, ways_out
from actors.gossip.context import INFO, WARNING, Deadlines
from actors.gossip.member import Intent, MemberStatus, state_error
from actors.gossip.messages import (
    ID_TAKEN,
    MYSELF,
    NAME_TAKEN,
    NEIGHBOUR,
    NOT_READY,
    OTHER_APP,
    OTHER_CLUSTER,
    OTHER_NAME,
    UNSOUND,
    Adopt,
    EndProcess,
    Join,
    JoinDone,
    Joined,
    JoinRefused,
    LookElsewhere,
    Sync,
)
from transport.frozen_texts import CONNECTION_REFUSED
from transport.util.text import escaped, shortened

if TYPE_CHECKING:
    from actors.gossip.context import GossipState, Source
    from actors.gossip.dissemination import StateExchange
    from actors.gossip.events import UserMessages
    from actors.gossip.member import MemberState
    from actors.gossip.members import MemberTable
    from actors.gossip.name_conflicts import NameConflicts
    from actors.gossip.second_cluster import FounderCalls, OtherClusters
    from actors.gossip.state import LocalMember, MemberStates

TARGETS_MAX = 10_000
ASKED_ATTEMPTS = 3
"""How many attempts the command `join` waits for before it reports a failure."""
AT_ONCE = 8
"""How many remembered members a restarted server asks at the same time."""
RECENT_MAX = 16
"""This many failed members are looked for at the full pace: those that failed last."""
SHARED_ATTEMPT_S = 5.0
"""All other failed members share one attempt in this time.  An autoscaler leaves hundreds, and each takes a link."""
REASON_CHARS_MAX = 500


class JoinTarget(Struct):
    """One address that is tried until a server answers from it."""

    address: str
    is_peer: bool = False
    """Whether it comes from `--peer`. Such a target is never dropped, and is tried whenever no live member is there."""
    asked: bool = False
    """Whether the command `join` waits for the outcome, which a `JoinDone` reports."""
    member_id: str = ""
    """The id of the member that is expected at the address, or has answered from there. It is "" if none is known."""
    nonce: int = 0
    """The number of the attempt under way, which its answer repeats. It is 0 between attempts."""
    attempts: int = 0
    delay_s: float = 0.0
    """The pause after the last failure, which doubles each time."""
    error: str = ""
    """How the last attempt ended, or what the links have said since."""
    no_link: str = ""
    """Why the links had no connection when they last said so; "" once a server has answered from there."""


class Joiner:
    """Asks peers to let this server in, and looks for members that have failed. It never gives up.

    A server without a cluster asks one address at a time: asking two that belong to different clusters at once could
    make it a member of both.

    A target is either between attempts (`nonce` is 0) or has one under way, and always has a deadline. An attempt ends
    in `_mark_reached`, which drops the target unless it is a peer, or in `_fail`, which sets a growing pause.
    """

    def __init__(self, shared: GossipState, calls: FounderCalls) -> None:
        self._shared = shared
        self._calls = calls
        self._config = shared.config
        self._members = shared.members
        self._targets: dict[str, JoinTarget] = {}
        self._deadlines = Deadlines()
        """When the next attempt begins, or the one under way is given up; by address."""
        self._recent: dict[str, float] = {}
        """The addresses of the `RECENT_MAX` members that have failed most recently, each with the time of failure."""
        self._next_shared_at = -inf
        self.is_stopped = False
        """Set by the core once this server has left the cluster."""
        self.begins_at = -inf
        """No attempt begins earlier: a founder reads its target's ownership lease first."""
        self.quiet_until = -inf
        """Until then, a founder logs few failures, because the others may not have started. bootstrap.py sets it."""
        self.expects: tuple[str, ...] = ()
        """The ids of the cluster that holds that lease, and of its servers; bootstrap.py sets them. `Join` carries
        them, so that a neighbour to which stale DNS leads knows none of them, and refuses."""

    # --- addresses ---

    def add_peer(self, now: float, address: str) -> None:
        if address == self._members.own.address:
            # No warning: a fleet may have one line for every server, and `start` refuses one with no other peer.
            self._shared.note(INFO, f"peer {address} is this server itself, and is ignored")
        else:
            self._target(now, address).is_peer = True

    def join_now(self, now: float, address: str) -> None:
        """Join an address on request.  JoinDone reports the outcome."""
        if address == self._members.own.address:
            self._shared.out.append(JoinDone(address, "that is this server itself"))
            return
        target = self._target(now, address)
        target.asked = True
        target.attempts = 0
        if not target.nonce:
            self._deadlines.set(address, now)

    def call_back(self, now: float, address: str, member_id: str) -> None:
        """Ask a member that has called this server to let it in.

        The peers are asked again first. If one has a cluster, that is the one that the operator means, and the caller
        may be left over from before a recovery.
        """
        for target in self._targets.values():
            if target.is_peer and not target.nonce:
                self._deadlines.set(target.address, now)
        self._target(now + self._config.join_retry_min_s, address).member_id = member_id

    def look_for(self, now: float, member: MemberState) -> None:
        """Start reconnecting to a failed member's last address."""
        if member.address not in self._targets and len(self._targets) >= TARGETS_MAX:
            return
        target = self._target(now, member.address)
        if target.is_peer or target.asked:
            return
        other = self._members.get(target.member_id)
        if (
            other
            and self._is_needed(target)
            and self._members.age_s(other.id, now) < self._members.age_s(member.id, now)
        ):
            return  # another member has had the address since
        target.member_id = member.id
        was_recent = target.address in self._recent
        self._rank(now, target)
        if not was_recent and not target.nonce:
            self._deadlines.set(target.address, now)

    def look_for_all(self, now: float, members: list[MemberState]) -> None:
        """Reconnect to these members, as after a restart.  A few at a time: the first to answer reports the rest."""
        self._shared.rng.shuffle(members)
        members.sort(key=lambda member: not member.is_live)
        for number, member in enumerate(members):
            self.look_for(now + number // AT_ONCE * self._config.join_retry_min_s, member)

    # --- time ---

    def next_deadline(self) -> float:
        if self.is_stopped:
            return inf
        if self._must_wait():
            return min(self._deadlines.times[target.address] for target in self._targets.values() if target.nonce)
        return max(self.begins_at, self._deadlines.earliest())

    def tick(self, now: float) -> None:
        if self.is_stopped or now < self.begins_at:
            return
        due = [self._targets[address] for address in self._deadlines.due(now)]
        idle = [target for target in due if not target.nonce]
        for target in due:
            if target.nonce:
                # The attempt has timed out. A refused connection would have ended it at once, so that reason is
                # outdated.
                why = target.no_link if target.no_link != CONNECTION_REFUSED else ""
                self._fail(now, target, why or self._silence(target))
        for target in idle:
            if not self._must_wait():
                self._consider(now, target)

    def _silence(self, target: JoinTarget) -> str:
        silence = f"no answer within {self._config.join_timeout_s:g} s"
        if target.attempts == 1:
            return silence  # the link may only just have come up
        return f"{silence}: check that it can reach this server at {self._members.own.address}"

    # --- answers ---

    def answered(self, now: float, nonce: int, member_id: str) -> bool:
        """End the attempt to which a `Joined` has come. Return False if no such attempt is under way."""
        target = self._under_way(nonce)
        if target is None:
            return False
        if target.asked:
            self._shared.out.append(JoinDone(target.address, ""))
        self._mark_reached(now, target, member_id)
        return True

    def refused(self, now: float, nonce: int, code: str, reason: str, *, by_founder: bool = False) -> bool:
        """Handle the refusal of an attempt, and return False if no such attempt is under way.

        `by_founder` says that the refusing server has no cluster yet.
        """
        target = self._under_way(nonce)
        if target is None:
            return False
        target.no_link = ""
        if target.asked and code != MYSELF:
            self._shared.out.append(JoinDone(target.address, reason))
            target.asked = False
        # An attempt may reach this server itself, by a DNS name that stands for other servers too. So such a target is
        # given a rest only when other members have been found. A target that was only asked for once is dropped.
        is_done = code == MYSELF and self._members.live_count > 1 and not self._may_lead_to_more(target)
        if not target.asked and (is_done or not (target.is_peer or target.member_id)):
            self._mark_reached(now, target, self._members.own_id)
        else:
            self._fail(now, target, reason, is_starting=by_founder)
        return True

    def undelivered(self, now: float, address: str) -> None:
        """End the attempt at this address at once, because the links cannot deliver its message."""
        target = self._targets.get(address)
        if target is not None and target.nonce:
            is_starting = target.no_link in ("", CONNECTION_REFUSED)
            self._fail(now, target, target.no_link or "no connection", is_starting=is_starting)

    def explain(self, address: str, reason: str) -> None:
        """Record why there is no link to this address. It may still come up, so an attempt under way goes on."""
        target = self._targets.get(address)
        if target is not None:
            target.error = target.no_link = reason

    def report(self, now: float) -> list[dict[str, object]]:
        return [
            {
                "address": target.address,
                "attempts": target.attempts,
                "error": target.error,
                "next_try_s": None if target.nonce else round(max(0.0, self._deadlines.times[target.address] - now), 1),
            }
            for target in self._targets.values()
            if target.nonce or self._is_needed(target)
        ]

    # --- one target ---

    def _target(self, now: float, address: str) -> JoinTarget:
        return self._targets.get(address) or self._add(JoinTarget(address), now)

    def _add(self, target: JoinTarget, first_at: float) -> JoinTarget:
        self._targets[target.address] = target
        self._deadlines.set(target.address, first_at)
        return target

    def _drop(self, target: JoinTarget) -> None:
        del self._targets[target.address]
        self._recent.pop(target.address, None)
        self._deadlines.drop(target.address)

    def _mark_reached(self, now: float, target: JoinTarget, member_id: str) -> None:
        """Stop trying an address at which a member has answered. A peer is kept, and checked again later.

        `LookElsewhere` makes the links try another address of a DNS name.
        """
        self._drop(target)
        if target.is_peer:
            again = JoinTarget(target.address, is_peer=True, member_id=member_id)
            self._add(again, now + self._config.join_retry_max_s)
            if self._may_lead_to_more(target):
                self._shared.out.append(LookElsewhere(target.address))

    def _may_lead_to_more(self, target: JoinTarget) -> bool:
        """Whether at least half of the members are missing, and this peer may be a DNS name that leads to them too.

        If all members have come back at new addresses, such a name is the only way to find them.
        """
        if not target.is_peer or self._members.holder_of_address(target.address) is not None:
            return False
        counts = Counter(member.status for member in self._members)
        return counts[MemberStatus.FAILED] + counts[MemberStatus.SUSPECT] >= counts[MemberStatus.ALIVE]

    def _under_way(self, nonce: int) -> JoinTarget | None:
        return next((target for target in self._targets.values() if target.nonce and target.nonce == nonce), None)

    def _must_wait(self) -> bool:
        """Whether this server has no cluster and an attempt is under way, so that no second attempt may begin."""
        return not self._shared.cluster_id and any(target.nonce for target in self._targets.values())

    def _is_needed(self, target: JoinTarget) -> bool:
        """Whether there is still a reason to try this address."""
        if target.asked or not self._shared.cluster_id:
            return True
        if target.address == self._members.own.address:
            return False
        holder = self._members.holder_of_address(target.address)
        expected = self._members.get(target.member_id)
        if target.is_peer:
            is_vacant = all(member is None or member.status is not MemberStatus.ALIVE for member in (holder, expected))
            return is_vacant or self._may_lead_to_more(target)
        # A failed or suspect member is looked for at its last address, until it is alive again or has moved.
        lost = expected is not None and expected.status in (MemberStatus.FAILED, MemberStatus.SUSPECT)
        return lost and expected is not None and expected.address == target.address

    def _consider(self, now: float, target: JoinTarget) -> None:
        if self._is_needed(target):
            self._attempt_if_allowed(now, target)
        elif target.is_peer:
            self._deadlines.set(target.address, now + self._config.join_retry_max_s)
        else:
            self._drop(target)

    def _rank(self, now: float, target: JoinTarget) -> None:
        """Count a target among the recent ones, unless enough others have failed later."""
        self._recent[target.address] = now - self._members.age_s(target.member_id, now)
        if len(self._recent) > RECENT_MAX:
            del self._recent[min(self._recent, key=self._recent.__getitem__)]

    def _attempt_if_allowed(self, now: float, target: JoinTarget) -> None:
        """Begin an attempt, unless the member has failed long ago and has to wait for `SHARED_ATTEMPT_S`."""
        expected = self._members.get(target.member_id)
        if target.is_peer or target.asked or expected is None or expected.is_live:
            self._attempt(now, target)
            return
        # The target is ranked again, because members that failed later may have come back and made room.
        self._rank(now, target)
        if target.address in self._recent:
            self._attempt(now, target)
        elif now >= self._next_shared_at:
            self._next_shared_at = now + SHARED_ATTEMPT_S
            self._attempt(now, target)
        else:
            self._deadlines.set(target.address, now + self._config.join_retry_max_s * (0.5 + self._shared.rng.random()))

    def _attempt(self, now: float, target: JoinTarget) -> None:
        target.nonce = self._shared.sequence()
        target.attempts += 1
        self._deadlines.set(target.address, now + self._config.join_timeout_s)
        self._shared.counts["join attempts"] += 1
        cluster_id = self._shared.cluster_id
        if target.attempts == 1 and (cluster_id or now >= self.quiet_until):
            self._shared.note(INFO, f"asking {target.address} to {'meet again' if cluster_id else 'join'}")
        join = self._calls.join(now, target.nonce, self._expected_at(target), is_asked=target.asked)
        self._shared.send(target.address, join)

    def _expected_at(self, target: JoinTarget) -> tuple[str, ...]:
        """The ids of the cluster or the server that should be at a target. Empty means that any will do."""
        if self._shared.cluster_id:
            holder = self._members.last_holders().get(target.address)
            return (holder.id,) if holder else ()
        if target.asked:
            return ()
        # A caller's address may have passed to a neighbour since.
        return self.expects or ((target.member_id,) if target.member_id and not target.is_peer else ())

    def _fail(self, now: float, target: JoinTarget, error: str, *, is_starting: bool = False) -> None:
        """End a failed attempt, schedule the next one, and log the failure if that is worth a line.

        `is_starting` says that the error may only mean that the other server has not finished starting.
        """
        target.nonce = 0
        target.error = error
        config = self._config
        target.delay_s = min(config.join_retry_max_s, max(config.join_retry_min_s, 2 * target.delay_s))
        # Jittered: a cluster that lost a member should not call it in chorus.
        distance_s = target.delay_s * (0.75 + self._shared.rng.random() / 2)
        if not target.is_peer:
            distance_s *= config.reconnect_factor(self._members.live_count)
        if target.asked and target.attempts >= ASKED_ATTEMPTS:
            target.asked = False
            self._shared.out.append(JoinDone(target.address, error))
        self._deadlines.set(target.address, now + (config.join_retry_min_s if target.asked else distance_s))
        self._shared.out.append(LookElsewhere(target.address))
        if now < self.quiet_until and not self._shared.cluster_id:
            if not is_starting:
                self._shared.note_once(INFO, f"cannot reach {target.address} ({error})")
        # The attempts never end, so only attempts 1, 2, 4, 8 and so on are logged.
        elif target.attempts & (target.attempts - 1) == 0:
            self._shared.note(
                INFO,
                f"cannot reach {target.address} ({error}), attempt {target.attempts}; next try in {distance_s:.1f} s",
            )


@frozen
class JoinHandshake:
    """What two servers say when they meet, for the first time or again: Join, and Joined or JoinRefused."""

    _shared: GossipState
    _local: LocalMember
    _states: MemberStates
    _joiner: Joiner
    _exchange: StateExchange
    _user_messages: UserMessages
    _name_conflicts: NameConflicts
    _calls: FounderCalls
    _other_clusters: OtherClusters

    @property
    def _members(self) -> MemberTable:
        return self._shared.members

    def on_join(self, now: float, source: Source, join: Join) -> None:
        """Refuse a server, or add it to the members and send it the cluster's id and all member states."""
        code, reason = self._refusal(now, source, join)
        if code == MYSELF:
            # An answer would not arrive: links carry nothing to their own server.
            self._joiner.refused(now, join.nonce, code, f"refused: {reason}")
            self._calls.answered(join.nonce, self._members.own_id)
            return
        if code:
            self._refuse(now, source, join, code, reason)
            if code == ID_TAKEN:
                self._local.id_conflicts.challenge(now, source.address)
            elif code == OTHER_CLUSTER:
                self._other_clusters.met(now, source, join)
            return
        self._shared.has_met = True
        self._shared.cluster_name.learn(join.cluster_name)
        self._shared.turned_away.remove(source.address)
        self._states.learn(now, join.member, join.member.id)
        # Servers that meet also share the addresses at which founders would wait, so that every member calls there.
        self._calls.learn(now, join.founders or {})
        first, *rest = self._exchange.parts(now)
        clocks = self._user_messages.events.clock, self._user_messages.queries.clock
        founders = self._calls.known(now)
        self._shared.send(source.address, Joined(join.nonce, self._shared.cluster_id, first, *clocks, founders))
        for part in rest:
            self._shared.send(source.address, Sync(part, reply=False, welcome=True))

    def on_joined(self, now: float, source: Source, joined: Joined) -> None:
        """Handle a welcome: adopt the cluster if this server has none, and merge the states that came with it."""
        if not joined.cluster_id:
            return
        if self._shared.cluster_id and self._shared.cluster_id != joined.cluster_id:
            self._decline(now, source, joined)
            return
        if not self._shared.cluster_id:
            # A nonce that this run has not issued may answer a `Join` of the server that had this address before.
            if not self._shared.has_issued(joined.nonce) or self._declines_name(now, source, joined):
                return
            self._shared.cluster_id = joined.cluster_id
            self._shared.out.append(Adopt(joined.cluster_id))
            self._user_messages.begin(joined)
        self._shared.has_met = True
        self._calls.learn(now, joined.founders)
        self._calls.answered(joined.nonce, source.id)
        met = self._members.get(source.id)
        alone = len(self._members) == 1
        # A newcomer does not broadcast the states that it gets, also in later parts, because the others know them.
        self._exchange.welcomed_by = source.id if alone else ""
        self._exchange.learn(now, source, joined.states, tell=not alone)
        if self._joiner.answered(now, joined.nonce, source.id) and (met is None or not met.is_live):
            self._shared.note(INFO, f"met {self._members.name_of(source.id)} at {source.address}")
        if not alone:
            self._exchange.send_all(now, source.address, reply=False)
        self._user_messages.begin_sync(source.address)

    def on_refused(self, now: float, source: Source, refusal: JoinRefused) -> None:
        """Handle a refusal. It answers this server's `Join`, or else a `Joined` that the other server has declined."""
        reason = escaped(refusal.reason[:REASON_CHARS_MAX])
        if refusal.code == OTHER_CLUSTER:
            self._other_clusters.met(now, source, refusal)
        elif refusal.code == NEIGHBOUR:
            self._other_clusters.taken_for_neighbour(source, refusal)
        by_founder = not refusal.cluster_id
        if self._joiner.refused(now, refusal.nonce, refusal.code, f"refused: {reason}", by_founder=by_founder):
            if refusal.code not in (NOT_READY, NEIGHBOUR):
                self._shared.note_once(WARNING, f"{source.address} refused this server: {reason}")
            # A server that has already been among the members does not stop at one member's word. All members are asked
            # in that case (name_conflicts.py).
            if refusal.code == NAME_TAKEN and not self._shared.has_met:
                self._shared.out.append(EndProcess(reason))
            return
        # The refusal answers no attempt, so it may decline this server's `Joined`. If the sender belongs to another
        # cluster, this server has listed it by mistake, and declares that it has left.
        elsewhere = refusal.code in (OTHER_CLUSTER, NEIGHBOUR) and refusal.cluster_id != self._shared.cluster_id
        member = self._members.get(source.id)
        if elsewhere and member is not None and member.is_live:
            theirs = f"cluster {refusal.cluster_id}" if refusal.cluster_id else "a cluster with a different name"
            self._shared.note(WARNING, f"{member.name} at {source.address} belongs to {theirs}")
            self._states.announce_for(now, source.id, Intent.LEFT)

    def _refusal(self, now: float, source: Source, join: Join) -> tuple[str, str]:
        """The code of a refusal and its reason for people, or two empty strings if the server may join."""
        member, own, cluster_id = join.member, self._members.own, self._shared.cluster_id
        error = state_error(member) or (
            "" if member.id == source.id else "the member record describes a different server"
        )
        if error or not is_sound(join.cluster_name):
            return UNSOUND, error or "the cluster name is invalid"
        if member.id == own.id and member.address == own.address:
            return MYSELF, "that is this server itself"
        if member.id == own.id:
            return ID_TAKEN, (
                f"{own.name} at {own.address} has the same id {own.id}, so one data directory is a copy of the other. "
                "Start the copy with an empty --data-dir"
            )
        if cluster_id and (elsewhere := self._belongs_elsewhere(source, join)):
            return elsewhere
        if join.app != self._shared.config.app:
            return OTHER_APP, (
                f"{member.name} at {member.address} runs the app {shortened(join.app)}, but {own.name} at "
                f"{own.address} runs {self._shared.config.app}. All servers of a cluster must run the same app (start "
                "--app)"
            )
        if not cluster_id:
            return NOT_READY, f"{own.name} at {own.address} has not joined a cluster itself yet"
        if self._local.is_leaving:
            return NOT_READY, f"{own.name} at {own.address} is leaving"
        if not join.cluster_id and self._shared.may_end():
            why = "is stopping or has no data, or its cluster is sealed or may be shutting down"
            return NOT_READY, f"{own.name} at {own.address} {why}"
        # A server that returns from a partition is let in even if its name is taken. Otherwise the two sides could
        # never meet again if each server had a namesake on the other side.
        return ("", "") if join.has_met else self._name_taken(now, member)

    def _belongs_elsewhere(self, source: Source, join: Join) -> tuple[str, str] | None:
        """The code and the reason if the server has another cluster or is looking for another, and otherwise None."""
        cluster_id, name = self._shared.cluster_id, self._shared.cluster_name.written
        if join.cluster_id == cluster_id:
            return None
        theirs, ours = (f"{member.name} at {member.address}" for member in (join.member, self._members.own))
        if join.cluster_id:
            return NEIGHBOUR if self._other_clusters.deployment.is_stranger(source, join) else OTHER_CLUSTER, (
                f"{theirs} belongs to cluster {join.cluster_id} and {ours} to cluster {cluster_id}, and two clusters "
                "never merge. To move a server, start it with an empty --data-dir"
            )
        if differ(join.cluster_name, name):
            return OTHER_NAME, _other_name(ours, name, join.cluster_name)
        if join.expects and cluster_id not in join.expects and not any(map(self._members.get, join.expects)):
            return (
                NEIGHBOUR,
                (
                    f"{ours} does not belong to the cluster that invited {theirs}, or to the cluster that owns its "
                    "--backup-to"
                ),
            )
        return None

    def _name_taken(self, now: float, member: MemberState) -> tuple[str, str]:
        """The refusal if another live member has this server's name, or two empty strings.

        NOT_READY makes the server try again, because the holder of the name may turn out to be dead.
        """
        namesake = self._members.namesake(member)
        known = self._members.get(member.id)
        # A live member may meet again under the name that it has: it is one of us already.
        is_member = known is not None and known.is_live and known.name == member.name
        if namesake is None or is_member:
            return "", ""
        taken = (
            f"the name {member.name} is taken by {namesake.id} at {namesake.address}, which is {namesake.status.value}"
        )
        if namesake.status is not MemberStatus.ALIVE:
            return NOT_READY, taken
        if not self._name_conflicts.confirms_life(now, namesake):
            return NOT_READY, f"{taken}; checking whether that server is still alive"
        return NAME_TAKEN, f"{taken}. Start {member.address} with a different --name, or stop the other server"

    def _refuse(self, now: float, source: Source, join: Join, code: str, reason: str) -> None:
        self._shared.counts["refused joins"] += 1
        if code == NEIGHBOUR:
            self._shared.note_once(
                INFO, f"ignoring {source.address}, which is looking for a server of another cluster at this address"
            )
        elif code != NOT_READY:
            self._shared.note_once(WARNING, f"refused to let {source.address} join: {reason}")
            # A state that is not sound may hold anything.
            self._shared.turned_away.add(now, source.address, "" if code == UNSOUND else join.member.name, reason)
        self._shared.send(
            source.address,
            JoinRefused(
                join.nonce,
                self._shared.cluster_id,
                code,
                reason,
                is_replaced=self._shared.is_replaced(),
                is_empty=self._shared.is_empty(),
                succession=self._shared.succession(),
            ),
        )

    def _declines_name(self, now: float, source: Source, joined: Joined) -> bool:
        """Reject a welcome if its member states show a cluster of another name, and return whether it was rejected.

        Usually the member refuses the `Join` itself, but it cannot do so before it has learned its cluster's name.
        """
        own, names = self._shared.cluster_name.written, names_of(joined.states)
        if not names or not all(differ(own, name) for name in names):
            return False
        reason = _other_name(source.address, names[0], own)
        self._joiner.refused(now, joined.nonce, OTHER_NAME, reason)
        self._shared.note_once(WARNING, reason)
        # This code makes the member declare that this server has left. The empty cluster id keeps the member from
        # reporting a second cluster.
        self._shared.send(source.address, JoinRefused(joined.nonce, "", OTHER_CLUSTER, reason))
        return True

    def _decline(self, now: float, source: Source, joined: Joined) -> None:
        """Reject a welcome from a second cluster, which counts this server as a member until it is told."""
        cluster_id = self._shared.cluster_id
        reason = (
            f"{source.address} belongs to cluster {joined.cluster_id} and this server, {self._members.own.name}, to "
            f"cluster {cluster_id}, and two clusters never merge"
        )
        self._joiner.refused(now, joined.nonce, OTHER_CLUSTER, reason)
        self._shared.note_once(WARNING, reason)
        self._shared.send(source.address, JoinRefused(joined.nonce, cluster_id, OTHER_CLUSTER, reason))


def _other_name(member: str, stored: str, given: str) -> str:
    return (
        f"{member} belongs to the cluster named {present(stored)}, not {present(given)}, so check --peer. Only if "
        f"this server should share that cluster's data, {ways_out(stored, given)}"
    )
