"""Dissemination: broadcasts go to a few members at a time, and pairs of members periodically exchange full state.

News waits in two queues. `Broadcasts` has the members whose states have changed, and `UserBroadcasts` has user events
and queries. The `Gossiper` sends from both queues whenever the `GossipTimer` is due. If a member still misses
something, a comparison of digests reveals that, and a `StateExchange` repairs it.

A member state's `weight` is about its size in bytes. Broadcasts also fill the spare room in probes and their answers.
"""

from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from actors.gossip.member import COUNTER_MAX, MemberStatus
from actors.gossip.messages import Ack, CompareMembers, Gossip, Sync, UserEvent, UserQuery

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from actors.gossip.config import GossipConfig
    from actors.gossip.context import GossipState, Source
    from actors.gossip.events import UserMessages
    from actors.gossip.member import MemberState
    from actors.gossip.members import MemberTable
    from actors.gossip.state import MemberStates

QUEUE_MAX: Final = 1024
OWN_MAX: Final = QUEUE_MAX // 2
"""The queue length at which this server refuses new events and queries, leaving room for relayed ones."""
LIGHTEST: Final = 16
"""The minimum wire size of a user event or query."""
AHEAD: Final = 5
"""How many rounds of gossip a member may send early, beyond its one round per interval (`GossipTimer`, rule 2)."""
STATES_PER_PART: Final = 500
"""The most member states in one message. A larger state travels in parts, each of which can be merged without the
others."""


class _BroadcastQueue[T]:
    """A queue of broadcasts with limited retransmissions, the least sent first (memberlist's order)."""

    def __init__(self, members: MemberTable, config: GossipConfig) -> None:
        self._members = members
        self._config = config
        self._sends: dict[Hashable, int] = {}
        """How often each item has been sent, by its key."""
        self._levels: dict[int, dict[Hashable, T]] = {}
        """The items by number of sends, and by key in the order in which they came."""

    def __len__(self) -> int:
        return len(self._sends)

    @property
    def has_new(self) -> bool:
        """Whether a broadcast is still in its first transmissions."""
        live = self._members.live_count
        return any(level and self._config.is_new(sends, live) for sends, level in self._levels.items())

    def drop(self, key: Hashable) -> None:
        sends = self._sends.pop(key, None)
        if sends is not None:
            del self._levels[sends][key]

    def clear(self) -> None:
        self._sends.clear()
        self._levels.clear()

    def _put(self, key: Hashable, item: T, sends: int = 0) -> None:
        self.drop(key)
        self._sends[key] = sends
        self._levels.setdefault(sends, {})[key] = item

    def _count(self, key: Hashable) -> None:
        sends = self._sends[key]
        if sends + 1 < self._config.retransmit_limit(self._members.live_count):
            self._put(key, self._levels[sends][key], sends + 1)
        else:
            self.drop(key)


class Broadcasts(_BroadcastQueue[str]):
    """The ids of the members whose state has changed, the newest first.

    The state is looked up only when it is sent, so the queue never spreads an outdated one.
    """

    def add(self, member_id: str) -> None:
        """Queue a member's changed state, resetting its transmission count if it is queued already."""
        self._put(member_id, member_id)

    def take(self, now: float, *, first: Iterable[str] = ()) -> list[MemberState]:
        """The states for one message: those of the ids in `first`, and then queued ones up to `message_bytes`.

        A queued state stays in the queue until it has been taken `retransmit_limit` times.
        """
        wanted = {state.id: state for member_id in first if (state := self._members.get(member_id)) is not None}
        room = self._config.message_bytes - sum(state.weight for state in wanted.values())
        for member_id in self._head():
            state = self._members.get(member_id)
            # One state always fits, or a large one would never be told.
            if state is None or (wanted and state.weight > room):
                continue
            room -= state.weight
            wanted[member_id] = state
            self._count(member_id)
        return [self.aged(state, now) for state in wanted.values()]

    def aged(self, state: MemberState, now: float) -> MemberState:
        """Add to a state how long its member has been gone, so that a newcomer forgets it when the others do."""
        return state if state.is_live else replace(state, age_s=int(self._members.age_s(state.id, now)))

    def _head(self) -> list[str]:
        """The first ids of the queue, more than fit into a message: no state weighs less than 32 bytes."""
        ids = (member_id for sends in sorted(self._levels) for member_id in reversed(self._levels[sends].values()))
        return list(islice(ids, self._config.message_bytes // 32 + 1))


class UserBroadcasts(_BroadcastQueue[UserEvent | UserQuery]):
    """User events and queries to be passed on, the oldest first, so that they are heard in their order."""

    dropped = 0
    """How many messages were evicted before their last retransmission."""

    @property
    def is_busy(self) -> bool:
        """Whether this server should wait before it sends something of its own, so that nothing is lost."""
        return len(self) >= OWN_MAX

    def add(self, message: UserEvent | UserQuery) -> None:
        """Queue a message.  A full queue evicts the one that was sent most often."""
        if len(self._members) == 1:
            # This server is the only member. A server that joins later can still get the events, with --replay.
            return
        if len(self) >= QUEUE_MAX:
            most = max(sends for sends, level in self._levels.items() if level)
            self.drop(next(iter(self._levels[most])))
            self.dropped += 1
        self._put(id(message), message)

    def take(self, room: int, *, alone: bool) -> list[UserEvent | UserQuery]:
        """The broadcasts that fit into `room` bytes. If the message has nothing else (`alone`), one always fits."""
        taken: dict[Hashable, UserEvent | UserQuery] = {}
        for sends in sorted(self._levels):
            for key, message in self._levels[sends].items():
                if message.weight <= room or (alone and not taken):
                    taken[key] = message
                    room -= message.weight
                if room < LIGHTEST:
                    break
        for key in taken:
            self._count(key)
        return list(taken.values())


class GossipTimer:
    """Schedules the rounds of gossip: new broadcasts go out at once, and later retransmissions at the interval.

    When each of thirty members has passed news on once, one or two members have usually been missed. So the first
    transmissions follow each other quickly. The last ones are spaced out, because they make up for what a broken link
    has lost.

    1. A broadcast counts as new while half of its `retransmit_limit` is unspent. While a new broadcast is waiting, the
       next round goes out `quick_s` after the last round.
    2. An early round is borrowed from the future rounds, and a member may be at most `AHEAD` rounds ahead of its
       schedule. In the long run, a member therefore sends at most one round per interval, however many broadcasts are
       new.
    3. Otherwise one round goes out per interval, as long as any broadcast is waiting.
    """

    def __init__(self, config: GossipConfig) -> None:
        self._interval_s = config.gossip_interval_s
        self._quick_s = config.gossip_quick_s
        self._last_at = -inf
        self._paid_until = inf
        """When the rounds so far would have ended at one round per interval (rule 2). It is infinity before `start`."""

    def start(self, now: float) -> None:
        """Start the timer, if it is not running.  The first round may go out at once."""
        if self._paid_until == inf:
            self._paid_until = now

    def next_at(self, *, is_new: bool) -> float:
        """When the next round goes out.  is_new: a broadcast is still in its first transmissions."""
        if self._paid_until == inf:
            return inf
        if not is_new:
            return self._last_at + self._interval_s
        earliest = self._paid_until - AHEAD * self._interval_s
        return max(self._last_at + self._quick_s, min(earliest, self._last_at + self._interval_s))

    def sent(self, now: float) -> None:
        self._last_at = now
        self._paid_until = max(self._paid_until, now) + self._interval_s


class StateExchange:
    """Two members tell each other all member states that they know, which memberlist calls push/pull.

    A sends B the digest of all its member states. If B's digest differs, B answers with all its member states, and A
    then sends all of its own. If the digests are equal, nothing more is sent.
    """

    def __init__(self, shared: GossipState, states: MemberStates) -> None:
        self.welcomed_by = ""
        """The id of the server that admitted this one.  Its states are not rebroadcast: the others know them."""
        self._shared = shared
        self._members = shared.members
        self._states = states

    def begin(self, address: str) -> None:
        """Exchange all member states with a member, if it does not know the same already."""
        self._shared.send(address, CompareMembers(self._members.whole_digest))

    def on_compare(self, now: float, source: Source, compare: CompareMembers) -> None:
        if compare.digest != self._members.whole_digest:
            self.send_all(now, source.address, reply=True)

    def send_all(self, now: float, address: str, *, reply: bool) -> None:
        """Send all member states. With `reply`, the last part asks the receiver to send all of its own in return."""
        parts = self.parts(now)
        for number, part in enumerate(parts, start=1):
            self._shared.send(address, Sync(part, reply=reply and number == len(parts)))

    def on_sync(self, now: float, source: Source, sync: Sync) -> None:
        self.learn(now, source, sync.states, tell=not (sync.welcome and source.id == self.welcomed_by))
        if sync.reply:
            self.send_all(now, source.address, reply=False)

    def learn(self, now: float, source: Source, states: list[MemberState], *, tell: bool) -> None:
        """Merge the states of one message.  tell: whether to rebroadcast the new ones."""
        for state in states[:STATES_PER_PART]:
            self._states.learn_from_exchange(now, state, source.id, tell=tell)

    def parts(self, now: float) -> list[list[MemberState]]:
        states = [self._shared.broadcasts.aged(state, now) for state in self._members]
        return [states[start : start + STATES_PER_PART] for start in range(0, len(states), STATES_PER_PART)]


class Gossiper:
    """Sends gossip and starts state exchanges, once this server has a cluster.

    The members are told in a shuffled order, and all of them are told before any is told again. With a random choice
    for each round, a member of a small cluster would sometimes be missed until the next exchange. If a member still
    misses something, `repair` finds that out from the answers to probes, which carry a digest of the live members and
    the time of the latest user event.
    """

    def __init__(self, shared: GossipState, exchange: StateExchange, user_messages: UserMessages) -> None:
        self._shared = shared
        self._config = shared.config
        self._members = shared.members
        self._exchange = exchange
        self._user_messages = user_messages
        self._timer = GossipTimer(shared.config)
        self._order: list[str] = []
        """Ids of the members that are still to be told before the first is told again; the next one is the last."""
        self._exchange_at = inf
        self._repair_at = 0.0
        """`repair` starts no exchange before this time."""

    def start(self, now: float) -> None:
        """Start gossiping, with jitter so that servers started together do not exchange state together."""
        self._timer.start(now)
        if self._exchange_at == inf:
            interval_s = self._config.push_pull_s(self._members.live_count)
            self._exchange_at = now + self._shared.rng.random() * interval_s

    def catch_up(self, now: float) -> None:
        """Exchange state after a pause: this server may have been declared dead meanwhile."""
        if self._exchange_at != inf:
            self._exchange_at = now

    def stop_exchanges(self) -> None:
        """Stop exchanging state after this server has left. It only spreads the news of its leave."""
        self._exchange_at = inf

    def next_deadline(self) -> float:
        return min(self._gossip_at(), self._exchange_at)

    def tick(self, now: float) -> None:
        if now >= self._gossip_at():
            self._gossip(now)
        if now >= self._exchange_at:
            self._exchange_at = now + self._config.push_pull_s(self._members.live_count)
            for partner in self._members.choose(1, lambda state: state.status is MemberStatus.ALIVE):
                self._exchange.begin(partner.address)
                self._user_messages.begin_sync(partner.address)

    def repair(self, now: float, address: str, ack: Ack) -> None:
        """Exchange state with a member whose ack carries a different digest.

        A mismatch is ignored while either side has pending broadcasts, which are about to resolve it.
        """
        if ack.states or self._has_news() or now < self._repair_at:
            return
        differs = ack.digest != self._members.digest
        # This server's clock stops at the maximum, so without the `min` it would stay behind a higher claim for ever.
        is_behind = min(ack.event_clock, COUNTER_MAX) > self._user_messages.events.clock
        if differs or is_behind:
            self._repair_at = now + self._config.repair_s(self._members.live_count)
            self._shared.counts["repairs"] += 1
        if differs:
            self._exchange.send_all(now, address, reply=True)
        if is_behind:
            self._user_messages.begin_sync(address)

    def _gossip_at(self) -> float:
        if not self._has_news():
            return inf
        return self._timer.next_at(is_new=self._shared.broadcasts.has_new or self._shared.user_broadcasts.has_new)

    def _has_news(self) -> bool:
        return len(self._members) > 1 and bool(self._shared.broadcasts or self._shared.user_broadcasts)

    def _gossip(self, now: float) -> None:
        self._timer.sent(now)
        targets = self._next_targets(now)
        if not targets:
            # Nobody to tell: a server that is met later is told everything.
            self._shared.broadcasts.clear()
            self._shared.user_broadcasts.clear()
        for target in targets:
            states = self._shared.broadcasts.take(now)
            room = self._config.message_bytes - sum(state.weight for state in states)
            messages = self._shared.user_broadcasts.take(room, alone=not states)
            if states or messages:
                events = [message for message in messages if isinstance(message, UserEvent)]
                queries = [message for message in messages if isinstance(message, UserQuery)]
                self._shared.send(target.address, Gossip(states, events, queries))

    def _next_targets(self, now: float) -> list[MemberState]:
        targets: dict[str, MemberState] = {}
        # The first pass uses up the present order, and the second takes the rest from a newly shuffled one.
        for _ in range(2):
            while self._order and len(targets) < self._config.gossip_nodes:
                state = self._members.get(self._order.pop())
                if state is not None and self._hears_gossip(now, state):
                    targets[state.id] = state
            if len(targets) == self._config.gossip_nodes:
                break
            self._order = [state.id for state in self._members.others()]
            self._shared.rng.shuffle(self._order)
        return list(targets.values())

    def _hears_gossip(self, now: float, state: MemberState) -> bool:
        """Whether to gossip to a member: it is live, or failed so recently that it may still refute."""
        if state.status is MemberStatus.FAILED:
            return self._members.age_s(state.id, now) < self._config.gossip_to_dead_s
        return state.is_live
