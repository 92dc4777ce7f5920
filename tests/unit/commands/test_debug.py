"""`debug bundle` where no cluster is needed: where the archive goes."""

from __future__ import annotations

import json
import sys
import tarfile
from io import BytesIO
from pathlib import Path

import click
import pytest

from commands.debug import OPERATIONS, REDACTED
from quorate.settings.option_types import OUTPUT_PATH
from tests.support.archives import extract
from tests.unit.commands.fakes import Play


def test_a_piped_bundle_is_alone_on_stdout(play: Play, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As with `backup -`: the archive alone is on stdout, what is said of it on stderr, and no file is made."""
    monkeypatch.chdir(tmp_path)
    play.answers = {name: {} for name in OPERATIONS} | {
        "status": {"node": "one", "id": "0123456789abcdef"},
        "members": [],
        "monitor": {"entries": [], "cursor": ""},
    }

    result = play.run("debug", "bundle", "-")

    assert (result.exit_code, result.stderr) == (0, "-: 1 server, 1 of them whole\n")
    with tarfile.open(fileobj=BytesIO(result.stdout_bytes)) as archive:
        assert "quorate-debug/one-01234567/status.json" in archive.getnames()
    assert list(tmp_path.iterdir()) == []


def test_a_bundle_hides_all_commands_of_a_handler(play: Play, tmp_path: Path) -> None:
    """It is taken out of what was logged as a whole, and nothing else is."""
    command = "sh -c 'cd /; N=5; notify --password=hunter2'"
    play.answers = {name: {} for name in OPERATIONS} | {
        "status": {"node": "one", "id": "0123456789abcdef", "term": 50},
        "info": {"event_handlers": {"commands": f"user={command}; run", "runs": 0}},
        "members": [],
        "monitor": {"entries": [], "cursor": ""},
        "actors.dead_letters": [{"why": f"{command} has failed"}],
    }
    play.run("debug", "bundle", str(tmp_path / "b.tar.gz"))

    with tarfile.open(tmp_path / "b.tar.gz") as archive:
        extract(archive, tmp_path)
    folder = tmp_path / "quorate-debug" / "one-01234567"
    assert json.loads((folder / "status.json").read_text())["term"] == 50
    assert json.loads((folder / "actors.dead_letters.json").read_text()) == [{"why": f"{REDACTED} has failed"}]


def test_a_server_at_a_dead_members_address_does_not_answer_for_it(play: Play, tmp_path: Path) -> None:
    """Its answers are in the bundle once, under its own name."""
    dead = {"name": "old", "id": "fedcba9876543210", "address": "127.0.0.1:1", "status": "failed"}
    play.answers = {name: {} for name in OPERATIONS} | {
        "status": {"node": "one", "id": "0123456789abcdef"},
        "members": [dead],
        "monitor": {"entries": [], "cursor": ""},
    }
    file = tmp_path / "b.tar.gz"

    result = play.run("debug", "bundle", str(file))

    assert result.stdout == f"{file}: 2 servers, 1 of them whole\n"
    with tarfile.open(file) as archive:
        assert [name for name in archive.getnames() if "old" in name] == ["quorate-debug/old-fedcba98/errors.json"]
        errors = archive.extractfile("quorate-debug/old-fedcba98/errors.json")
        assert errors is not None
        assert b"one (0123456789abcdef) lives at 127.0.0.1:1 now" in errors.read()


def test_binary_output_to_a_terminal_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a backup nor a bundle."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: False)
    assert OUTPUT_PATH.convert("-", None, None) == "-"
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    with pytest.raises(click.BadParameter, match="cannot write binary data to a terminal"):
        OUTPUT_PATH.convert("-", None, None)
