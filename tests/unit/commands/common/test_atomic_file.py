"""A file is written completely or not at all."""

import errno
import stat
from unittest import mock

import pytest

from commands.common.atomic_file import whole_file
from transport.errors import QuorateError


@pytest.fixture
def path(tmp_path):
    """An earlier file, alone in its folder."""
    old = tmp_path / "backup"
    old.write_bytes(b"old")
    return old


def test_a_private_file_replaces_the_old_one_at_the_end(path):
    """Readers see the old content until then."""
    with whole_file(str(path)) as file:
        file.write(b"new")
        file.flush()
        assert path.read_bytes() == b"old"
    assert path.read_bytes() == b"new"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_an_interrupt_leaves_only_the_old_file(path):
    """The draft is removed."""
    with pytest.raises(KeyboardInterrupt), whole_file(str(path)):
        raise KeyboardInterrupt
    assert [one.read_bytes() for one in path.parent.iterdir()] == [b"old"]


def test_a_failed_sync_leaves_only_the_old_file(path):
    """The error names the file and the cause."""
    full = mock.patch("os.fsync", side_effect=OSError(errno.ENOSPC, "No space"))
    with full, pytest.raises(QuorateError, match="backup: No space"), whole_file(str(path)) as file:
        file.write(b"new")
    assert [one.read_bytes() for one in path.parent.iterdir()] == [b"old"]


def test_a_name_that_is_not_on_the_disk_is_an_error(path):
    """The file is whole, and the error says so."""
    failing = mock.patch("os.fsync", side_effect=[None, OSError(errno.EIO, "I/O error")])
    with failing, pytest.raises(QuorateError, match=r"was written, but .*I/O error"), whole_file(str(path)) as file:
        file.write(b"new")
    assert path.read_bytes() == b"new"


def test_a_dash_is_stdout(capsysbinary):
    """A backup can go into a pipe."""
    with whole_file("-") as file:
        file.write(b"new")
    assert capsysbinary.readouterr().out == b"new"
