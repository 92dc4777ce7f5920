"""A clock for a group of processes that moves only while all of them wait (idle_clock.c). It needs Linux and glibc.

To these processes, work takes no time. So their timers fire equally often in every run, however much valgrind or a busy
machine slows them down, and no election or request times out because a process is slow.
"""

from __future__ import annotations

import ctypes
import mmap
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Final

STEP_NS: Final = 10_000_000
LONG_STEP_NS: Final = 50_000_000
"""The step of `advance`. It is shorter than a heartbeat, so no heartbeat is left out."""
PATIENCE_S: Final = 120
"""How long `during` waits by this clock."""
_LOOK_S: Final = 0.01
_IDLE_LOOKS: Final = 3
"""Together they last longer than a slice of idle_clock.c, so every process has seen the last step."""
_SOURCE: Final = Path(__file__).with_suffix(".c")


class IdleClock:
    """The clock of the processes that have `variables` in their environment. You add their ids to `pids`."""

    def __init__(self, folder: Path) -> None:
        library, file = folder / "idle_clock.so", folder / "idle_clock"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, _SOURCE, "-ldl", "-pthread"], check=True)
        file.write_bytes(struct.pack("qqq", time.monotonic_ns(), time.time_ns(), 0))
        with file.open("r+b") as opened:
            self._passed_ns = ctypes.c_int64.from_buffer(mmap.mmap(opened.fileno(), 0), struct.calcsize("qq"))
        self.variables = {"LD_PRELOAD": str(library), "IDLE_CLOCK": str(file)}
        self.pids: list[int] = []

    def advance(self, seconds: float) -> None:
        """Let so much time pass, and return when the processes have done all that was due in that time."""
        for left_ns in range(round(seconds * 1e9), 0, -LONG_STEP_NS):
            self._wait_until_idle()
            self._passed_ns.value += min(left_ns, LONG_STEP_NS)
        self._wait_until_idle()

    def during[T](self, work: Callable[[], T]) -> T:
        """Call a function that waits for the processes, and let time pass whenever they wait too."""
        result: Future[T] = Future()

        def call() -> None:
            try:
                result.set_result(work())
            except BaseException as error:
                result.set_exception(error)

        caller = threading.Thread(target=call, daemon=True)
        caller.start()
        for _ in range(PATIENCE_S * 10**9 // STEP_NS):
            self._wait_until_idle(Path(f"/proc/self/task/{caller.native_id}"))
            if result.done():
                return result.result()
            self._passed_ns.value += STEP_NS
        raise TimeoutError(f"the processes have waited for {PATIENCE_S} s by their clock, and the work is not done")

    def _wait_until_idle(self, *other_threads: Path) -> None:
        looks = 0
        while looks < _IDLE_LOOKS:
            time.sleep(_LOOK_S)
            is_busy = any(map(_is_busy, self._threads())) or any(map(_is_busy, other_threads))
            looks = 0 if is_busy else looks + 1

    def _threads(self) -> Iterator[Path]:
        for pid in self.pids:
            with suppress(FileNotFoundError):
                yield from Path(f"/proc/{pid}/task").iterdir()


def _is_busy(thread: Path) -> bool:
    """Whether a thread runs, waits for a processor, or waits for the disk."""
    try:
        return (thread / "stat").read_bytes().rpartition(b") ")[2].startswith((b"R", b"D"))
    except FileNotFoundError, ProcessLookupError:
        return False
