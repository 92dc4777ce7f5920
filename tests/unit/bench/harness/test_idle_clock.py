"""The clock of counted processes stands still while they work, and moves while they wait."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness.idle_clock import IdleClock

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler"
)


def seconds_seen(folder: Path, statement: str) -> float:
    """How long a statement takes by the clock of its own process."""
    clock = IdleClock(folder)
    script = f"import select, threading, time; began = time.monotonic(); {statement}; print(time.monotonic() - began)"
    line = [sys.executable, "-S", "-c", script]
    with subprocess.Popen(line, env=os.environ | clock.variables, stdout=subprocess.PIPE) as process:
        clock.pids.append(process.pid)
        try:
            return float(clock.during(process.communicate)[0])
        finally:
            process.kill()


@pytest.mark.slow
def test_work_takes_no_time(tmp_path: Path) -> None:
    assert 0 < seconds_seen(tmp_path, "sum(range(10_000_000))") < 0.001


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "wait", ["time.sleep(0.05)", "threading.Event().wait(0.05)", "select.epoll().poll(0.05)", "select.poll().poll(50)"]
)
def test_a_wait_ends_when_the_clock_has_reached_its_deadline(tmp_path: Path, wait: str) -> None:
    assert seconds_seen(tmp_path, wait) >= 0.05


def test_an_error_of_the_work_reaches_the_caller(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        IdleClock(tmp_path).during(lambda: 1 / 0)
