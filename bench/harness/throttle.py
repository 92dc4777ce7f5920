"""Limits processes to a share of a processor, as a container's quota does. It needs Linux, but no privileges.

A process is paused whenever it has used up its share. That is done by a process of its own, because a thread would have
to wait for the benchmark's other threads.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

_LOOK_S: Final = 0.01
_SAVED_MAX_S: Final = 0.01
"""An idle process can save up only so much processor time."""


def used_s(pid: int) -> float:
    """The processor time of a process. This is the clock of `clock_getcpuclockid`, which is finer than /proc."""
    return time.clock_gettime(~pid << 3 | 2)


@contextmanager
def throttled(pids: Sequence[int], share: float) -> Iterator[None]:
    """Give each process at most this share of a processor during the block."""
    line = [sys.executable, "-I", __file__, str(share), *map(str, pids)]
    # Linux may share the processors by session, and a throttle that comes late causes a long pause.
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as throttle:
        assert throttle.stdout is not None
        throttle.stdout.readline()
        yield
    if throttle.returncode:
        raise RuntimeError("the throttle has failed, perhaps because one of its processes has exited")


def _throttle_until_input_ends(pids: Sequence[int], share: float) -> None:
    allowed_s, before = {pid: used_s(pid) for pid in pids}, time.monotonic()
    is_paused = dict.fromkeys(pids, False)
    print("ready", flush=True)
    try:
        while not select.select([sys.stdin], [], [], _LOOK_S)[0]:
            now = time.monotonic()
            for pid in pids:
                spent_s = used_s(pid)
                allowed_s[pid] = min(allowed_s[pid] + share * (now - before), spent_s + _SAVED_MAX_S)
                if is_paused[pid] != (spent_s > allowed_s[pid]):
                    is_paused[pid] = not is_paused[pid]
                    os.kill(pid, signal.SIGSTOP if is_paused[pid] else signal.SIGCONT)
            before = now
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


if __name__ == "__main__":
    _throttle_until_input_ends([*map(int, sys.argv[2:])], float(sys.argv[1]))
