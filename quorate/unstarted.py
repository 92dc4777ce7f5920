"""Warns about an object that was made but never started, as Python does for a coroutine that is never awaited."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TypeVar
from warnings import warn

T = TypeVar("T", bound="NeedsStart")


class NeedsStart:
    """An object that does nothing without `with` or `start()`."""

    _unstarted: tuple[str, int, bool] | None = None
    """The warning, the process that made the object, and whether to warn even when that process exits."""

    def __del__(
        self,
        # The module's own names may be gone when the interpreter exits.
        warn: Callable[..., None] = warn,
        getpid: Callable[[], int] = os.getpid,
        is_exiting: Callable[[], bool] = sys.is_finalizing,
    ) -> None:
        if self._unstarted:
            warning, pid, warns_at_exit = self._unstarted
            if pid == getpid() and (warns_at_exit or not is_exiting()):
                warn(warning, RuntimeWarning, stacklevel=2)


def expect_start(made: T, name: str, remedy: str, *, warns_at_exit: bool = False) -> T:
    """Warn if the program drops the object that the function `name` has made, unless `note_start` comes first.

    warns_at_exit: False if a correct program may keep such an object in a global variable, and never need it.
    """
    made._unstarted = f"{name}() was never started, so it did nothing. Write {remedy}", os.getpid(), warns_at_exit
    return made


def note_start(made: NeedsStart) -> None:
    """Drop the warning."""
    made._unstarted = None
