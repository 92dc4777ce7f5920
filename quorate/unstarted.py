"""Warns about an object that was made but never started, as Python does for a coroutine that is never awaited."""

import os
from collections.abc import Callable
from typing import Final
from warnings import warn

_unstarted: Final[dict[int, str]] = {}
"""The warning for each object that has not been started, by the object's `id`."""

if hasattr(os, "register_at_fork"):
    # After a fork, the other process may be the one that starts the object, as in gunicorn's `post_fork`.
    os.register_at_fork(before=_unstarted.clear)


class NeedsStart:
    """An object that does nothing without `with` or `start()`."""

    # The arguments keep the dict and the function alive, because the module's own names may be gone when the
    # interpreter exits.
    def __del__(self, unstarted: dict[int, str] = _unstarted, warn: Callable[..., None] = warn) -> None:
        if warning := unstarted.pop(id(self), ""):
            warn(warning, RuntimeWarning, stacklevel=2)


def expect_start[T: "NeedsStart"](made: T, name: str, remedy: str) -> T:
    """Warn if the program drops the object that the function `name` has made, unless `note_start` comes first."""
    _unstarted[id(made)] = f"{name}() was never started, so it did nothing. Write {remedy}"
    return made


def note_start(made: NeedsStart) -> None:
    """Drop the warning."""
    _unstarted.pop(id(made), None)
