"""Tells a loop over a watched query that its own body has written.

A watch skips an answer that equals the last one. But take a loop that handles the first job of a table, and deletes it.
If the next job happens to be equal, the loop must still get it. So query_watch.py yields an equal answer after a write
of the loop itself, and backends.py records each write here.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final
from weakref import ref

LAST_WRITE: Final = ContextVar("quorate_last_write", default=0)
"""The revision of the last command of this thread or task."""


class LoopBody:
    """Records whether one pass of a loop over a watch, or a task that it has started, may have written.

    Such a task has a copy of the loop's context, so it can change this object, but not the loop's LAST_WRITE.
    """

    def __init__(self) -> None:
        self.may_have_written = False
        self.has_unknown_outcome = False
        # Loops may be nested. The references are weak, because a loop that ends does not tell its context.
        _BODIES.set((*(body for body in _BODIES.get() if body()), ref(self)))


_BODIES: Final[ContextVar[tuple[ref[LoopBody], ...]]] = ContextVar("quorate_loop_bodies", default=())
"""The current pass of each loop that the caller is in."""


def record_write(revision: int) -> None:
    """Note that this thread or task has committed at a revision."""
    LAST_WRITE.set(revision)
    record_possible_write(is_unknown=False)


def record_possible_write(*, is_unknown: bool) -> None:
    """Tell the loops around the caller that it may have written.

    is_unknown: Whether the command has ended with OutcomeUnknown. The loop must then not wait for a change, because
        none will come if the command was lost.
    """
    for reference in _BODIES.get():
        if body := reference():
            body.may_have_written = True
            body.has_unknown_outcome |= is_unknown
