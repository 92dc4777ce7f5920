"""The guardian of a command under a lock, without the lock: who is ended with the command, how, and after how long."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from commands import lock_guardian
from tests.support.command import environment
from tests.support.sleeper import Sleeper, takes_a_compiler
from tests.support.waiting import DEADLINE_S

STUBBORN = "trap 'echo told' TERM; sleep 600 & (trap '' TERM; setsid sleep 600 & echo $!; wait) & wait; wait"
"""A command that is told by SIGTERM, and has started something that does not mind it.  Its first line says that both
traps are set."""

HELD_S = 3_600.0
"""Longer than any wait here."""
DAY_S = 86_400
IGNORING_SIGTERM = ["sh", "-c", """trap '' TERM; exec "$@" """, "sh"]
PARENT = """
import os, subprocess, sys
me = sys.argv[1:]
me[me.index("PARENT")] = str(os.getpid())
subprocess.Popen(me).wait()
"""


def guardian_line(parent: str, end_s: float, orphan_s: float, *command: str) -> list[str]:
    """The line that starts a guardian which says on stderr why a command cannot be run."""
    return [sys.executable, "-I", "-S", lock_guardian.__file__, parent, "2", str(end_s), str(orphan_s), *command]


@pytest.mark.parametrize("is_killed", [False, True])
def test_who_does_not_mind_is_killed_when_the_time_is_over(*, is_killed: bool) -> None:
    """That of the guardian's word, or the shorter one when the process that holds the lock was killed."""
    end_s, orphan_s = (HELD_S, 0.1) if is_killed else (0.1, HELD_S)
    line = guardian_line("PARENT", end_s, orphan_s, "sh", "-c", STUBBORN)
    with subprocess.Popen(
        [sys.executable, "-c", PARENT, *line], stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True
    ) as holder:
        try:
            assert holder.stdout is not None
            stubborn = int(holder.stdout.readline())
            if is_killed:
                holder.kill()
            else:
                (told,) = children(holder.pid)
                os.kill(told, signal.SIGTERM)
            # To the end of all of them.
            assert holder.communicate(timeout=DEADLINE_S) == (b"told\n", b"")
            with pytest.raises(ProcessLookupError):
                os.kill(stubborn, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(holder.pid, signal.SIGKILL)


@takes_a_compiler
def test_the_time_to_end_goes_on_while_the_machine_sleeps(tmp_path: Path) -> None:
    """Others have not slept, and may have the lock: who does not mind is killed soon after."""
    machine = Sleeper(tmp_path)
    line = guardian_line(str(os.getpid()), DAY_S, DAY_S, "sh", "-c", STUBBORN)
    with subprocess.Popen(
        line, stdout=subprocess.PIPE, env=environment(machine.environment), start_new_session=True
    ) as guardian:
        try:
            assert guardian.stdout is not None
            guardian.stdout.readline()
            guardian.terminate()
            assert guardian.stdout.readline() == b"told\n"
            machine.sleep(2 * DAY_S)
            assert guardian.communicate(timeout=DEADLINE_S)[0] == b""
        finally:
            with suppress(ProcessLookupError):
                os.killpg(guardian.pid, signal.SIGKILL)


def children(process: int) -> list[int]:
    """Of a process, as ps lists them."""
    listed = subprocess.run(["ps", "-o", "pid=", "--ppid", str(process)], capture_output=True, check=True)
    return [int(line) for line in listed.stdout.split()]


@pytest.mark.parametrize(("script", "code"), [("exit 7", 7), ("kill -KILL $$", 137), ("kill -TERM $$", 143)])
def test_the_exit_code_is_that_of_the_command(script: str, code: int) -> None:
    """As a shell would have it."""
    line = guardian_line(str(os.getpid()), HELD_S, HELD_S, "sh", "-c", script)
    assert subprocess.run(line, check=False, timeout=DEADLINE_S).returncode == code


def test_what_a_killed_command_has_started_ends_too() -> None:
    """Its work is not done, and would go on beside the next holder of the lock."""
    line = guardian_line(str(os.getpid()), HELD_S, HELD_S, "sh", "-c", "setsid sleep 600 & echo $!; kill -KILL $$")
    # To the end of all that have its output.
    ended = subprocess.run(line, capture_output=True, check=False, timeout=DEADLINE_S)
    assert ended.returncode == 128 + signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        os.kill(int(ended.stdout), 0)


def test_a_lost_lock_ends_a_command_that_was_started_with_sigterm_ignored() -> None:
    """Otherwise the command would go on beside the next holder of the lock."""
    line = guardian_line(str(os.getpid()), 0, 0, "sh", "-c", "echo started; exec sleep 600")
    with subprocess.Popen([*IGNORING_SIGTERM, *line], stdout=subprocess.PIPE) as guardian:
        try:
            assert guardian.stdout.readline() == b"started\n"
            guardian.terminate()
            assert guardian.wait(DEADLINE_S) == 128 + signal.SIGKILL
        finally:
            guardian.kill()


@pytest.mark.parametrize("starter", [[], IGNORING_SIGTERM])
def test_a_command_has_the_signals_as_they_were(starter: list[str]) -> None:
    """What the guardian waits for is not kept from the command, and a pipe whose reader has gone ends it."""
    command = ["grep", "Sig[BI]", "/proc/self/status"]
    line = guardian_line(str(os.getpid()), HELD_S, HELD_S, *command)
    here = subprocess.run([*starter, *command], capture_output=True, check=True).stdout
    assert subprocess.run([*starter, *line], check=True, capture_output=True, timeout=DEADLINE_S).stdout == here
