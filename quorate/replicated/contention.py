"""What a client does when other writers change the rows of its calls: it reserves, waits, and at last gives up."""

from __future__ import annotations

import secrets
from typing import Final

from quorate.replicated.call import Call
from storage.kv.commit_protocol import Retry, Ticket
from transport.client.errors import ClientError

_LOSSES: Final = 8
"""A call gives up once it has lost so often and its time is over."""
_GUESSES: Final = 3
"""After so many losses a batch fetches the rows that it replaces."""
_HOLD_MS: Final = 100


class Contender:
    """One client of one instance, as the store's reservations know it."""

    def __init__(self, scope: str) -> None:
        self._reservations_key = scope + "~turns"
        self._owner = secrets.randbits(53)
        self.commit_s = 0.0
        """How long a commit usually takes."""

    def note_commit(self, took_s: float) -> None:
        """Follow the duration of commits. One that waited for an election counts little."""
        self.commit_s = min(took_s, 1.25 * self.commit_s) if self.commit_s else min(took_s, _HOLD_MS / 1_000)

    def ticket(self, hold_ms: int) -> Ticket:
        """What asks for a reservation of this length, or gives one up if that is 0."""
        return Ticket(self._reservations_key, self._owner, hold_ms, round(1_000 * self.commit_s))


class Contention:
    """The losses of one batch."""

    def __init__(self, contender: Contender) -> None:
        self._contender = contender
        self._losses = 0
        self.has_reservation = False

    @property
    def may_guess(self) -> bool:
        """Whether a run may take a row that it replaces to be absent."""
        return self._losses < _GUESSES

    def ticket(self, took_s: float) -> Ticket:
        """The ticket of a commit whose calls took so long to run."""
        hold_ms = (_HOLD_MS << min(self._losses, _LOSSES)) + int(2_000 * (took_s + 3 * self._contender.commit_s))
        return self._contender.ticket(hold_ms)

    def release(self) -> Ticket:
        """The ticket that gives the reservation up."""
        return self._contender.ticket(0)

    def note_commit(self, result: object, took_s: float) -> None:
        """Take in the result of a commit."""
        self._contender.note_commit(took_s)
        self.has_reservation = isinstance(result, Retry)
        if not self.has_reservation:
            self._losses = 0

    def wait_s(self, retry: Retry) -> float:
        """How long to wait before the next attempt. The wait began when the leader took the commit."""
        return retry.wait_ms / 1_000 - self._contender.commit_s / 2

    def lose(self, calls: list[Call], error: ClientError) -> None:
        """Count a loss, and end with this error the calls that give up."""
        self._losses += 1
        for call in calls:
            call.losses += 1
            if self._losses >= _LOSSES and call.is_overdue:
                call.end(error=error)
