"""A backup folder whose writes hang, as they do on a share that has stopped answering.

A server runs this module as its program. Each put then takes a shared lock on a file in the target, so a test stops the
puts by taking that lock for itself.
"""

import fcntl
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cli import main
from storage.backup.folder_target import FolderTarget

PROGRAM = (sys.executable, "-P", __file__)
_LOCK = ".hanging"


@contextmanager
def hanging(target: Path) -> Iterator[None]:
    """During the block, servers that run PROGRAM can write neither the ownership lease nor the log."""
    with (target / _LOCK).open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _serve() -> None:
    try_put = FolderTarget._try_put

    def try_put_when_allowed(self: FolderTarget, *arguments: Any) -> bool:
        with (self._top / _LOCK).open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            return try_put(self, *arguments)

    FolderTarget._try_put = try_put_when_allowed  # type: ignore[method-assign, assignment]
    main()


if __name__ == "__main__":
    _serve()
