"""The disk's real thread beside a close, a fork and the end of Python."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from threading import Event, Thread

import pytest

from storage.disk.data_dir import DataDir
from tests.unit.storage.disk.journals import entries, stored, turn

BEGINNING = """
import atexit, os, sqlite3, sys, threading
from pathlib import Path
from storage.disk.data_dir import DataDir
from tests.unit.storage.disk.journals import entries, turn

data_dir = DataDir.open(Path(sys.argv[1]))
raft = data_dir.open_raft()
raft.write(turn(hard_state=1))
data_dir.thread.start(lambda: None, lambda error: None)
data_dir.thread.wait()
"""

FORKS_IN_A_LONG_COMMIT = """
commit, may_end = raft.prepare_write(turn(append=entries(2, 9))), threading.Event()
data_dir.thread.start(lambda: (may_end.wait(), commit()), lambda error: None)
if not os.fork():
    data_dir.close()
    sys.exit()
assert os.wait()[1] == 0
may_end.set()
data_dir.thread.wait()
os._exit(0)
"""

FORKS_IN_SHORT_COMMITS = """
for index in range(2, 10):
    data_dir.thread.start(raft.prepare_write(turn(append=entries(index, index))), lambda error: None)
    if not os.fork():
        sqlite3.connect(":memory:").execute("CREATE TABLE own (n)")
        sys.exit()
    assert os.wait()[1] == 0
    data_dir.thread.wait()
os._exit(0)
"""

WRITES_AT_EXIT = """
@atexit.register
def stop():
    data_dir.thread.start(raft.prepare_write(turn(append=entries(2, 9))), lambda error: None)
    data_dir.close()
"""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "story", [FORKS_IN_A_LONG_COMMIT, FORKS_IN_SHORT_COMMITS, WRITES_AT_EXIT], ids=["long", "short", "exit"]
)
def test_the_commit_is_kept(tmp_path: Path, story: str) -> None:
    """A child neither waits for its parent's thread nor spoils the transaction, and may use SQLite itself."""
    subprocess.run([sys.executable, "-c", BEGINNING + story, tmp_path], check=True, timeout=120)

    assert stored(tmp_path).entries == entries(2, 9)


def test_closing_waits_for_the_commit(tmp_path: Path) -> None:
    """SQLite's connection must not be closed under a statement."""
    data_dir, may_end, errors = DataDir.open(tmp_path), Event(), []
    commit = data_dir.open_raft().prepare_write(turn(hard_state=1, append=entries(2, 9)))
    data_dir.thread.start(lambda: (may_end.wait(), commit()), errors.append)
    closing = Thread(target=data_dir.close)
    closing.start()
    closing.join(0.1)
    was_waiting = closing.is_alive()
    may_end.set()
    closing.join()

    assert was_waiting
    assert errors == [None]
    assert stored(tmp_path).entries == entries(2, 9)
