"""What every log line keeps to: no data in it, and no flood of one kind."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Iterator
from io import StringIO

import pytest

from quorate.settings.log_setup import TextFormatter
from tests.unit.actors.runtime.virtual_time import story
from transport.errors import QuorateError
from transport.telemetry.logs import BURST, PERIOD_S, ForeignRules, Rate, describe_error, logger, trace_of

SECRET = "hunter2"


class Written(logging.StreamHandler[StringIO]):
    """What a server's stderr gets."""

    def __init__(self) -> None:
        super().__init__(StringIO())
        self.setFormatter(TextFormatter())
        self.addFilter(ForeignRules())

    @property
    def text(self) -> str:
        return self.stream.getvalue()

    @property
    def lines(self) -> list[str]:
        return [line.partition(": ")[2] for line in self.text.splitlines()]


@pytest.fixture
def written() -> Iterator[Written]:
    """The program logs to it."""
    handler = Written()
    logging.getLogger().addHandler(handler)
    yield handler
    logging.getLogger().removeHandler(handler)


def test_repeated_lines_are_limited_to_a_burst_and_then_one_a_period() -> None:
    """Each says how many were left out before it; another kind has its own."""
    now = [0.0]
    rate = Rate(lambda: now[0], 2, 10)

    assert [rate.take("a") for _ in range(5)] == [0, 0, None, None, None]
    assert rate.take("b") == 0
    now[0] = 10
    assert [rate.take("a"), rate.take("a")] == [3, None]
    now[0] = 40
    assert [rate.take("a") for _ in range(3)] == [1, 0, None]


def test_a_flood_that_has_ended_is_counted_too(written: Written) -> None:
    """Nobody has to log another line of the kind for that."""
    log = logger("quorate.played.flood")

    @story
    async def play() -> None:
        for number in range(BURST + 5):
            log.warning("refused %d", number)
        log.warning("another kind")
        assert written.lines[-2:] == [f"refused {BURST - 1}", "another kind"]
        await asyncio.sleep(PERIOD_S + 1)

    play()
    assert written.lines[-1] == f"refused {BURST} (5 such lines were left out)"


def test_an_error_is_told_without_its_text(written: Written) -> None:
    """With its type and place, and those of what it came from.  What Quorate wrote, or the system, is there."""
    log = logger("quorate.played.errors")
    try:
        try:
            int(SECRET)
        except ValueError as error:
            raise KeyError(SECRET) from error
    except KeyError:
        log.exception("it failed")
    assert "KeyError (test_logs.py, line " in written.text
    assert written.text.count("Traceback") == 2
    assert "ValueError (test_logs.py, line" in written.text
    assert SECRET not in written.text

    assert describe_error(QuorateError("the disk\nis full\x1b")) == r"QuorateError: the disk is full\x1b"
    assert describe_error(PermissionError(13, SECRET, SECRET)) == "PermissionError: Permission denied"
    assert SECRET not in trace_of(ExceptionGroup("both", [ValueError(SECRET), OSError(SECRET)]))


async def test_the_handler_applies_the_rules_to_other_libraries_lines(written: Written) -> None:
    """asyncio tells of a task or a callback that failed with its arguments and its exception."""

    async def fail(text: str) -> None:
        raise ValueError(text)

    task = asyncio.create_task(fail(SECRET), name=SECRET)
    await asyncio.wait({task})
    del task
    gc.collect()
    asyncio.get_running_loop().call_soon(int, SECRET)
    await asyncio.sleep(0)

    assert "Exception in callback int" in written.text
    assert "Task exception was never retrieved" in written.text
    assert "ValueError (test_logs.py, line" in written.text
    assert SECRET not in written.text


@pytest.mark.parametrize(("code", "is_shown"), [("raise KeyError('hunter2')", True), ("raise KeyError(data)", False)])
def test_code_without_source_shows_its_own_words_and_no_data(code: str, is_shown: bool) -> None:
    """A frozen program has no lines for its traceback."""
    names = {"data": "hunter2"}
    with pytest.raises(KeyError) as raised:
        exec(compile(code, "<frozen program>", "exec"), names)
    assert ("hunter2" in trace_of(raised.value)) is is_shown
