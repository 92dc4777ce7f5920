"""User events and queries, with which programs send a message or a question to all members through gossip.

The Lamport times of the latest event and query are kept in serf.db, so that nothing is delivered again after a restart.

An event or a query is broadcast to a few members, and each member passes it on once it hears it (dissemination.py). So
it arrives several times, and `Recent` recognizes the copies. Each has a Lamport time, which is one above its sender's
clock. A member ignores everything up to its `floor` as too old.

Members also compare their events now and then, in up to three `EventSync` messages. In step 0, A sends its floor and a
hash of its events. If B's events above that floor have another hash, B sends them in step 1. In step 2, A sends the
events that B lacks. Missed queries are not made up for.
"""

from math import inf
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import astuple, replace

from actors.gossip.context import WARNING
from actors.gossip.member import COUNTER_MAX, DIGEST_MODULUS, MemberStatus
from actors.gossip.messages import (
    ANSWER_BYTES_MAX,
    INTERNAL,
    PING,
    EventHeard,
    EventSync,
    QueryDone,
    QueryHeard,
    QueryRelay,
    QueryReplied,
    QueryReply,
    QueryStarted,
    SendQuery,
    StoreEventClocks,
    UserEvent,
    UserQuery,
    event_error,
    query_error,
    reply_error,
)
from actors.gossip.pattern import compiled

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator

    from actors.gossip.context import GossipState, InitialState, Source
    from actors.gossip.member import MemberState
    from actors.gossip.messages import Joined

KEPT_MAX: Final = 512
EVENTS_KEPT_BYTES_MAX: Final = 256 * 1024
QUERIES_KEPT_BYTES_MAX: Final = 1024 * 1024
ASKED_MAX: Final = 64
"""Queries of this server that wait for replies."""
OPEN_MAX: Final = 512
"""Queries of others that this server may still answer."""
QUERIES_PER_MESSAGE: Final = 64


class DispatchError(ValueError):
    """An event or a query that cannot be sent; the text says why."""


class UserMessages:
    """Holds this server's user events and queries, and handles `EventSync`, which carries the clocks of both."""

    def __init__(self, shared: GossipState, beginning: InitialState) -> None:
        wanted = beginning.wanted
        self._shared = shared
        self.events = UserEvents(shared, clock=beginning.event_clock, replay=wanted.replay)
        self.queries = Queries(shared, clock=beginning.query_clock, answers=wanted.answers)

    def begin_sync(self, address: str) -> None:
        """Ask a member whether it has heard the same events, and tell it the latest times this server has heard of."""
        self._sync(address, self.events.sync(0, []))

    def on_sync(self, now: float, source: Source, sync: EventSync) -> None:
        self.events.advance_clock(min(sync.event_clock, COUNTER_MAX))
        self.queries.advance_clock(min(sync.query_clock, COUNTER_MAX))
        answer = self.events.answer(source.id, sync)
        if answer is None and sync.step == 0 and sync.event_clock < self.events.clock:
            # No event is missing, but the asker's clock is behind, so it would ask again after each probe. An empty
            # last step brings it this server's clock.
            answer = self.events.sync(2, [])
        if answer is not None:
            self._sync(source.address, answer)

    def _sync(self, address: str, sync: EventSync) -> None:
        clocked = replace(sync, event_clock=self.events.clock, query_clock=self.queries.clock)
        self._shared.send(address, clocked)

    def begin(self, joined: Joined) -> None:
        """Start at the cluster's Lamport times, when this server first joins."""
        self.events.begin(min(joined.event_clock, COUNTER_MAX))
        self.queries.begin(min(joined.query_clock, COUNTER_MAX))


class UserEvents:
    """User events: each is told to all members, and heard once by each.

    A member that was down or cut off gets what it missed with the next exchange, as far as it is kept (512 events, 256
    KiB; Serf keeps 512 Lamport times). A newcomer gets nothing of what was before it, unless it asks
    (`start --replay`).
    """

    def __init__(self, shared: GossipState, *, clock: int, replay: bool) -> None:
        self._shared = shared
        self._replay = replay
        self._told_before = 0
        """The cluster's Lamport time when this server first joined. Events up to that time are not passed on."""
        self._recent: Recent[UserEvent] = Recent(clock, count_max=KEPT_MAX, bytes_max=EVENTS_KEPT_BYTES_MAX)

    @property
    def clock(self) -> int:
        return self._recent.clock

    def send(self, name: str, payload: bytes, *, coalesce: bool) -> UserEvent:
        """Broadcast an event to all members, this one included.  Raises DispatchError."""
        event = UserEvent(self.clock + 1, name, payload, coalesce)
        error = event_error(event)
        if error:
            raise DispatchError(f"event {name[:40]!r}: {error}")
        if name.startswith(INTERNAL):
            raise DispatchError(f"event {name[:40]!r}: names that begin with {INTERNAL} are reserved for Quorate")
        self._take(event)
        return event

    def learn(self, events: list[UserEvent], teller: str) -> None:
        for event in events[:KEPT_MAX]:
            error = event_error(event)
            if error:
                self._shared.counts["unsound events"] += 1
                name = self._shared.members.name_of(teller)
                self._shared.note_once(WARNING, f"dropped a user event from {name}: {error}")
            else:
                self._take(event)

    def begin(self, clock: int) -> None:
        """Start at the cluster's Lamport time, when this server first joins."""
        self._told_before = clock
        self.advance_clock(clock)
        self._shared.out.append(StoreEventClocks(events=clock))
        if not self._replay:
            self._recent.forget_before(clock)

    def advance_clock(self, clock: int) -> None:
        """Witness a Lamport time, so that this server's next event is later."""
        # This time is not stored. A restarted server ignores all events up to the stored time, and this server may not
        # have heard them all yet.
        self._recent.advance_clock(clock)

    def sync(self, step: int, events: list[UserEvent]) -> EventSync:
        """The message for one step of a comparison, with these events."""
        return EventSync(step, self._recent.floor, _digest(self._recent), events)

    def answer(self, teller: str, sync: EventSync) -> EventSync | None:
        """Take the events of one step of a comparison. Return the next step, or None if the teller lacks nothing."""
        self.learn(sync.events, teller)
        mine = [event for event in self._recent if event.ltime > sync.floor]
        if sync.step == 0 and _digest(mine) != sync.digest:
            return self.sync(1, mine)
        missed = [event for event in mine if event not in sync.events]
        return self.sync(2, missed) if sync.step == 1 and missed else None

    def _take(self, event: UserEvent) -> None:
        """Deliver an event here and pass it on, unless it is old or has been heard before."""
        key = (event.name, event.payload)
        if self._recent.add(event.ltime, key, event, event.weight):
            # What was told before this server came is news to nobody else.
            if event.ltime > self._told_before:
                self._shared.user_broadcasts.add(event)
            self._shared.out.append(StoreEventClocks(events=event.ltime))
            self._shared.out.append(EventHeard(event))


def _digest(events: Iterable[UserEvent]) -> int:
    total: int = sum(event.digest for event in events) % DIGEST_MODULUS
    return total


class AskedQuery(Struct):
    """A query of this server that waits for replies until `until`. The sets hold the ids of members.

    `expected` are the live members that match the filters, and `acked` have acknowledged the query. `answering` have
    said in their acknowledgement that an answer will follow, and `answered` have sent one.
    """

    query: UserQuery
    until: float
    expected: set[str]
    acked: set[str]
    answering: set[str]
    answered: set[str]

    @property
    def is_done(self) -> bool:
        """Whether all members that were meant have acknowledged it, and all answers that were promised are there."""
        return self.query.ack and self.expected <= self.acked and self.answering <= self.answered


class Queries:
    """Sends this server's queries and collects the replies, and receives the queries of other members.

    As in Serf, a query goes out by gossip and the replies come straight back. A member says in its acknowledgement
    whether an answer will follow. So a query ends as soon as all matching members have replied, and its timeout matters
    only if some stay silent. A query whose name begins with _quorate_ is only acknowledged, and reaches no handler.
    """

    def __init__(self, shared: GossipState, *, clock: int, answers: Callable[[str], bool]) -> None:
        self._shared = shared
        self._members = shared.members
        self._answers = answers
        """Tells whether a handler on this server answers the queries of a name."""
        self._recent: Recent[None] = Recent(clock, count_max=KEPT_MAX, bytes_max=QUERIES_KEPT_BYTES_MAX)
        self._asked: dict[int, AskedQuery] = {}
        """This server's own queries that still wait for replies, by id."""
        self._open: dict[int, tuple[UserQuery, float]] = {}
        """Queries that this server may answer once, and until when."""

    @property
    def clock(self) -> int:
        return self._recent.clock

    # --- asking ---

    def ask(self, now: float, wanted: SendQuery) -> QueryStarted:
        """Ask all members that the filters let through, this one included. Raises DispatchError."""
        # `SendQuery` has the remaining fields of `UserQuery`, in the same order.
        query = UserQuery(self.clock + 1, self._shared.sequence(), self._members.own_id, *astuple(wanted))
        if not query.timeout_s:
            query = replace(query, timeout_s=self._shared.config.query_s(self._members.live_count))
        error = query_error(query)
        if not error and query.name.startswith(INTERNAL) and query.name != PING:
            error = f"names that begin with {INTERNAL} are reserved for Quorate"
        if not error and len(self._asked) >= ASKED_MAX:
            error = f"{ASKED_MAX} queries from this server are already waiting for answers; try again later"
        if error:
            raise DispatchError(f"query {query.name[:40]!r}: {error}")
        for node in query.nodes:
            if not self._members.named(node):
                raise DispatchError(f"there is no member named {node!r}; run 'members' to list them")
        expected = {member.id for member in self._members if member.is_live and _matches_filters(query, member)}
        self._asked[query.id] = AskedQuery(query, now + query.timeout_s, expected, set(), set(), set())
        started = QueryStarted(query.id, query.timeout_s, self._members.names_of(expected))
        self._shared.out.append(started)
        self._take(now, query)
        self._end_if_done(query.id)
        return started

    def begin(self, clock: int) -> None:
        """Start at the cluster's Lamport time, when this server first joins."""
        self._recent.forget_before(clock)
        self.advance_clock(clock)
        self._shared.out.append(StoreEventClocks(queries=clock))

    def advance_clock(self, clock: int) -> None:
        """Witness a Lamport time, so that this server's next query is later."""
        self._recent.advance_clock(clock)

    def on_reply(self, now: float, source: Source, reply: QueryReply) -> None:
        """Handle a direct or relayed reply to a query of this server."""
        self._hear(reply)

    def _hear(self, reply: QueryReply) -> None:
        """Count a reply to a query of this server, and report it. A relay may bring a second copy, which is ignored."""
        asked = self._asked.get(reply.query)
        if asked is None or reply_error(reply) or self._members.get(reply.responder) is None:
            self._shared.counts["ignored query replies"] += 1
            return
        seen = asked.acked if reply.is_ack else asked.answered
        if reply.responder in seen:
            return
        seen.add(reply.responder)
        if reply.answering:
            asked.answering.add(reply.responder)
        name = self._members.name_of(reply.responder)
        self._shared.out.append(QueryReplied(reply.query, name, reply.is_ack, reply.payload, reply.error))
        self._end_if_done(reply.query)

    # --- answering ---

    def learn(self, now: float, queries: list[UserQuery], teller: str) -> None:
        for query in queries[:QUERIES_PER_MESSAGE]:
            error = query_error(query)
            if error:
                self._shared.counts["unsound queries"] += 1
                self._shared.note_once(WARNING, f"dropped a query from {self._members.name_of(teller)}: {error}")
            else:
                self._take(now, query)

    def answer(self, now: float, query_id: int, payload: bytes, error: str) -> str:
        """Answer a query that this server has heard. Return why the asker gets no payload, or ""."""
        query, until = self._open.pop(query_id, (None, 0.0))
        if query is None or until <= now:
            return "the query was already answered, or has timed out"
        if len(payload) > ANSWER_BYTES_MAX:
            payload, error = b"", f"the answer has {len(payload)} bytes, but at most {ANSWER_BYTES_MAX} are allowed"
        own = self._members.own_id
        self._reply(query, QueryReply(query_id, own, is_ack=False, payload=payload, error=error[:200]))
        return error

    def on_relay(self, now: float, source: Source, relay: QueryRelay) -> None:
        """Carry a copy of another member's reply."""
        target = self._members.get(relay.target)
        if target is None or not target.is_live or reply_error(relay.reply):
            self._shared.counts["ignored query relays"] += 1
        elif target.id == self._members.own_id:
            self._hear(relay.reply)
        else:
            self._shared.send(target.address, relay.reply)

    # --- time ---

    def next_deadline(self) -> float:
        return min((asked.until for asked in self._asked.values()), default=inf)

    def tick(self, now: float) -> None:
        for query_id in [query_id for query_id, asked in self._asked.items() if asked.until <= now]:
            self._end(query_id)

    # --- one query ---

    def _take(self, now: float, query: UserQuery) -> None:
        """Pass a new query on. If it is meant for this server, acknowledge it and give it to the handlers."""
        if not self._recent.add(query.ltime, (query.origin, query.id), None, query.weight):
            return
        self._shared.user_broadcasts.add(query)
        self._shared.out.append(StoreEventClocks(queries=query.ltime))
        if not _matches_filters(query, self._members.own):
            return
        is_internal = query.name.startswith(INTERNAL)
        answering = not is_internal and self._answers(query.name)
        if query.ack:
            self._reply(query, QueryReply(query.id, self._members.own_id, is_ack=True, answering=answering))
        if not is_internal:
            self._open = {key: opened for key, opened in self._open.items() if opened[1] > now}
            if len(self._open) < OPEN_MAX:
                self._open[query.id] = query, now + query.timeout_s
            self._shared.out.append(QueryHeard(query, self._members.name_of(query.origin)))

    def _reply(self, query: UserQuery, reply: QueryReply) -> None:
        """Send a reply to the asker, and copies through as many other members as the query asks for."""
        origin = self._members.get(query.origin)
        if origin is None:
            self._shared.counts["queries of strangers"] += 1
        elif origin.id == self._members.own_id:
            self._hear(reply)
        else:
            self._shared.send(origin.address, reply)
            for carrier in self._members.choose(
                query.relays, lambda member: member.status is MemberStatus.ALIVE and member.id != origin.id
            ):
                self._shared.send(carrier.address, QueryRelay(origin.id, reply))

    def _end_if_done(self, query_id: int) -> None:
        asked = self._asked.get(query_id)
        if asked is not None and asked.is_done:
            self._end(query_id)

    def _end(self, query_id: int) -> None:
        asked = self._asked.pop(query_id)
        missing = asked.expected - asked.acked if asked.query.ack else set[str]()
        self._shared.out.append(QueryDone(query_id, self._members.names_of(missing)))


def _matches_filters(query: UserQuery, member: MemberState) -> bool:
    """Whether the filters of a query let a member through: any of the names, and all of the tags."""
    if query.nodes and member.name not in query.nodes and member.id not in query.nodes:
        return False
    return all(name in member.tags and compiled(value).matches(member.tags[name]) for name, value in query.tags.items())


class Recent[T]:
    """The latest items of a kind by Lamport time, so that nothing is heard twice.

    An eviction raises the floor to the item's Lamport time, and items at or below the floor are ignored.  So the limits
    can lose a late item, but never deliver one twice.

    `clock` and `floor` both begin at the highest time that earlier runs of this server have heard of.
    """

    def __init__(self, clock: int, *, count_max: int, bytes_max: int) -> None:
        self.clock = clock
        self.floor = clock
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._by_time: dict[int, dict[Hashable, tuple[T, int]]] = {}
        """By Lamport time and then by key, each item with its size. Two senders may use the same time."""
        self._count = 0
        self._bytes = 0

    def __iter__(self) -> Iterator[T]:
        """All that is kept, in the order of their times."""
        for ltime in sorted(self._by_time):
            yield from (item for item, _ in self._by_time[ltime].values())

    def advance_clock(self, ltime: int) -> None:
        self.clock = max(self.clock, ltime)

    def forget_before(self, ltime: int) -> None:
        """Raise the floor: items up to this Lamport time are ignored from now on."""
        self.floor = max(self.floor, ltime)

    def add(self, ltime: int, key: Hashable, item: T, size: int) -> bool:
        """Keep an item; False when it is old or known already."""
        self.advance_clock(ltime)
        if ltime <= self.floor or key in self._by_time.get(ltime, ()):
            return False
        self._by_time.setdefault(ltime, {})[key] = item, size
        self._count += 1
        self._bytes += size
        # All items of one time are evicted together, because the floor cannot tell them apart.
        while len(self._by_time) > 1 and (self._count > self._count_max or self._bytes > self._bytes_max):
            oldest = min(self._by_time)
            gone = self._by_time.pop(oldest).values()
            self._count -= len(gone)
            self._bytes -= sum(size for _, size in gone)
            self.floor = max(self.floor, oldest)
        return True
