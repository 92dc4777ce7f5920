"""Measures the long turns of a server's event loop from inside: how long each took, and what the time went to.

A turn is all that the loop does between two looks at its sockets. The server is in bench/adapters/watched_server.py.

A long turn on a busy machine need not be due to the server.  So each stall says how much of it the loop's thread was
computing (``cpu_ms``) and how much it was ready to run and had no processor
(``queued_ms``, from the kernel); the rest it waited for the disk or for the interpreter's lock.
"""

from __future__ import annotations

import gc
import os
import selectors
import signal
import time
import traceback
from collections import defaultdict
from math import inf
from pathlib import Path
from types import FrameType

import msgspec

NOTED_FROM_S = 0.005
"""Stalls shorter than this are not written down."""
_SAMPLE_EVERY_S = 0.005


class Stall(msgspec.Struct, frozen=True):
    """One long turn.

    at: its end, by the machine's monotonic clock, which all processes share.
    collector_ms: the part of `cpu_ms` that went to the garbage collector.
    stacks: the milliseconds of each stack that was sampled. A stack has a line for each call, the innermost last.
    """

    at: float
    wall_ms: float
    cpu_ms: float
    queued_ms: float
    collector_ms: float = 0.0
    stacks: dict[str, float] = {}


class StallProbe(selectors.DefaultSelector):
    """A selector for an event loop that notes the loop's stalls in a file, a JSON object a line."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._out = path.open("ab", buffering=0)
        self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._began = time.monotonic()
        self._cpu_s = self._sampled_s = time.thread_time()
        self._queued_s = self._queued_so_far_s()
        self._collector_s = self._collector_began_s = 0.0
        self._stacks: defaultdict[str, float] = defaultdict(float)
        gc.callbacks.append(self._time_collector)

    def sample_stacks(self) -> None:
        """Also note where the time of each stall goes. This slows the loop by a few percent."""
        signal.signal(signal.SIGPROF, self._sample)
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_EVERY_S, _SAMPLE_EVERY_S)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """End one turn, wait for the sockets, and begin the next turn."""
        now, cpu_s, queued_s = time.monotonic(), time.thread_time(), self._queued_so_far_s()
        # The wait for a processor after a wake-up comes before the turn, but it delays the turn's work all the same.
        spent_s = now - self._began, cpu_s - self._cpu_s, queued_s - self._queued_s, self._collector_s
        stacks, self._stacks = self._stacks, defaultdict(float)
        if max(spent_s) >= NOTED_FROM_S:
            wall_ms, cpu_ms, queued_ms, collector_ms = (1000 * one for one in spent_s)
            self._out.write(msgspec.json.encode(Stall(now, wall_ms, cpu_ms, queued_ms, collector_ms, stacks)) + b"\n")
        self._cpu_s, self._sampled_s, self._queued_s, self._collector_s = cpu_s, cpu_s, queued_s, 0.0
        ready = super().select(timeout)
        self._began = time.monotonic()
        return ready

    def close(self) -> None:
        """Note nothing more."""
        signal.setitimer(signal.ITIMER_PROF, 0)
        gc.callbacks.remove(self._time_collector)
        os.close(self._schedstat)
        self._out.close()
        super().close()

    def _queued_so_far_s(self) -> float:
        return int(os.pread(self._schedstat, 64, 0).split()[1]) / 1e9

    def _time_collector(self, phase: str, _: object) -> None:
        # A collection in another thread may begin in one turn of the loop and end in the next.
        if phase == "start":
            self._collector_began_s = time.thread_time()
        else:
            self._collector_s += time.thread_time() - self._collector_began_s

    def _sample(self, _: int, frame: FrameType | None) -> None:
        # A handler cannot run during a call of C code, so a sample counts for all the time since the last sample.
        before_s, self._sampled_s = self._sampled_s, time.thread_time()
        calls = [f"{one.f_code.co_filename} {one.f_code.co_name}" for one, _ in traceback.walk_stack(frame)]
        self._stacks["\n".join(reversed(calls))] += 1000 * (self._sampled_s - before_s)


def read_stalls(path: Path, since: float = -inf) -> list[Stall]:
    """The stalls noted since a time."""
    if not path.exists():
        return []
    # The last line may not be whole yet: its writer may have been killed.
    lines = path.read_bytes().split(b"\n")[:-1]
    stalls = (msgspec.json.decode(line, type=Stall) for line in lines)
    return [stall for stall in stalls if stall.at >= since]
