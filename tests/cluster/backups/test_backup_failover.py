"""A backup goes on when the server that it is taken from dies, and is still one picture."""

from __future__ import annotations

import subprocess
from io import BytesIO

import pytest

from storage.backup.file_format import BackupReader
from storage.kv.messages.protocol import put_many
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM, environment
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

KEYS = 480
VALUE_BYTES = 16 * 1024
"""So many pages of 1 MiB that most of them are still to come when the first one is there."""


@pytest.mark.slow
def test_a_backup_outlives_its_server(cluster: Cluster) -> None:
    """Through the leader, which is killed when a part is written; the others know the revision too."""
    cluster.form(3)
    leader = cluster.leader()
    with leader.client() as client:
        for first in range(0, KEYS, 50):
            keys = range(first, min(first + 50, KEYS))
            client.propose(put_many({f"k/{n:05}": b"%08d" % n * (VALUE_BYTES // 8) for n in keys}))
    cluster.agree()

    # Into a pipe, which holds no whole page: the command cannot be faster than the kill.
    command = [*PROGRAM, "backup", "-", "--address", leader.address, "--timeout", "60"]
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            assert process.stdout is not None
            beginning = process.stdout.read(1)
            leader.kill()
            rest, _ = process.communicate(timeout=DEADLINE_S)
        finally:
            process.kill()

    assert process.returncode == 0
    pairs = [pair for page in BackupReader(BytesIO(beginning + rest), "b").pairs() for pair in page]
    assert [key for key, _ in pairs] == [f"k/{n:05}" for n in range(KEYS)]
    assert all(value == b"%08d" % n * (VALUE_BYTES // 8) for n, (_, value) in enumerate(pairs))
