"""Programs that fork while they have a database open: what the child does at its end is nothing to the file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from storage.disk.sqlite_file import SqliteFile

PROGRAM = """
import os, sys
from pathlib import Path
from storage.disk.sqlite_file import SqliteFile

def write(file, number):
    with file.transaction():
        file.connection.execute("INSERT INTO t VALUES (?)", (number,))

path, how = Path(sys.argv[1]), sys.argv[2]
SqliteFile.create(path, ["CREATE TABLE t (n)"], lambda connection: None)
file = SqliteFile(path, ["CREATE TABLE t (n)"])
write(file, 1)
child = os.fork()
if not child:
    if how == "closes":
        file.close()
    sys.exit()  # Python tidies up
os.waitpid(child, 0)
for number in range(2, 10):
    write(file, number)
os._exit(0)  # as after a kill: nothing is tidied up
"""

OPENS_AFTERWARDS = """
import os, sys
from pathlib import Path
from storage.disk.data_dir import DataDir

folder = Path(sys.argv[1])
closed = DataDir.open(folder / "data")
closed.close()
own = open(folder / "own", "wb", buffering=0)
if os.fork():
    os.wait()
else:
    own.write(b"of the child")
"""


@pytest.mark.parametrize("how", ["ends", "closes"])
def test_the_end_of_a_child_costs_no_commit(tmp_path: Path, how: str) -> None:
    """The parent's WAL stays where it is, with all that is written to it later."""
    path = tmp_path / "some.db"

    subprocess.run([sys.executable, "-c", PROGRAM, path, how], check=True, timeout=30)

    file = SqliteFile(path, ["CREATE TABLE t (n)"])
    assert [n for (n,) in file.connection.execute("SELECT n FROM t")] == list(range(1, 10))
    file.close()


def test_a_child_keeps_what_was_opened_after_a_directory_was_closed(tmp_path: Path) -> None:
    """Files get the numbers of those that were closed before them."""
    subprocess.run([sys.executable, "-c", OPENS_AFTERWARDS, tmp_path], check=True, timeout=30)

    assert (tmp_path / "own").read_bytes() == b"of the child"
