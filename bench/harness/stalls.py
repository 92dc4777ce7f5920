"""What stops the event loop of a running server, measured inside it: how long, and what the time went to.

What lives here: a tick every few milliseconds that notes when it comes late, and
reading the notes from outside.  What does not: the server (bench/adapters/watched_server.py).

A late tick on a busy machine need not be due to the server.  So each stall says how much of it the loop's thread was
computing (``cpu_ms``) and how much it was ready to run and had no processor
(``queued_ms``, from the kernel); the rest it waited for the disk or for the interpreter's lock.
"""

from __future__ import annotations

import asyncio
import os
import time
from math import inf
from pathlib import Path

import msgspec

TICK_S = 0.002
NOTED_FROM_S = 0.015
"""Stalls shorter than this are not written down."""


class Stall(msgspec.Struct, frozen=True):
    """at: its end, by the machine's monotonic clock, which all processes share."""

    at: float
    wall_ms: float
    cpu_ms: float
    queued_ms: float


class StallProbe:
    """Notes stalls of the running loop in a file, a JSON object a line."""

    def __init__(self, path: Path) -> None:
        self._loop = asyncio.get_running_loop()
        self._out = path.open("ab", buffering=0)
        self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._last = self._reading()
        self._timer = self._loop.call_later(TICK_S, self._tick)

    def close(self) -> None:
        """Note nothing more."""
        self._timer.cancel()
        os.close(self._schedstat)
        self._out.close()

    def _reading(self) -> tuple[float, float, float]:
        queued_ns = int(os.pread(self._schedstat, 64, 0).split()[1])
        return time.monotonic(), time.thread_time(), queued_ns / 1e9

    def _tick(self) -> None:
        reading = self._reading()
        wall_s, cpu_s, queued_s = (now - before for now, before in zip(reading, self._last, strict=True))
        if wall_s - TICK_S >= NOTED_FROM_S:
            stall = Stall(reading[0], 1000 * (wall_s - TICK_S), 1000 * cpu_s, 1000 * queued_s)
            self._out.write(msgspec.json.encode(stall) + b"\n")
        self._last = self._reading()
        self._timer = self._loop.call_later(TICK_S, self._tick)


def read_stalls(path: Path, since: float = -inf) -> list[Stall]:
    """The stalls noted since a time."""
    if not path.exists():
        return []
    # The last line may not be whole yet: its writer may have been killed.
    lines = path.read_bytes().split(b"\n")[:-1]
    stalls = (msgspec.json.decode(line, type=Stall) for line in lines)
    return [stall for stall in stalls if stall.at >= since]
