"""A process logs to a pipe that is full, slow or closed, and goes on."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.full_pipe import FullPipe
from tests.support.waiting import DEADLINE_S, pass_time, wait_until
from transport.system.spool import BACKLOG_BYTES_MAX, OutputSpool

IMPORTS = """
import asyncio, io, logging, os, sys
from actors.edge.gateway.operations.log_tap import LogTap
from quorate.settings.log_setup import configure_logs
from transport.system import spool
from transport.telemetry.audit import AuditedChange
log = logging.getLogger("quorate.test")
"""


@contextmanager
def running(code: str, pipe: FullPipe) -> Iterator[subprocess.Popen[bytes]]:
    """A program that has reached its end, although its stderr is full."""
    command = [sys.executable, "-W", "ignore", "-c", f"{IMPORTS}{code}\nos.write(1, b'.')"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=pipe.writer) as process:
        try:
            pipe.writer.close()
            assert process.stdout is not None
            os.set_blocking(process.stdout.fileno(), False)
            wait_until("it has logged", process.stdout.read)
            yield process
        finally:
            process.kill()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("blocks", [True, False])
def test_a_late_reader_gets_the_audit_the_newest_lines_and_a_count_of_the_rest(blocks: bool) -> None:
    code = """
spool.EXIT_S = 600
configure_logs("debug", "json")
for number in range(3000):
    log.debug("%1000d", number)
    if number == 100:
        AuditedChange("leave", "ops", "port").log("ok")
"""
    with FullPipe() as pipe:
        os.set_blocking(pipe.writer.fileno(), blocks)
        with running(code, pipe):
            text = pipe.reader.read().strip()

    messages = [json.loads(line)["message"] for line in text.splitlines()]
    numbers = [int(one) for one in messages if one.startswith(" ")]
    assert len(text) < 1.1 * BACKLOG_BYTES_MAX
    assert numbers == sorted(numbers)
    assert numbers[-1] == 2999
    assert len(numbers) + sum(int(one.split()[0]) for one in messages if "were dropped" in one) == 3000
    assert "action=leave outcome=ok who=ops via=port" in messages


def test_an_exit_keeps_its_code_though_nobody_reads() -> None:
    code = "configure_logs('info', 'text'); log.info('a'); print('b', file=sys.stderr); sys.stderr.write('c')"
    with FullPipe() as pipe, running(code, pipe) as process:
        assert process.wait(DEADLINE_S) == 0


@pytest.mark.slow
def test_a_slow_reader_gets_the_last_words() -> None:
    code = "spool.EXIT_S = 8; configure_logs('info', 'text')\nfor n in range(900): log.info('%1000d', n)"
    text = b""
    with FullPipe() as pipe, running(code, pipe):
        while some := pipe.reader.read(4096):
            text += some
            pass_time(0.05)
    assert text.endswith(b" 899\n")


def test_a_forked_child_writes_its_own_lines_and_not_its_parents() -> None:
    code = """
spool.EXIT_S = 600
configure_logs("info", "json")
log.info("first"); log.info("second")
if not os.fork():
    log.info("child")
    sys.exit()
"""
    with FullPipe() as pipe, running(code, pipe):
        lines = pipe.reader.read().strip().splitlines()
    assert sorted(json.loads(line)["message"] for line in lines) == ["child", "first", "second"]


def test_an_embedded_node_warns_without_waiting_and_leaves_the_programs_logging_alone() -> None:
    code = """
spool.EXIT_S = 600
async def main():
    (tap := LogTap("run")).open()
    log.warning("plain")
    await tap.read("debug", "", 0)
    log.warning("monitored")
    assert sys.stderr is sys.__stderr__ and not logging.root.handlers and os.get_blocking(2)
    logging.basicConfig(stream=(own := io.StringIO()), format="%(message)s")
    log.warning("own")
    assert own.getvalue() == "own\\n"
asyncio.run(main())
"""
    with FullPipe() as pipe, running(code, pipe):
        assert pipe.reader.read().split() == [b"plain", b"monitored"]


def test_lines_for_a_reader_that_has_gone_are_counted() -> None:
    with FullPipe() as pipe:
        spool = OutputSpool(pipe.writer.fileno())
        spool.write(b"one\ntwo\n")
        spool.write(b"three\n")
        pipe.reader.close()
        wait_until("the thread ends", lambda: not spool.is_busy)
    assert spool.dropped == 3
