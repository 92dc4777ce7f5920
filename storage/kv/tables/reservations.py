"""Reservations for commits that lose a conflict, so that slow clients do not starve and many clients do not thrash.

A loser reserves the rows that it lost on, and is told when the reservation begins. From then on, commits that would
write those rows have to wait, unless they reserved earlier. A reservation ends with its owner's next successful
commit, or by the log's time if the owner has died. Reservations of the same keys begin a little apart, so each winner
gets a short run of commits while the others sleep.

For example, if A and B both lose on one row, A's reservation begins at once and B's 20 ms later. A runs again and
commits, and can make further commits until B's reservation begins. From then on, A has to wait until B has committed.

The reservations of an instance form a queue. It is stored as JSON in an ordinary key, which exists only while there are
some. A commit brings a `Ticket`, which names that key and the commit's owner. `apply_commit` (commits.py) then calls
`blocker` to see whether the commit has to wait, `book` if it has to wait or has lost, and `leave` if it has won.
Correctness never depends on reservations, because the commit's reads are validated in any case.

Old logs are replayed by their own rules, so there is a class for the rules of each level, and each extends the one
before: `SpanReservations` (level 3), `Reservations` (level 4) and `FairReservations` (level 5 until today).
`WideReservations` combines the queues of a commit that spans several instances.

A queue of reservations is not a queue of jobs. `self._queue` and `self._queues` are the former, whereas `queue: str` is
the prefix of a job queue's ready items. The two meet from level 5 on. Consumers take no items while a call has reserved
them (`may_take_at`). Items that become due meanwhile are held back from that job queue, because they would make the
call lose again (`reserved_ms`, `queues_held_for`).

A ticket's `hold_ms` says for how long to reserve, and its `commit_ms` how long that client's commits take. A `Range`
excludes its end. So the range of a single key ends at that key followed by NUL, and so does the range of a rising scan
that has stopped at that key. The range of a falling scan begins with the row at which the scan has stopped.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import pairwise, takewhile
from operator import itemgetter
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
from storage.kv.state.stored_values import value_of
from storage.kv.tables.lookups import first_sort_key
from storage.levels import FAIR_RESERVATIONS_LEVEL, ROW_RESERVATIONS_LEVEL
from transport.util.decoding import UNDECODABLE
from transport.util.text import common_prefix

RESERVATIONS_MAX: Final = 128
RESERVED_RANGES_MAX: Final = 100
HOLD_MAX_MS: Final = 10_000

_APART_MS: Final = 20
"""The least time for an owner's run of commits, unless the queue is so long that _CYCLE_MS allows less."""
_RUN_COMMITS: Final = 12
"""An owner should have time for so many commits before the next reservation of its keys begins."""
_HANDOVER_COMMITS: Final = 4
"""However long the queue is, two reservations begin at least so many commits apart."""
_CYCLE_MS: Final = 250
"""Many reservations begin closer together, so that all of them come in about this time. It also limits for how long the
calls wait for the consumers of a job queue."""
_POLL_MS: Final = 5
"""The shortest wait of a commit that is blocked."""
_FULL_MS: Final = 500
"""How long a client waits if the queue is full. It also limits the wait of a client that is blocked."""
_CONSUMERS: Final = -1
"""The owner that stands for all consumers of a queue."""


class SpanReservation(Struct, forbid_unknown_fields=True):
    """One client's reservation of a range, as level 3 stores it.

    It holds from `from_ms` to `until_ms`, by the log's time. With an empty `end` it reserves no key, and only keeps its
    owner's slot in the queue.
    """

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
    """A reservation from level 4 on. If it has `parts`, it covers only those, and not all from `start` to `end`."""

    parts: Annotated[list[Range], Meta(max_length=RESERVED_RANGES_MAX)] = []

    @property
    def ranges(self) -> list[Range]:
        """What it claims, in order and without overlaps."""
        return self.parts or super().ranges


def overlaps(ranges: list[Range], start: str, end: str) -> bool:
    """Whether any of these ranges, which are in order and do not overlap, shares a key with the range start to end."""
    # Only the first range that ends after `start` has to be tested, because all further ones begin even later.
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
        """The key's value as it is in the store, or None if the key does not exist."""
        if stored := keys.stored(self._key):
            self._stored = value_of(stored)
            # Drop the reservations that have run out. Also drop those that end later than `book` would ever set,
            # because they came with a restore and are by another cluster's clock.
            now, horizon = keys.time_ms, keys.time_ms + 2 * HOLD_MAX_MS
            saved = self.decoded(self._stored)
            self._queue = [held for held in saved if max(now, held.from_ms) < held.until_ms <= horizon]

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
        return next((held for held in self._queue if held.owner == self._ticket.owner), None)

    def blocker(self, written: Collection[str]) -> SpanReservation | None:
        """An earlier reservation that has begun and claims one of these keys."""
        for reservation in self._queue:
            if reservation.owner == self._ticket.owner:
                break
            if reservation.from_ms <= self._keys.time_ms:
                claimed = self._claimed(reservation)
                if any(overlaps(claimed, key, key + "\0") for key in written):
                    return reservation
        return None

    def book(self, lost: list[Range], reads: list[Range], blocker: SpanReservation | None) -> int:
        """Make the ticket's reservation, or widen and renew it. Returns the milliseconds that the client should wait.

        lost: the commit's reads that no longer hold. reads: all its reads. blocker: the result of `blocker`.
        """
        now, ticket = self._keys.time_ms, self._ticket
        wait_ms = 0
        if blocker:
            # The longer the blocker has lasted, the less often the client asks again.
            wait_ms = _POLL_MS + min((now - blocker.from_ms) // 4, _FULL_MS)
        if ticket.hold_ms <= 0:
            return wait_ms  # The client wants no reservation.
        own = self.own()
        if own and own.end:  # The owner has reserved keys already, and has to try once more.
            lost = self._widened(own, lost, reads)
        if blocker:
            # The blocker is about to change what it has reserved, so reads of those keys are as good as lost.
            claimed = self._claimed(blocker)
            lost = lost + [read for read in reads if overlaps(claimed, *read)]
        if own is None:
            if len(self._queue) >= RESERVATIONS_MAX:
                return _FULL_MS
            own = self._kind(ticket.owner, "", "", now, 0)
            self._claim(own, lost)
            # The new reservation begins some time after those that overlap it.
            rivals = [
                other.from_ms for other in self._queue if any(overlaps(own.ranges, *part) for part in other.ranges)
            ]
            if rivals:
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
            self._queue = [held for held in self._queue if held.owner != self._ticket.owner]
            self._save(revision)

    def _claimed(self, reservation: SpanReservation) -> list[Range]:
        """The keys that others must not write while this reservation lasts."""
        return reservation.ranges

    def _widened(self, own: SpanReservation, lost: list[Range], _reads: list[Range], /) -> list[Range]:
        """What an owner that has lost again reserves next."""
        return lost + own.ranges

    def _claim(self, own: Any, ranges: list[Range]) -> None:
        own.start = min((start for start, _ in ranges), default="")
        own.end = max((end for _, end in ranges), default="")

    def _begin_ms(self, rivals: list[int]) -> int:
        """When a new reservation begins, given the beginnings of those that overlap it."""
        commit_ms = self._ticket.commit_ms
        # This gives the last rival time for 12 commits or 20 ms, less if that would make all rivals take over 500 ms,
        # but always time for 4 commits. The numbers are written out because level 3 must never change, whereas the
        # constants above may be tuned for a new level.
        return max(rivals) + max(min(max(20, 12 * commit_ms), 500 // len(rivals)), 4 * commit_ms)

    def _save(self, revision: int) -> None:
        if not self._queue:
            self._keys.remove(revision, self._key)
            return
        value = json.encode(self._queue)
        # A queue that is too large for a value is not saved. That is safe, because reservations only serve fairness.
        if value != self._stored and len(value) <= VALUE_BYTES_MAX:
            self._keys.put(revision, self._key, value)
            self._stored = value


class Reservations(SpanReservations):
    """The same queue by the rules of level 4: a reservation covers the contested rows, and none between them."""

    _kind = Reservation
    _decoder = json.Decoder(Annotated[list[Reservation], Meta(max_length=RESERVATIONS_MAX)])

    def hold(self, wait_ms: int, *, goes_last: bool) -> None:
        """Extend the ticket's reservation to outlast a wait. goes_last: also move it to the end of the queue."""
        if own := self.own():
            own.until_ms = self._keys.time_ms + wait_ms + min(self._ticket.hold_ms, HOLD_MAX_MS)
            if goes_last:
                self._queue.sort(key=lambda held: held is own)
            self._save(self._keys.revision + 1)

    def _claimed(self, reservation: SpanReservation) -> list[Range]:
        """The reserved ranges, and the row at which each reserved scan would stop now."""
        ranges = reservation.ranges
        next_rows = [self._next_row(start, end) for start, end in ranges]
        return joined([*ranges, *filter(None, next_rows)])

    def _next_row(self, start: str, end: str) -> Range | None:
        """The row that has moved up to the head or tail of a prefix, if the rows that were reserved there are gone.

        Without this, a call that loses the first item of a job queue would only ever reserve items that are taken.
        The shape of the range shows which scan it came from:

            ("q/", "q/7" + NUL)   a rising scan that stopped at "q/7"; the result is the first row of "q/"
            ("q/7", "q0")         a falling scan that stopped at "q/7"; the result is the last row of "q/"
        """
        if end == start + "\0" or not start:
            return None
        first, last = key_bytes(start), key_bytes(end)
        prefix = first[: len(last)]
        if last.startswith(first):  # A rising scan has read from the start of a prefix up to one of its rows.
            pairs = self._keys.stored_values.pairs(first, prefix_span(first)[1])
        elif prefix_span(prefix)[1] == last:  # A falling scan has read from the end of a prefix.
            pairs = self._keys.stored_values.pairs(prefix, last, reverse=True)
        else:
            return None
        return next(((key_text(key), key_text(key) + "\0") for key, _ in pairs), None)

    def _widened(self, own: SpanReservation, lost: list[Range], reads: list[Range], /) -> list[Range]:
        """What an owner that has lost again reserves next: all its reads, if it has lost outside its reservation.

        A call that reads many busy rows loses on different rows each time, and would starve unless it reserves all.
        """
        is_elsewhere = not all(overlaps(own.ranges, start, end) for start, end in lost)
        return (reads if is_elsewhere else lost) + own.ranges

    def _claim(self, own: Reservation, ranges: list[Range]) -> None:
        parts = _fewer(joined(ranges))
        super()._claim(own, parts)
        own.parts = parts if len(parts) > 1 else []

    def _begin_ms(self, rivals: list[int]) -> int:
        """When a new reservation begins: `apart_ms` after the last of the rivals, which are given by their beginnings.

        `apart_ms` is the time for a run of commits, cut down so that all rivals fit into _CYCLE_MS, but never less
        than a handover takes. Owners may commit early and leave, so the last rival's beginning can be far ahead in a
        short queue. The wait is therefore also limited to `apart_ms` for each rival that is left.
        """
        commit_ms = self._ticket.commit_ms
        run_ms = min(max(_APART_MS, _RUN_COMMITS * commit_ms), _CYCLE_MS // len(rivals))
        apart_ms = max(run_ms, _HANDOVER_COMMITS * commit_ms)
        return min(max(rivals) + apart_ms, self._keys.time_ms + len(rivals) * apart_ms)


class FairReservations(Reservations):
    """The same queue by the rules of level 5: a reservation moves on with any scan, and consumers take turns with it.

    Consumers take no item while a call has reserved some of their items, so a stream of calls could shut them out for
    ever. Therefore the consumers of a job queue together get one reservation, whose owner is _CONSUMERS and whose
    `start` is the job queue's prefix. It has two stages:

    1. It only keeps their slot while its `end` is empty. The consumers wait for the calls ahead of it, but not for
       later ones.
    2. It becomes their round after that wait, and lasts about as long again. A round is at the front, so no call holds
       the consumers up. Its `end` is set, so it overlaps the reservations of the items, and their calls wait for it.
    """

    def holder(self, queue: str) -> SpanReservation | None:
        """The first reservation that keeps a job queue's consumers waiting.

        It has begun, covers some of the items, and is ahead of the consumers' slot if they have one.
        """
        ahead = takewhile(lambda held: (held.owner, held.start) != (_CONSUMERS, queue), self._queue)
        now, span = self._keys.time_ms, _all_of(queue)
        return next((held for held in ahead if held.from_ms <= now and overlaps(held.ranges, *span)), None)

    def admit(self, claim: Claim) -> bool:
        """Whether a consumer may take items now. Its `Claim` has one token for each item that it wants.

        - If a call holds the consumer up, and there are items to wait for, the consumers get a slot.
        - If the consumer is admitted and will take all ready items, the slot or round is no longer needed.
        - If it is admitted and leaves items for the others, their slot becomes a round.
        """
        now, span = self._keys.time_ms, _all_of(claim.queue)
        slot = next((slot for slot in self._consumers() if slot.start == claim.queue), None)
        is_free = self.holder(claim.queue) is None
        ready = self._keys.visible.count(*map(key_bytes, span))
        if not is_free:
            if ready and not slot:
                # The slot goes to the end. In a full queue it replaces the last call, which has to book again.
                self._queue.insert(RESERVATIONS_MAX - 1, Reservation(_CONSUMERS, span[0], "", now, now + HOLD_MAX_MS))
                del self._queue[RESERVATIONS_MAX:]
        elif slot and ready <= len(claim.tokens):
            self._queue.remove(slot)
        elif slot and not slot.end:
            self._begin_round(slot)
        self._save(self._keys.revision + 1)
        return is_free

    def book(self, lost: list[Range], reads: list[Range], blocker: SpanReservation | None) -> int:
        """As at level 4. A call that has lost on items also waits for the end of their consumers' round."""
        now, wait_ms = self._keys.time_ms, super().book(lost, reads, blocker)
        own = self.own()
        for slot in self._consumers():
            if own and self._ticket.hold_ms > 0 and overlaps(own.ranges, *_all_of(slot.start)):
                # The consumers have waited a whole cycle for this call, and it has lost although nobody blocks it.
                # Their waiting does not help the call, so they get their round.
                if not (slot.end or blocker) and now >= max(slot.from_ms, own.from_ms) + _CYCLE_MS:
                    self._begin_round(slot)
                if slot.end:  # It is the consumers' round, so the call waits, and its reservation has to last longer.
                    wait_ms = max(wait_ms, min(slot.until_ms - now, _CYCLE_MS))
                    self.hold(wait_ms, goes_last=False)
        return wait_ms

    def _consumers(self) -> list[SpanReservation]:
        return [held for held in self._queue if held.owner == _CONSUMERS]

    def _begin_round(self, slot: SpanReservation) -> None:
        """Turn the consumers' slot into a round, which lasts as long as they have waited, and at most _CYCLE_MS."""
        now = self._keys.time_ms
        slot.end, slot.until_ms = _all_of(slot.start)[1], now + min(now - slot.from_ms, _CYCLE_MS)
        self._queue.sort(key=lambda held: held is not slot)  # It moves to the front.

    def _save(self, revision: int) -> None:
        if all(held.owner == _CONSUMERS for held in self._queue):
            self._queue = []  # Consumers need no slot while no call has a reservation.
        super()._save(revision)

    def _claimed(self, reservation: SpanReservation) -> list[Range]:
        """The consumers' slot blocks no commit. It only orders them among the calls."""
        return [] if reservation.owner == _CONSUMERS else super()._claimed(reservation)

    def _next_row(self, start: str, end: str) -> Range | None:
        """The row of a table or an index at which a scan would stop now, which matters if its last row is gone.

        Unlike level 4, this also follows a scan that began in the middle of a table or an index.
        """
        parts = start.split("/", 4)  # replicated/CLASS/INSTANCE/FIELD/ROW
        if len(parts) < 5:
            return super()._next_row(start, end)
        table_or_index = index_of(start) if is_lookup(start) else "/".join(parts[:4])
        first, last = _all_of(table_or_index + "/")
        if end == start + "\0" or end > last or key_bytes(end) == prefix_span(key_bytes(start))[1]:
            return None  # The range is one key, reaches beyond the table, or is a whole prefix. No scan stopped in it.
        if end.endswith("\0"):  # A rising scan has stopped at the row `end[:-1]`.
            row = self._first_row(max(start, end[:-1]), last, reverse=False)
        else:
            # If a range goes from a row to the end of its prefix, as ("q/7", "q0") does, a falling scan has stopped at
            # that row, and would now stop there or at the next lower row. Any other range may be of a falling scan, or
            # of a scan that has read all of it. The last row below `end` suits both: it adds nothing while the range
            # has rows, and is the next lower row once the range is empty.
            is_tail = prefix_span(key_bytes(start[: len(end)]))[1] == key_bytes(end) and len(start) > len(end)
            row = self._first_row(first, start + "\0" if is_tail else end, reverse=True)
        return (row, row + "\0") if row else None

    def _first_row(self, start: str, end: str, *, reverse: bool) -> str | None:
        if is_lookup(start):
            return first_sort_key(self._keys, start, end, reverse=reverse)
        pairs = self._keys.visible.pairs(key_bytes(start), key_bytes(end), reverse=reverse)
        return next((key_text(key) for key, _ in pairs), None)


class WideReservations:
    """The queues of several instances, as the holder of one ticket sees them. Each covers its own instance's rows.

    Two owners must be in the same order in all queues, or each could wait for the other. So an owner that enters a
    further queue goes to the end of all its queues.
    """

    def __init__(self, keys: Keyspace, ticket: WideTicket, kind: type[Reservations]) -> None:
        self._keys, self._ticket = keys, ticket
        self._queues = {
            key[: key.rfind("/") + 1]: kind(keys, Ticket(key, ticket.owner, ticket.hold_ms, ticket.commit_ms))
            for key in ticket.keys
        }
        self._blockers: dict[str, SpanReservation | None] = {}
        """What `blocker` has found in each instance. `book` uses these in place of its last argument."""

    @property
    def has_any(self) -> bool:
        """Whether a queue has a reservation."""
        return any(queue.has_any for queue in self._queues.values())

    def blocker(self, written: Collection[str]) -> SpanReservation | None:
        """An earlier reservation that has begun and claims one of these keys."""
        parts = self._by_instance((key, "") for key in written)  # It groups ranges, but only looks at their starts.
        self._blockers = {
            instance: self._queues[instance].blocker([key for key, _ in part]) for instance, part in parts.items()
        }
        return next(filter(None, self._blockers.values()), None)

    def book(self, lost: list[Range], reads: list[Range], _: SpanReservation | None) -> int:
        """Reserve in each queue in which the commit has lost, is blocked or has a slot; returns the ms to wait."""
        lost_in, reads_in, blockers = self._by_instance(lost), self._by_instance(reads), self._blockers
        queues = {
            instance: queue
            for instance, queue in self._queues.items()
            if queue.own() or instance in lost_in or blockers.get(instance)
        }
        is_entering = not all(queue.own() for queue in queues.values())
        waits = [
            queue.book(lost_in.get(instance, []), reads_in.get(instance, []), blockers.get(instance))
            for instance, queue in queues.items()
        ]
        wait_ms = max(waits, default=0)
        # The client sleeps for the longest of the waits, so each of its reservations has to outlast that wait.
        if len(queues) > 1 and self._ticket.hold_ms > 0:
            for queue in queues.values():
                queue.hold(wait_ms, goes_last=is_entering)
        return wait_ms

    def leave(self, revision: int) -> None:
        """End the ticket's reservations."""
        for queue in self._queues.values():
            queue.leave(revision)

    def _by_instance(self, ranges: Iterable[Range]) -> dict[str, list[Range]]:
        """Group ranges by their instance. A range of no other instance, such as a lock's key, counts for the first."""
        first, parts = next(iter(self._queues)), dict[str, list[Range]]()
        for start, end in ranges:
            prefix = "/".join(start.split("/", 3)[:3]) + "/"
            instance = prefix if prefix in self._queues else first
            parts.setdefault(instance, []).append((start, end))
        return parts


def reservations_of(keys: Keyspace, ticket: Ticket, level: int) -> SpanReservations | WideReservations | None:
    """The reservations as a ticket's holder sees them, by the rules of the cluster's level.

    Returns None as a shortcut for a ticket of several instances that finds no reservation and wants none.
    """
    kind = FairReservations if level >= FAIR_RESERVATIONS_LEVEL else Reservations
    if type(ticket) is WideTicket and ticket.other_keys:
        # A batch of many instances names all their keys, and nearly always finds none.
        if ticket.hold_ms <= 0 and not any(keys.stored_values.get_all(all_key_bytes(ticket.keys))):
            return None
        return WideReservations(keys, ticket, kind)
    if level < ROW_RESERVATIONS_LEVEL:
        return SpanReservations(keys, ticket)
    return kind(keys, ticket)


def may_take_at(level: int) -> MayTake:
    """The function that says whether a consumer may take items. Below level 5, consumers ignore reservations."""
    return _may_take if level >= FAIR_RESERVATIONS_LEVEL else lambda *_: True


def _may_take(keys: Keyspace, claim: Claim) -> bool:
    reservations = _seen_by_consumers(keys, claim.queue) if claim.tokens else None
    return reservations is None or reservations.admit(claim)


def reserved_ms(keys: Keyspace, queue: str) -> int:
    """For how much longer a call keeps a job queue's consumers waiting, or 0. Items are held back for so long."""
    holder = _holder(keys, queue)
    return holder.until_ms - keys.time_ms if holder else 0


def queues_held_for(keys: Keyspace, ticket: Ticket) -> list[str]:
    """The job queues of a ticket's instances that hold back items, unless another call is the reason for that."""
    instances = (key.removesuffix(RESERVATIONS_KEY) for key in ticket.keys if key.endswith("/" + RESERVATIONS_KEY))
    queues = (queue for instance in instances for queue in queues_holding_back(keys, instance))
    # A queue without a holder counts too, because its items need not wait for anybody.
    return [queue for queue in queues if (_holder(keys, queue) or ticket).owner == ticket.owner]


def _holder(keys: Keyspace, queue: str) -> SpanReservation | None:
    """The reservation that keeps a queue's consumers waiting, if there is one."""
    reservations = _seen_by_consumers(keys, queue)
    return reservations.holder(queue) if reservations else None


def _seen_by_consumers(keys: Keyspace, queue: str) -> FairReservations | None:
    """The reservations of a queue's instance, with a ticket for its consumers; None if there are none."""
    key = f"{queue.rsplit('/', 2)[0]}/{RESERVATIONS_KEY}"
    return FairReservations(keys, Ticket(key, _CONSUMERS, 0, 0)) if keys.stored(key_bytes(key)) else None


def _all_of(prefix: str) -> Range:
    """The keys of a prefix that ends in a slash. "0" is the character after the slash."""
    return prefix, prefix[:-1] + "0"


def _fewer(ranges: list[Range]) -> list[Range]:
    """As many ranges as a reservation may have. The closest neighbours are joined first, so tables stay apart."""
    if len(ranges) <= RESERVED_RANGES_MAX:
        return ranges
    # The longer the prefix that two neighbours share, the smaller the gap between them. The widest gaps are kept.
    shared = [len(common_prefix([end, start])) for (_, end), (start, _) in pairwise(ranges)]
    gaps = sorted(range(1, len(ranges)), key=lambda at: shared[at - 1])
    cuts = [0, *sorted(gaps[: RESERVED_RANGES_MAX - 1]), len(ranges)]
    return [(ranges[first][0], ranges[after - 1][1]) for first, after in pairwise(cuts)]
