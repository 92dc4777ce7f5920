"""Starts and ends the command of `lock` or `elect`, by way of its guardian.  Windows cannot import this module.

A small process (lock_guardian.py) runs the command, and ends it with all its descendants when it gets SIGTERM or when
`lock` dies. `run_guarded` is cancelled when the lock is lost, and then sends that SIGTERM.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from commands import lock_guardian
from transport.errors import QuorateError
from transport.system.processes import ISOLATED_PYTHON

if TYPE_CHECKING:
    from quorate.lock import Lock

END_WAIT_S: Final = 5.0
"""When the lock is lost, the command and all its processes get SIGTERM, and after this many seconds SIGKILL."""


class CannotStartError(QuorateError):
    """The command under the lock cannot be run."""

    exit_code = 2


async def run_guarded(name: str, held: Lock, command: Sequence[str], ttl_s: float) -> int:
    """Run the command under its guardian. Returns its exit code, or 128 + N after signal N, as a shell does."""
    variables = {"QUORATE_LOCK_NAME": name, "QUORATE_LOCK_KEY": held.key, "QUORATE_LOCK_TOKEN": str(held.token)}
    # If the command cannot be started, this pipe brings the reason. An exit code could also be the command's own.
    errno_out, errno_in = os.pipe()
    try:
        try:
            process = _start_guardian(command, variables, ttl_s, errno_in)
        finally:
            os.close(errno_in)
        try:
            code = await asyncio.to_thread(process.wait)
        except asyncio.CancelledError:
            await _end(process)
            raise
        if error := os.read(errno_out, lock_guardian.ERRNO_BYTES_MAX):
            raise CannotStartError(f"cannot run {command[0]}: {os.strerror(int(error))}")
    finally:
        os.close(errno_out)
    return code if code >= 0 else 128 - code


def _start_guardian(
    command: Sequence[str], variables: Mapping[str, str], ttl_s: float, errno_fd: int
) -> subprocess.Popen[bytes]:
    # `orphan_s` is how long the command may take to end if this process is killed. The lease is renewed after each
    # third of its time, so at least two thirds are left then, and the command is gone before the lock is free.
    orphan_s = min(END_WAIT_S, ttl_s / 2)
    settings = (os.getpid(), errno_fd, END_WAIT_S, orphan_s)
    guardian = [sys.executable, *ISOLATED_PYTHON, lock_guardian.__file__, *map(str, settings)]
    # The guardian inherits the blocked signals, so an early Ctrl-C cannot kill it before it is ready.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, lock_guardian.HEARD)
    try:
        # We avoid asyncio's subprocess, because it warns if Ctrl-C has ended the process before `terminate` is called.
        return subprocess.Popen([*guardian, *command], env=os.environ | variables, pass_fds=[errno_fd])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


async def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    # Ctrl-Z may have stopped the guardian, which then handles SIGTERM only once it continues.
    process.send_signal(signal.SIGCONT)
    try:
        await asyncio.to_thread(process.wait)
    except asyncio.CancelledError:
        # We were cancelled again, as by a second Ctrl-C, so the command gets no more time.
        process.send_signal(lock_guardian.AT_ONCE)
        await asyncio.to_thread(process.wait)
        raise
