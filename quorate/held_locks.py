"""The locks whose `with` block a piece of code is in. They fence its commands (quorate/replicated/calls/fence.py)."""

from __future__ import annotations

import os
from contextvars import ContextVar, Token
from typing import TYPE_CHECKING, Final

from quorate.errors import LeaseLost
from transport.util.text import shortened

if TYPE_CHECKING:
    from quorate.lock import Lock

HOLDS: Final[ContextVar[tuple[Hold, ...]]] = ContextVar("quorate_holds", default=())


class Hold:
    """One `with` block of a lock. The tasks that its body starts inherit it with their context."""

    def __init__(self, lock: Lock) -> None:
        self.lock, self.key, self.token = lock, lock.key, lock.token
        self.client = lock._kv._machine
        self._pid = os.getpid()
        self._is_released = self._has_left = False
        self._entry: Token[tuple[Hold, ...]] | None = None

    def enter(self) -> None:
        """Begin the block."""
        self._entry = HOLDS.set((*(one for one in HOLDS.get() if one.applies()), self))

    def applies(self) -> bool:
        """Whether it fences commands. After a loss it always will, because the body's tasks may still be running."""
        return not self._is_released and self._pid == os.getpid()

    def check(self) -> None:
        """Raise LeaseLost if the lock is lost by this process's own clock."""
        # A release from another thread first ends `applies`, and then `is_held`. So they are read the other way round.
        if not (self.lock.is_held and self.lock.key == self.key) and self.applies():
            raise LeaseLost(
                f"the lock {shortened(self.lock._name)} is no longer held, so this call has written nothing"
            )

    def leave(self) -> None:
        """End the block. This comes before the release, which must not fail the commands that tasks have under way.

        If a signal's exception interrupts this or `enter`, call it again, or else the thread may stay fenced for ever.
        """
        if self._has_left:
            return
        others = tuple(one for one in HOLDS.get() if one is not self)
        self._is_released |= self.lock.is_held
        try:
            if entry := self._entry:
                self._entry = None
                HOLDS.reset(entry)
        except ValueError:  # The block began in another context, which must not be refused for ever either.
            self._is_released = True
        HOLDS.set(others)
        self._has_left = True

    def note_release(self) -> None:
        """Note that the servers have released the lock, which shows that it had lasted."""
        self._is_released = True
