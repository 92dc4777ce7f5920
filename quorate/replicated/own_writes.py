"""Tells a loop over a watched query that its own body has written.

A watch skips an answer that equals the last one. But take a loop that handles the first job of a table, and deletes it.
If the next job happens to be equal, the loop must still get it. So query_watch.py yields an equal answer after a write
of the loop itself, and the backends record each write here.

A write is recorded in two ways, because the loop's body and its wait for an answer may run in different contexts:

- The body may write in a task of its own:

      async for job in desk.first.watch():
          await asyncio.gather(desk.finish.aio(job), notify(job))

  That task has a copy of the loop's context. It cannot set the loop's variables, but it can change the `LoopBody` that
  it finds in `_BODIES`.

- The loop may wait for each answer in a task of its own:

      while job := await asyncio.create_task(anext(watch)):
          await desk.finish.aio(job)

  The `LoopBody` is then only in that task's context, where `finish` cannot find it. But `finish` sets `LAST_WRITE`, and
  the next such task inherits that.
"""

from contextvars import ContextVar
from typing import Final
from weakref import ref

LAST_WRITE: Final = ContextVar("quorate_last_write", default=0)
"""The revision of the last write of this thread or task. query_watch.py compares it before and after each pass."""


class LoopBody:
    """Records whether one pass of a loop over a watch, or a task that it has started, may have written.

    Making one adds it to `_BODIES` in the caller's context.
    """

    def __init__(self) -> None:
        self.may_have_written = False
        self.has_unknown_outcome = False
        # Loops may be nested, so we keep the other passes that are still alive. The references are weak, because
        # nothing removes a pass when it ends. Its loop just drops it.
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
