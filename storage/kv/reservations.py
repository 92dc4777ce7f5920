"""Reservations for commits that lose a conflict, so that slow clients do not starve and many clients do not thrash.

A loser reserves the range that it lost on, and is told when the reservation begins. From then on, commits that would
write into the range have to wait, unless they reserved earlier. A reservation ends with its owner's next successful
commit, or by the log's time if the owner has died. Reservations of the same keys begin a little apart, so each winner
gets a short run of commits while the others sleep.

They are stored as JSON in an ordinary key, which exists only while there are some. Correctness never depends on them.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Annotated, Final

from msgspec import Meta, Struct, json

from storage.kv.commit_protocol import Range, Ticket
from storage.kv.keys import key_bytes
from storage.kv.keyspace import Keyspace
from storage.kv.protocol import VALUE_BYTES_MAX
from storage.kv.records import value_of
from transport.util.decoding import UNDECODABLE

RESERVATIONS_MAX: Final = 128
HOLD_MAX_MS: Final = 10_000

_APART_MS: Final = 20
_RUN_COMMITS: Final = 12
_CYCLE_MS: Final = 500
"""Many reservations begin closer together, so that all of them come in about this time."""
_POLL_MS: Final = 5


class Reservation(Struct, forbid_unknown_fields=True):
    """One client's claim to a range. An empty range only keeps its place in the queue."""

    owner: int
    start: str
    end: str
    from_ms: Annotated[int, Meta(ge=0)]
    until_ms: int

    def overlaps(self, start: str, end: str) -> bool:
        """Whether it claims a key of this range."""
        return max(start, self.start) < min(end, self.end)


_decode = json.Decoder(Annotated[list[Reservation], Meta(max_length=RESERVATIONS_MAX)]).decode


class Reservations:
    """The queue of reservations, as the holder of one ticket sees it."""

    def __init__(self, keys: Keyspace, ticket: Ticket) -> None:
        self._keys, self._ticket, self._key = keys, ticket, key_bytes(ticket.key)
        self._queue: list[Reservation] = []
        self._stored = None
        if record := keys.record(self._key):
            self._stored = value_of(record)
            # A reservation far ahead is from another cluster's clock, and came with a restore.
            now, horizon = keys.time_ms, keys.time_ms + 2 * HOLD_MAX_MS
            with suppress(*UNDECODABLE):
                self._queue = [one for one in _decode(self._stored) if max(now, one.from_ms) < one.until_ms <= horizon]

    def blocker(self, written: Collection[str]) -> Reservation | None:
        """An earlier reservation that has begun and claims one of these keys."""
        for one in self._queue:
            if one.owner == self._ticket.owner:
                break
            if one.from_ms <= self._keys.time_ms and any(one.start <= key < one.end for key in written):
                return one
        return None

    def book(self, lost: list[Range], blocker: Reservation | None) -> int:
        """Reserve these ranges, or widen and renew the ticket's reservation; returns how many ms to wait."""
        now, ticket = self._keys.time_ms, self._ticket
        wait_ms = _POLL_MS + min((now - blocker.from_ms) // 4, _CYCLE_MS) if blocker else 0
        if ticket.hold_ms <= 0:
            return wait_ms
        own = next((one for one in self._queue if one.owner == ticket.owner), None)
        if own and own.end:
            lost = [*lost, (own.start, own.end)]
        start, end = min((one[0] for one in lost), default=""), max((one[1] for one in lost), default="")
        if own is None:
            if len(self._queue) >= RESERVATIONS_MAX:
                return _CYCLE_MS
            rivals = [one.from_ms for one in self._queue if one.overlaps(start, end)]
            from_ms = min(max(rivals) + self._apart_ms(len(rivals)), now + HOLD_MAX_MS // 2) if rivals else now
            own = Reservation(ticket.owner, start, end, max(now, from_ms), 0)
            self._queue.append(own)
        wait_ms = max(wait_ms, own.from_ms - now)
        own.start, own.end, own.until_ms = start, end, now + wait_ms + min(ticket.hold_ms, HOLD_MAX_MS)
        self._save(self._keys.revision + 1)
        return wait_ms

    def leave(self, revision: int) -> None:
        """End the ticket's reservation, and drop those that have run out."""
        if self._stored is not None:
            self._queue = [one for one in self._queue if one.owner != self._ticket.owner]
            self._save(revision)

    def _apart_ms(self, rivals: int) -> int:
        """Time for a run of commits if the queue allows it, and at least for a handover."""
        commit_ms = self._ticket.commit_ms
        return max(min(max(_APART_MS, _RUN_COMMITS * commit_ms), _CYCLE_MS // rivals), 4 * commit_ms)

    def _save(self, revision: int) -> None:
        if not self._queue:
            self._keys.remove(revision, self._key)
        elif (value := json.encode(self._queue)) != self._stored and len(value) <= VALUE_BYTES_MAX:
            self._keys.put(revision, self._key, value)
