"""Reservations for commits that lose a conflict, so that slow clients do not starve and many clients do not thrash.

A loser reserves the rows that it lost on, and is told when the reservation begins. From then on, commits that would
write those rows have to wait, unless they reserved earlier. A reservation ends with its owner's next successful
commit, or by the log's time if the owner has died. Reservations of the same keys begin a little apart, so each winner
gets a short run of commits while the others sleep.

They are stored as JSON in an ordinary key, which exists only while there are some. Correctness never depends on them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import pairwise, takewhile
from operator import itemgetter
from os.path import commonprefix
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, json

from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.commit_protocol import Range, Ticket, WideTicket
from storage.kv.messages.index_entries import index_of, is_lookup
from storage.kv.messages.keys import all_key_bytes, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import RESERVATIONS_KEY
from storage.kv.messages.protocol import VALUE_BYTES_MAX
from storage.kv.state.claims import MayTake, queues_holding_back
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.records import value_of
from storage.kv.tables.lookups import first_sort_key
from storage.levels import FAIR_RESERVATIONS_LEVEL, ROW_RESERVATIONS_LEVEL
from transport.util.decoding import UNDECODABLE

RESERVATIONS_MAX: Final = 128
RESERVED_RANGES_MAX: Final = 100
HOLD_MAX_MS: Final = 10_000

_APART_MS: Final = 20
_RUN_COMMITS: Final = 12
_HANDOVER_COMMITS: Final = 4
_CYCLE_MS: Final = 250
"""Many reservations begin closer together, so that all of them come in about this time."""
_POLL_MS: Final = 5
_FULL_MS: Final = 500
"""How long a client waits that finds the queue full, and at most one that is blocked."""
_CONSUMERS: Final = -1
"""The owner that stands for all consumers of a queue."""


class SpanReservation(Struct, forbid_unknown_fields=True):
    """One client's claim to a range, as level 3 stores it. An empty range only keeps its place in the queue."""

    owner: int
    start: str
    end: str
    from_ms: Annotated[int, Meta(ge=0)]
    until_ms: int

    @property
    def ranges(self) -> list[Range]:
        """What it claims, in order and without overlaps."""
        return [(self.start, self.end)] if self.end else []


class Reservation(SpanReservation, omit_defaults=True):
    """A claim of level 4. It may be to some parts of its range only."""

    parts: Annotated[list[Range], Meta(max_length=RESERVED_RANGES_MAX)] = []

    @property
    def ranges(self) -> list[Range]:
        """What it claims, in order and without overlaps."""
        return self.parts or super().ranges


def overlaps(ranges: list[Range], start: str, end: str) -> bool:
    """Whether these ranges, in order and without overlaps, have a key of that one."""
    at = bisect_right(ranges, start, key=itemgetter(1))
    return at < len(ranges) and max(start, ranges[at][0]) < min(end, ranges[at][1])


def joined(ranges: Iterable[Range]) -> list[Range]:
    """The same keys in ranges that are in order and do not overlap."""
    result: list[Range] = []
    for start, end in sorted(ranges):
        if result and start <= result[-1][1]:
            result[-1] = result[-1][0], max(end, result[-1][1])
        elif start < end:
            result.append((start, end))
    return result


class SpanReservations:
    """The queue of reservations, as the holder of one ticket sees it, by the frozen rules of level 3.

    A reservation is one range, from the lowest contested key to the highest.
    """

    _kind: type[SpanReservation] = SpanReservation
    _decoder: json.Decoder[Any] = json.Decoder(Annotated[list[SpanReservation], Meta(max_length=RESERVATIONS_MAX)])

    def __init__(self, keys: Keyspace, ticket: Ticket) -> None:
        self._keys, self._ticket, self._key = keys, ticket, key_bytes(ticket.key)
        self._queue: list[SpanReservation] = []
        self._stored = None
        if record := keys.record(self._key):
            self._stored = value_of(record)
            # A reservation far ahead is from another cluster's clock, and came with a restore.
            now, horizon = keys.time_ms, keys.time_ms + 2 * HOLD_MAX_MS
            self._queue = [one for one in self.decoded(self._stored) if max(now, one.from_ms) < one.until_ms <= horizon]

    @classmethod
    def decoded(cls, value: bytes) -> list[SpanReservation]:
        """The reservations in a key's value, also those that have run out. Any other value has none."""
        queue: list[SpanReservation] = []
        with suppress(*UNDECODABLE):
            queue = cls._decoder.decode(value)
        return queue

    @property
    def has_any(self) -> bool:
        """Whether the queue has a reservation."""
        return bool(self._queue)

    def own(self) -> SpanReservation | None:
        """The ticket's reservation."""
        return next((one for one in self._queue if one.owner == self._ticket.owner), None)

    def blocker(self, written: Collection[str]) -> SpanReservation | None:
        """An earlier reservation that has begun and claims one of these keys."""
        for one in self._queue:
            if one.owner == self._ticket.owner:
                break
            if one.from_ms <= self._keys.time_ms:
                claimed = self._claimed(one)
                if any(overlaps(claimed, key, key + "\0") for key in written):
                    return one
        return None

    def book(self, lost: list[Range], reads: list[Range], blocker: SpanReservation | None) -> int:
        """Reserve the reads that were lost, or widen and renew the ticket's reservation; returns the ms to wait."""
        now, ticket = self._keys.time_ms, self._ticket
        wait_ms = _POLL_MS + min((now - blocker.from_ms) // 4, _FULL_MS) if blocker else 0
        if ticket.hold_ms <= 0:
            return wait_ms
        own = self.own()
        if own and own.end:
            lost = self._widened(own, lost, reads)
        if blocker:
            claimed = self._claimed(blocker)
            lost = lost + [one for one in reads if overlaps(claimed, *one)]
        if own is None:
            if len(self._queue) >= RESERVATIONS_MAX:
                return _FULL_MS
            own = self._kind(ticket.owner, "", "", now, 0)
            self._claim(own, lost)
            if rivals := [one.from_ms for one in self._queue if any(overlaps(own.ranges, *its) for its in one.ranges)]:
                own.from_ms = max(now, min(self._begin_ms(rivals), now + HOLD_MAX_MS // 2))
            self._queue.append(own)
        else:
            self._claim(own, lost)
        wait_ms = max(wait_ms, own.from_ms - now)
        own.until_ms = now + wait_ms + min(ticket.hold_ms, HOLD_MAX_MS)
        self._save(self._keys.revision + 1)
        return wait_ms

    def leave(self, revision: int) -> None:
        """End the ticket's reservation, and drop those that have run out."""
        if self._stored is not None:
            self._queue = [one for one in self._queue if one.owner != self._ticket.owner]
            self._save(revision)

    def _claimed(self, reservation: SpanReservation) -> list[Range]:
        return reservation.ranges

    def _widened(self, own: SpanReservation, lost: list[Range], _reads: list[Range], /) -> list[Range]:
        return lost + own.ranges

    def _claim(self, own: Any, ranges: list[Range]) -> None:
        own.start, own.end = min((one[0] for one in ranges), default=""), max((one[1] for one in ranges), default="")

    def _begin_ms(self, rivals: list[int]) -> int:
        commit_ms = self._ticket.commit_ms
        # Not the constants above: those may be tuned for a new level.
        return max(rivals) + max(min(max(20, 12 * commit_ms), 500 // len(rivals)), 4 * commit_ms)

    def _save(self, revision: int) -> None:
        if not self._queue:
            self._keys.remove(revision, self._key)
        elif (value := json.encode(self._queue)) != self._stored and len(value) <= VALUE_BYTES_MAX:
            self._keys.put(revision, self._key, value)
            self._stored = value


class Reservations(SpanReservations):
    """The same queue by the rules of level 4: a reservation covers the contested rows, and none between them."""

    _kind = Reservation
    _decoder = json.Decoder(Annotated[list[Reservation], Meta(max_length=RESERVATIONS_MAX)])

    def hold(self, wait_ms: int, *, goes_last: bool) -> None:
        """Have the ticket's reservation outlast a wait in another queue."""
        if own := self.own():
            own.until_ms = self._keys.time_ms + wait_ms + min(self._ticket.hold_ms, HOLD_MAX_MS)
            if goes_last:
                self._queue.sort(key=lambda one: one is own)
            self._save(self._keys.revision + 1)

    def _claimed(self, reservation: SpanReservation) -> list[Range]:
        ranges = reservation.ranges
        return joined(ranges + [row for one in ranges if (row := self._next_row(*one))])

    def _next_row(self, start: str, end: str) -> Range | None:
        """The row that has moved up to the head or tail of a prefix, if the rows that were reserved there are gone.

        Without it, a consumer that loses the head of a queue would only ever reserve items that are already taken.
        """
        if end == start + "\0" or not start:
            return None
        first, last = key_bytes(start), key_bytes(end)
        if last.startswith(first):
            pairs = self._keys.records.pairs(first, prefix_span(first)[1])
        elif prefix_span(prefix := first[: len(last)])[1] == last:
            pairs = self._keys.records.pairs(prefix, last, reverse=True)
        else:
            return None
        return next(((key_text(key), key_text(key) + "\0") for key, _ in pairs), None)

    def _widened(self, own: SpanReservation, lost: list[Range], reads: list[Range], /) -> list[Range]:
        """A call that reads many busy rows loses on other ones each time. It would starve without all of them."""
        is_elsewhere = not all(overlaps(own.ranges, *one) for one in lost)
        return (reads if is_elsewhere else lost) + own.ranges

    def _claim(self, own: Reservation, ranges: list[Range]) -> None:
        parts = _fewer(joined(ranges))
        super()._claim(own, parts)
        own.parts = parts if len(parts) > 1 else []

    def _begin_ms(self, rivals: list[int]) -> int:
        """After the last rival, with time for its run of commits if the queue allows it, and at least for a handover.

        Owners may commit early. So the last rival can be far ahead, and the length of the queue also limits the wait.
        """
        commit_ms = self._ticket.commit_ms
        run_ms = min(max(_APART_MS, _RUN_COMMITS * commit_ms), _CYCLE_MS // len(rivals))
        apart_ms = max(run_ms, _HANDOVER_COMMITS * commit_ms)
        return min(max(rivals) + apart_ms, self._keys.time_ms + len(rivals) * apart_ms)


class FairReservations(Reservations):
    """The same queue by the rules of level 5: a reservation moves on with any scan, and consumers take turns with it.

    Consumers take no item while a call has reserved some of their items. Many calls could so shut them out for ever.
    So they keep a place. After the calls ahead they get a *turn* as long as their wait, in which none holds them up.
    A place has the items' prefix as its start. A turn also has their end, so waiting clients see it as a rival.
    """

    def holder(self, queue: str) -> SpanReservation | None:
        """The first reservation that keeps a queue's consumers waiting."""
        ahead = takewhile(lambda one: (one.owner, one.start) != (_CONSUMERS, queue), self._queue)
        now, span = self._keys.time_ms, _all_of(queue)
        return next((one for one in ahead if one.from_ms <= now and overlaps(one.ranges, *span)), None)

    def admit(self, claim: Claim) -> bool:
        """Whether a consumer may take items now. If not, it gets a place."""
        now, span = self._keys.time_ms, _all_of(claim.queue)
        place = next((one for one in self._consumers() if one.start == claim.queue), None)
        is_free = self.holder(claim.queue) is None
        ready = self._keys.visible.count(*map(key_bytes, span))
        if not is_free:
            if ready and not place:
                self._queue.insert(RESERVATIONS_MAX - 1, Reservation(_CONSUMERS, span[0], "", now, now + HOLD_MAX_MS))
                del self._queue[RESERVATIONS_MAX:]  # in a full queue, the last call has to book again
        elif place and ready <= len(claim.tokens):
            self._queue.remove(place)  # no item is left for a turn
        elif place and not place.end:
            self._begin_turn(place)
        self._save(self._keys.revision + 1)
        return is_free

    def book(self, lost: list[Range], reads: list[Range], blocker: SpanReservation | None) -> int:
        """As at level 4. A call that has lost on items also waits for the end of their consumers' turn."""
        now, wait_ms = self._keys.time_ms, super().book(lost, reads, blocker)
        own = self.own()
        for place in self._consumers():
            if own and self._ticket.hold_ms > 0 and overlaps(own.ranges, *_all_of(place.start)):
                if not (place.end or blocker) and now >= max(place.from_ms, own.from_ms) + _CYCLE_MS:
                    self._begin_turn(place)  # the call loses although they wait
                if place.end:
                    wait_ms = max(wait_ms, min(place.until_ms - now, _CYCLE_MS))
                    self.hold(wait_ms, goes_last=False)
        return wait_ms

    def _consumers(self) -> list[SpanReservation]:
        return [one for one in self._queue if one.owner == _CONSUMERS]

    def _begin_turn(self, place: SpanReservation) -> None:
        now = self._keys.time_ms
        place.end, place.until_ms = _all_of(place.start)[1], now + min(now - place.from_ms, _CYCLE_MS)
        self._queue.sort(key=lambda one: one is not place)

    def _save(self, revision: int) -> None:
        if all(one.owner == _CONSUMERS for one in self._queue):
            self._queue = []
        super()._save(revision)

    def _claimed(self, reservation: SpanReservation) -> list[Range]:
        return [] if reservation.owner == _CONSUMERS else super()._claimed(reservation)

    def _next_row(self, start: str, end: str) -> Range | None:
        """The row of a table or an index at which a scan would stop now, if the one at which it has stopped is gone."""
        parts = start.split("/", 4)
        if len(parts) < 5:
            return super()._next_row(start, end)
        first, last = _all_of((index_of(start) if is_lookup(start) else "/".join(parts[:4])) + "/")
        if end == start + "\0" or end > last or key_bytes(end) == prefix_span(key_bytes(start))[1]:
            return None  # a key, several tables, or a whole prefix
        if end.endswith("\0"):
            row = self._first_row(max(start, end[:-1]), last, reverse=False)
        else:
            # Between two bounds, a falling scan looks like one that has read all. It moves on only if no row is left.
            is_tail = prefix_span(key_bytes(start[: len(end)]))[1] == key_bytes(end) and len(start) > len(end)
            row = self._first_row(first, start + "\0" if is_tail else end, reverse=True)
        return (row, row + "\0") if row else None

    def _first_row(self, start: str, end: str, *, reverse: bool) -> str | None:
        if is_lookup(start):
            return first_sort_key(self._keys, start, end, reverse=reverse)
        pairs = self._keys.visible.pairs(key_bytes(start), key_bytes(end), reverse=reverse)
        return next((key_text(key) for key, _ in pairs), None)


class WideReservations:
    """The queues of several instances, as the holder of one ticket sees them. Each has its own instance's rows.

    Two owners are in the same order in all queues, or each would wait for the other: one that enters a further queue
    goes to the end of all.
    """

    def __init__(self, keys: Keyspace, ticket: WideTicket, kind: type[Reservations]) -> None:
        self._keys, self._ticket = keys, ticket
        self._queues = {
            key[: key.rfind("/") + 1]: kind(keys, Ticket(key, ticket.owner, ticket.hold_ms, ticket.commit_ms))
            for key in ticket.keys
        }
        self._blockers: dict[str, SpanReservation | None] = {}

    @property
    def has_any(self) -> bool:
        """Whether a queue has a reservation."""
        return any(queue.has_any for queue in self._queues.values())

    def blocker(self, written: Collection[str]) -> SpanReservation | None:
        """An earlier reservation that has begun and claims one of these keys."""
        parts = self._by_instance((key, "") for key in written)
        self._blockers = {at: self._queues[at].blocker([key for key, _ in part]) for at, part in parts.items()}
        return next(filter(None, self._blockers.values()), None)

    def book(self, lost: list[Range], reads: list[Range], _: SpanReservation | None) -> int:
        """Reserve in each queue in which the commit has lost, is blocked or has a place; returns the ms to wait."""
        lost_in, reads_in, blockers = self._by_instance(lost), self._by_instance(reads), self._blockers
        queues = {at: one for at, one in self._queues.items() if one.own() or at in lost_in or blockers.get(at)}
        is_entering = not all(queue.own() for queue in queues.values())
        waits = [one.book(lost_in.get(at, []), reads_in.get(at, []), blockers.get(at)) for at, one in queues.items()]
        wait_ms = max(waits, default=0)
        if len(queues) > 1 and self._ticket.hold_ms > 0:
            for queue in queues.values():
                queue.hold(wait_ms, goes_last=is_entering)
        return wait_ms

    def leave(self, revision: int) -> None:
        """End the ticket's reservations."""
        for queue in self._queues.values():
            queue.leave(revision)

    def _by_instance(self, ranges: Iterable[Range]) -> dict[str, list[Range]]:
        """A range of no other instance, such as a lock's key, counts for the first."""
        first, parts = next(iter(self._queues)), dict[str, list[Range]]()
        for one in ranges:
            prefix = "/".join(one[0].split("/", 3)[:3]) + "/"
            parts.setdefault(prefix if prefix in self._queues else first, []).append(one)
        return parts


def reservations_of(keys: Keyspace, ticket: Ticket, level: int) -> SpanReservations | WideReservations | None:
    """What a ticket's holder sees, by the rules of the cluster's level. None if it neither meets nor makes any."""
    kind = FairReservations if level >= FAIR_RESERVATIONS_LEVEL else Reservations
    if type(ticket) is WideTicket and ticket.other_keys:
        # A batch of many instances names all their keys, and nearly always finds none.
        if ticket.hold_ms <= 0 and not any(keys.records.get_all(all_key_bytes(ticket.keys))):
            return None
        return WideReservations(keys, ticket, kind)
    return (kind if level >= ROW_RESERVATIONS_LEVEL else SpanReservations)(keys, ticket)


def may_take_at(level: int) -> MayTake:
    """The rule for consumers. Below level 5 they pass over reservations."""
    return _may_take if level >= FAIR_RESERVATIONS_LEVEL else lambda *_: True


def _may_take(keys: Keyspace, claim: Claim) -> bool:
    reservations = _seen_by_consumers(keys, claim.queue) if claim.tokens else None
    return reservations is None or reservations.admit(claim)


def reserved_ms(keys: Keyspace, queue: str) -> int:
    """For how much longer a call has reserved a queue. Items are held back only while no consumer could take them."""
    holder = _holder(keys, queue)
    return holder.until_ms - keys.time_ms if holder else 0


def queues_held_for(keys: Keyspace, ticket: Ticket) -> list[str]:
    """The queues that hold back items, and for no other call than this ticket's."""
    instances = (key.removesuffix(RESERVATIONS_KEY) for key in ticket.keys if key.endswith("/" + RESERVATIONS_KEY))
    queues = (queue for instance in instances for queue in queues_holding_back(keys, instance))
    return [queue for queue in queues if (_holder(keys, queue) or ticket).owner == ticket.owner]


def _holder(keys: Keyspace, queue: str) -> SpanReservation | None:
    reservations = _seen_by_consumers(keys, queue)
    return reservations.holder(queue) if reservations else None


def _seen_by_consumers(keys: Keyspace, queue: str) -> FairReservations | None:
    key = f"{queue.rsplit('/', 2)[0]}/{RESERVATIONS_KEY}"
    return FairReservations(keys, Ticket(key, _CONSUMERS, 0, 0)) if keys.record(key_bytes(key)) else None


def _all_of(prefix: str) -> Range:
    """The keys of a prefix that ends in a slash."""
    return prefix, prefix[:-1] + "0"


def _fewer(ranges: list[Range]) -> list[Range]:
    """As many ranges as a reservation may have. The closest neighbours are joined first, so tables stay apart."""
    if len(ranges) <= RESERVED_RANGES_MAX:
        return ranges
    shared = [len(commonprefix([one[1], other[0]])) for one, other in pairwise(ranges)]  # noqa: RUF071 - no paths
    gaps = sorted(range(1, len(ranges)), key=lambda at: shared[at - 1])
    cuts = [0, *sorted(gaps[: RESERVED_RANGES_MAX - 1]), len(ranges)]
    return [(ranges[first][0], ranges[after - 1][1]) for first, after in pairwise(cuts)]
