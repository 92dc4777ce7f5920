"""How `quorate run` tells every process of its application when it will be killed.

The environment variable VARIABLE names a path. When the stop begins, `run` makes a symbolic link there, whose target is
the deadline on the monotonic clock. Unlike a file, a link is never seen half written, and a worker of another user can
read it. An inherited descriptor would not reach processes that are spawned, and a signal would end those without a
handler.
"""

import os
import time
from contextlib import suppress
from typing import Final

VARIABLE: Final = "_QUORATE_DEADLINE"


def is_under_run() -> bool:
    """Whether `run` will tell this process of its stop."""
    return VARIABLE in os.environ


def grace_left_s() -> float | None:
    """The seconds until `run` kills this process; None unless it is under a `run` that is stopping."""
    try:
        return max(0.0, float(os.readlink(os.environ[VARIABLE])) - time.monotonic())
    except KeyError, OSError, ValueError:
        return None


class GraceNotice:
    """The link, as `run` manages it. `path` is the value for VARIABLE.

    The link is made only when the stop begins, so an earlier kill leaves nothing, and no cleaner of /tmp can remove it.
    """

    def __init__(self) -> None:
        # A container with a read-only root still has /dev/shm.
        folders = ("/dev/shm", os.environ.get("TMPDIR", ""), "/tmp")
        folder = next((folder for folder in folders if os.access(folder, os.W_OK | os.X_OK)), ".")
        self.path = os.path.abspath(os.path.join(folder, f"quorate-stop-{os.urandom(12).hex()}"))
        self._is_given = False

    def give(self, deadline: float) -> None:
        """Publish the deadline. Only the first call counts. Raises OSError."""
        if not self._is_given:
            self._is_given = True
            os.symlink(repr(deadline), self.path)

    def remove(self) -> None:
        """Remove the link, once the application has ended."""
        with suppress(OSError):
            os.unlink(self.path)
