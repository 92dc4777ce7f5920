"""`TurnWait`: decides when a client that has lost a commit polls the store, and when it tries again.

The store gives the *loser* a reservation that begins at some later time, its *turn*. Until then, the rows belong to the
*rivals* ahead of it in the queue. The store leaves each of them time for a *streak* of several commits, because a
client that has the current rows can commit again without a fetch. But a rival may need only one commit, and the rows
would lie idle if the loser just slept until its turn.

So the loser polls. Say that a commit takes 4 ms, and that the turn is 40 ms away, behind one rival:

1. The loser sleeps for 12 ms, the time of a streak, and polls. The rival has left the queue, but may still commit.
2. It sleeps for 4 ms, and polls again. The rows are the same as before, so the streak is over.
3. It tries again at once, about 24 ms before its turn.

A loser is *eager* if it expects no streaks. It polls sooner, and tries again as soon as no rival is ahead.

This file only computes. The loser (contention.py) calls `pause`, sleeps, polls, and passes the answer to `note_queue`
and `note_poll`, until `pause` or `note_poll` ends the wait.
"""

from time import monotonic
from typing import Final, NamedTuple

_STEPS_FOR_STREAK: Final = 3
"""How many steps a loser sleeps for each rival ahead, if that rival may commit several times in a row."""
_STEPS_FOR_CALL: Final = 1.25
"""The same if the rival commits only once."""
_LEAVERS: Final = 2
"""A queue that has become shorter by so many is draining.

One is not enough, because a busy rival also leaves the queue for a moment, between its turn and its next loss.
"""


class Pause(NamedTuple):
    """The loser's next sleep."""

    seconds: float
    is_last: bool
    """Whether an attempt follows it, instead of a poll."""


class TurnWait:
    """One wait of one loser.

    step_s: One *step*, the unit of the pauses. It is the time in which a busy rival surely commits again.
    due: When the loser's reservation begins.
    hold_ms: How long a reservation lasts at least.
    is_blocked: Whether the commit has only met a rival's reservation.
    """

    def __init__(self, step_s: float, due: float, hold_ms: int, *, is_blocked: bool, is_eager: bool) -> None:
        self._step_s, self._due, self._hold_ms, self._is_eager = step_s, due, hold_ms, is_eager
        self.rivals_ahead = int(is_blocked or is_eager)
        """This is a guess until the first poll.

        A blocked commit has met at least one. An eager loser assumes one, because `pause` then has it poll immediately.
        """
        self._most_queued = 0
        self._seen: object = None
        """What the last poll has shown. It has been the same since `_changed_at`."""
        self._changed_at = monotonic()

    def pause(self) -> Pause:
        """Choose the next sleep."""
        now, step_s = monotonic(), self._step_s
        left_s = self._due - now
        # At the head of the queue, poll at each step to see whether the rows still change.
        if not self.rivals_ahead:
            if left_s < 2 * step_s:  # Another poll would save no time.
                return Pause(left_s, is_last=True)
            return Pause(step_s, is_last=False)
        # The rival at the head may end at any moment, but each one behind it has yet to make a call. We also sleep a
        # quarter of the time for which nothing has changed, so that a stuck rival is polled ever more rarely.
        pause_s = max((self.rivals_ahead - 1) * _STEPS_FOR_CALL * step_s, (now - self._changed_at) / 4)
        if not self._is_eager:
            # Leave each rival time for a streak, but do not sleep beyond the start of the reservation.
            streaks_s = _STEPS_FOR_STREAK * self.rivals_ahead * step_s
            pause_s = max(pause_s, min(streaks_s, left_s))
        # Stop polling halfway through our own reservation, at its shortest, and make an attempt even behind a rival.
        # Only a commit renews the reservation, and makes the store drop a rival's that has run out.
        polling_left_s = left_s + self._hold_ms / 2 / 1_000
        return Pause(min(pause_s, polling_left_s), is_last=polling_left_s <= pause_s)

    def note_queue(self, queued: int) -> None:
        """Take in how many rivals the queue has, ahead and behind.

        The loser becomes eager if the queue shrinks, because busy rivals would have queued again after their streaks.
        """
        self._most_queued = max(self._most_queued, queued)
        self._is_eager |= queued <= self._most_queued - _LEAVERS

    def note_poll(self, rivals_ahead: int, rows: object) -> bool:
        """Take in what a poll has shown, and return whether the rows are free.

        They never are while a rival is ahead. Without one, they are free if the loser is eager, if its turn has begun,
        or if this poll has shown the same as the last, so that the last rival's streak must be over.
        """
        seen = rivals_ahead, rows
        has_changed = seen != self._seen
        self._seen, self.rivals_ahead = seen, rivals_ahead
        if has_changed:
            self._changed_at = monotonic()
        if rivals_ahead:
            return False
        # A commit that a rival sent just before our turn may still be on its way, so allow half a step for it.
        has_turn_begun = monotonic() > self._due + self._step_s / 2
        return self._is_eager or has_turn_begun or not has_changed
