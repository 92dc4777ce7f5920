"""The log of `start`: text that cannot be forged, or JSON in every line, whatever ends the server."""

from __future__ import annotations

import json
import logging
import re
import sys
import threading
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

from actors.config import NodeConfig
from actors.server import process
from commands import start as start_module
from commands.backups.moment import moment_of
from quorate.settings.log_setup import JsonFormatter, TextFormatter, configure_logs
from tests.ports import HOST, free_ports
from tests.unit.commands.fakes import Play
from transport.errors import LinkError


@pytest.fixture
def own_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """What `start` sets up for its process is undone."""
    root, ours = logging.getLogger(), logging.getLogger("quorate")
    handlers, level, own_level = root.handlers[:], root.level, ours.level
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr(sys, "unraisablehook", sys.unraisablehook)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    yield
    logging.captureWarnings(capture=False)
    root.handlers[:] = handlers
    root.setLevel(level)
    ours.setLevel(own_level)


def test_json_logs_have_one_object_a_line() -> None:
    """One object a line, whatever is in the message; a traceback is part of it."""
    try:
        raise ValueError("x")
    except ValueError as error:
        record = logging.LogRecord("quorate.raft", logging.INFO, "", 0, "two\nlines %s", ("ü",), None)
        record.exc_info = (type(error), error, error.__traceback__)
    line = JsonFormatter().format(record)

    entry = json.loads(line)
    assert "\n" not in line
    assert (entry["level"], entry["logger"], entry["message"]) == ("info", "quorate.raft", "two\nlines ü")
    assert entry["time"].endswith("+00:00")
    assert entry["traceback"].splitlines()[-1].startswith("ValueError (test_log_setup.py, line ")


def test_text_logs_cannot_be_forged() -> None:
    """What a peer or a client chose neither begins a line of its own nor moves the cursor."""
    record = logging.LogRecord("quorate.gossip", logging.INFO, "", 0, "met %s", ("a\x1b[2J\n12:00:00 forged",), None)

    first, second = TextFormatter().format(record).split("\n")
    assert first.endswith(r"met a\x1b[2J")
    assert second == "  12:00:00 forged"


@pytest.mark.usefixtures("own_logging")
@pytest.mark.parametrize("form", ["text", "json"])
def test_the_level_is_for_quorate_alone(capsys: pytest.CaptureFixture[str], form: str) -> None:
    """Debug lines of other libraries stay out; their warnings do not."""
    configure_logs("debug", form)
    logging.getLogger("quorate.test").debug("ours")
    logging.getLogger("other").info("theirs")
    logging.getLogger("other").warning("their warning")

    said = capsys.readouterr().err
    assert [word in said for word in ("ours", "theirs", "their warning")] == [True, False, True]


@pytest.mark.usefixtures("own_logging")
def test_lines_that_are_kept_have_a_date(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """A file is read on another day; on a terminal the time is enough."""
    for is_terminal in (False, True):
        monkeypatch.setattr(sys.stderr, "isatty", lambda is_terminal=is_terminal: is_terminal)
        configure_logs("info", "text")
        logging.getLogger("quorate.test").info("here")

    kept, seen = capsys.readouterr().err.splitlines()
    line = r"\d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d INFO    quorate.test: here"
    assert re.fullmatch(rf"20\d\d-\d\d-\d\d {line}", kept)
    assert re.fullmatch(line, seen)


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        (("--log-format", "json"), 1, "127.0.0.1:7946 is in use"),
        (("--bind", "here:", "--log-format=json"), 2, "the port is missing"),
        (("--log-format", "json", "--tag", "zone"), 2, "write KEY=VALUE"),
        (("--log-format", "json", "--log-level", "loud"), 2, "'loud' is not one of"),
        (("--no-such-option", "--log-format", "json"), 2, "--no-such-option"),
        (("--log-format", "json", "--bind"), 2, "requires an argument"),
        (("--config", "misspelt.toml"), 2, "did you mean 'bind'"),
        (("--config", "none.toml", "--log-format", "json"), 2, "none.toml"),
    ],
)
def test_a_failed_start_is_a_line_of_json(
    play: Play, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, options: tuple[str, ...], code: int, words: str
) -> None:
    """Wherever the format was asked for, and before anything else of the command line is known to be right."""

    async def run(config: NodeConfig, reload_settings, on_start) -> int:
        raise LinkError("address 127.0.0.1:7946 is in use")

    monkeypatch.setattr(process, "run", run)
    monkeypatch.setattr(start_module, "configure_logs", lambda level, form: None)
    monkeypatch.chdir(tmp_path)
    Path("misspelt.toml").write_text("log-format = 'json'\nbnd = '127.0.0.1:7946'\n")
    result = play.run("start", "--bind", f"{HOST}:{free_ports(2)}", *options)

    assert result.exit_code == code
    entry = json.loads(result.stderr)
    assert (entry["level"], words in entry["message"]) == ("error", True), entry


@pytest.mark.usefixtures("own_logging")
def test_uncaught_errors_and_warnings_are_logged_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    """Uncaught exceptions, in threads and destructors as well, and Python's warnings."""

    class Sore:
        def __del__(self) -> None:
            raise KeyError

    configure_logs("info", "json")
    error = ValueError("hunter2")
    sys.excepthook(ValueError, error, None)
    thread = threading.Thread(target=lambda: 1 // 0)
    thread.start()
    thread.join()
    Sore()
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        logging.captureWarnings(capture=True)
        warnings.warn("old", DeprecationWarning, stacklevel=1)

    uncaught, in_thread, in_destructor, warning = map(json.loads, capsys.readouterr().err.splitlines())
    assert (uncaught["level"], uncaught["message"]) == ("critical", "uncaught ValueError")
    assert "hunter2" not in uncaught["traceback"]
    assert in_thread["traceback"].splitlines()[-1].startswith("ZeroDivisionError")
    assert in_destructor["message"] == "uncaught KeyError"
    assert "DeprecationWarning: old" in warning["message"]


@pytest.mark.parametrize("has_date", [True, False])
@pytest.mark.parametrize("zone", ["UTC0", "IST-5:30", "PST8"])
def test_restore_takes_the_time_of_a_line_from_another_time_zone(monkeypatch, zone, has_date):
    record = logging.makeLogRecord({"created": 1_700_000_000.25, "levelname": "INFO"})
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            line = TextFormatter(has_date=has_date).format(record)
    finally:
        time.tzset()
    assert moment_of(line.partition(" INFO")[0], record.created + 60) == record.created
