"""A backup folder whose writes hang, as they do on a share that has stopped answering.

A server runs this module as its program, or gets VARIABLES if an application starts it. Each put then takes a shared
lock on a file in the target, so a test stops the puts by taking that lock for itself.
"""

import fcntl
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

PROGRAM = (sys.executable, "-P", __file__)
VARIABLES = {"HANGING_TARGET": "1"}
"""For patient/sitecustomize.py."""
_LOCK = ".hanging"


@contextmanager
def hanging(target: Path) -> Iterator[None]:
    """During the block, such servers can write neither the ownership lease nor the log."""
    with (target / _LOCK).open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def let_puts_hang(folder_target: Any) -> None:
    """Change the module storage.backup.folder_target."""
    try_put = folder_target.FolderTarget._try_put

    def try_put_when_allowed(self: Any, *arguments: Any) -> bool:
        with (self._top / _LOCK).open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            return try_put(self, *arguments)

    folder_target.FolderTarget._try_put = try_put_when_allowed


if __name__ == "__main__":
    from cli import main
    from storage.backup import folder_target

    let_puts_hang(folder_target)
    main()
