"""What make.py and its parts need to record the data of a release."""

from __future__ import annotations

import os
import time
import warnings
from base64 import b64encode
from pathlib import Path
from unittest import mock

from quorate.testing import check_shape
from tests.support.server import Server

CLAIM_S = 3600
LATE_S = 10 * 365 * 86_400


def text(data: bytes) -> str:
    """Bytes in a JSON file."""
    return b64encode(data).decode()


def write_shape(replicated: type, folder: Path) -> None:
    """As on a developer's machine: in CI, `check_shape` writes nothing."""
    with mock.patch.dict(os.environ, CI=""), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "check_shape could (make no|not make a) sample of parcels.due")
        check_shape(replicated, folder.with_suffix(".shape.json"))


def stored_bytes(server: Server) -> bytes:
    """Its raft.db and the WAL, read without SQLite, which would merge them."""
    return b"".join(file.read_bytes() for file in server.data_dir.glob("raft.db*"))


def ship(server: Server) -> None:
    """Write a key, and wait until the backup target has it."""
    revision = server.put("tick", str(time.time()))
    server.wait_status("it is shipped", lambda status: (status["backups"]["shipped_revision"] or 0) >= revision)
