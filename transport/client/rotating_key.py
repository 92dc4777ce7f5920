"""A client's key, and where to find the next one after a rotation.

A client keeps its key until a server refuses it.  Then it tries what its file holds now, and keeps that once a server
has accepted it.  So a file that is replaced too early, half written or wrong does no harm.  A client never asks a
server for the new key, because somebody who has stolen the old file would then get it too.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import cast

from transport.errors import KeyFileError
from transport.keys import ClusterKey, load
from transport.util.paths import expand_home


class RotatingKey:
    """The key that a client shares with its copies on other loops and in forked children.  Raises KeyFileError."""

    def __init__(self, given: ClusterKey | str | Path | None) -> None:
        self.key = load(given) if isinstance(given, str | Path) else given
        """The key that a server has accepted last, or else the first one."""
        self._file = ""
        """The key file, or "" if the key cannot be read again."""
        # A pipe cannot be read twice.  Links stay unresolved, since Kubernetes replaces a secret by changing one.
        if isinstance(given, str | Path) and os.path.isfile(path := expand_home(os.fspath(given))):
            self._file = str(Path(path).absolute())

    def successor(self, refused: ClusterKey) -> ClusterKey:
        """The key to try after this one was refused; the same if there is no other."""
        if self._file:
            with suppress(KeyFileError):  # The file is being replaced.
                return load(self._file, warns=False)
        return refused

    def as_argument(self) -> ClusterKey:
        """This object, typed so that you can pass it as a client's `key`. The public signatures hide this class."""
        return cast("ClusterKey", self)


def held(key: RotatingKey | ClusterKey | str | Path | None) -> RotatingKey:
    """A client's argument `key` as a RotatingKey.  Only Quorate's own code passes one."""
    return key if isinstance(key, RotatingKey) else RotatingKey(key)
