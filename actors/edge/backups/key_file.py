"""Follows the file of --backup-key, which a platform may rewrite while the server runs."""

from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Final

from storage.backup.encryption import BackupKey
from transport.errors import KeyFileError
from transport.util.paths import state_of

WRITING_S: Final = 5.0
"""How long the file may be unusable before that is reported, because a platform may be in the middle of writing it."""


class KeyFile:
    """Notices a new key in the file. key_actor.py calls `read_if_changed` at intervals, and reports `error`.

    path: the value of --backup-key. Only a regular file is followed, because a variable (`env:NAME`) cannot change and
    a pipe cannot be read twice.
    load: reads the key, or raises KeyFileError.
    """

    def __init__(self, path: Path | None, load: Callable[[Path], BackupKey]) -> None:
        self._path = path.absolute() if path and path.is_file() else None
        self._load = load
        self._state: object = None
        """The file's metadata when its key was last read, by which a change is noticed; None if it has to be read
        again."""
        self._failing_since = inf
        """When the present run of failed reads began; `inf` if the last read worked."""
        self.error = ""
        """Why the file has held no usable key for WRITING_S or longer; otherwise ""."""

    def read_if_changed(self, now: float) -> BackupKey | None:
        """The key in the file, if the file is usable and has changed since the last call."""
        state = state_of(self._path)
        if self._path is None or (state and state == self._state):
            return None
        try:
            key = self._load(self._path)
        except KeyFileError as error:
            self._state, self._failing_since = None, min(self._failing_since, now)
            self.error = str(error) if now >= self._failing_since + WRITING_S else ""
            return None
        self._state, self._failing_since, self.error = state, inf, ""
        return key
