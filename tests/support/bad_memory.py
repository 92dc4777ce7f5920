"""`python -m tests.support.bad_memory`: the command line, for a server that stores one value wrongly."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from unittest import mock

from cli import main
from storage.kv.store import Keyspace  # earlier releases have it here too

FRAGILE = b"fragile"
BAD_MEMORY = (sys.executable, "-mtests.support.bad_memory")
"""For `Server.program`."""


def with_bad_memory_of(release: tuple[str, str]) -> tuple[str, ...]:
    """The same for an earlier release, given its command line."""
    python, cli = release
    folders = filter(None, [str(Path(cli).parent), os.environ.get("PYTHONPATH")])
    return "env", f"PYTHONPATH={os.pathsep.join(folders)}", python, "-P", __file__


_put = Keyspace.put


def _put_wrongly(keys: Keyspace, revision: int, key: bytes, value: bytes, lease: int = 0) -> None:
    _put(keys, revision, key, b"broken" if value == FRAGILE else value, lease)


if __name__ == "__main__":
    with mock.patch.object(Keyspace, "put", _put_wrongly):
        main()
