"""Writes to stdout and stderr from a thread, so that a stuck reader or disk stops no loop.

O_NONBLOCK cannot do that, because files ignore it, and the application that shares the pipe would get it too.  The
thread writes directly to the descriptor.  If it used Python's stream, it might hold that stream's lock during a fork or
at the exit.  The thread lives only while there is something to write.

`write` adds a text to a backlog, starts the thread if there is none, and waits briefly for it. If the reader falls
behind, the oldest lines are dropped, and a warning later says how many. The lines of the audit log, which record
operators' changes, have a separate backlog. At the exit, `drain` waits for the rest.
"""

import atexit
import io
import os
import select
import signal
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from math import inf
from typing import Any, Final, TextIO

from transport.system import IS_WINDOWS
from transport.system.greenlets import original

BACKLOG_BYTES_MAX: Final = 1 << 20
"""The limit on unwritten output.  The audit has as much again, so that other lines cannot push it out."""
EXIT_S: Final = 1.0
"""How long the end of the process waits for the reader."""
HANDOFF_S: Final = 0.05
HANDOFF_EVERY_S: Final = 5.0
"""In each period of this length, all writers together wait at most HANDOFF_S for the thread.

So if the reader keeps up, a line is written before the server acts on it, and a kill loses no line.
"""
_LAST_BYTES: Final = 4096
"""How much of the ordinary backlog `skip_to_end` keeps."""
_ATOMIC_BYTES: Final[int] = getattr(select, "PIPE_BUF", 512)
_POLL_S: Final = 0.005


class _UnwrittenTexts:
    """Unwritten texts, each with its number in the order of all writes."""

    def __init__(self) -> None:
        self.texts: deque[tuple[int, bytes]] = deque()
        self.size = 0

    def add(self, number: int, text: bytes) -> None:
        self.texts.append((number, text))
        self.size += sys.getsizeof(text)

    def take(self) -> bytes:
        _, text = self.texts.popleft()
        self.size -= sys.getsizeof(text)
        return text


class OutputSpool:
    """The output of one descriptor.  It drops its oldest lines when the reader falls too far behind."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.format_warning: Callable[[str], str] = str
        """Makes the line that tells the reader of dropped lines."""
        self.on_error: Callable[[OSError], object] = lambda _error: None
        self.exit_by = inf
        """When the process must have ended, by `time.monotonic`."""
        self._reset()

    def _reset(self) -> None:
        self.dropped = 0
        """The lines that found no room, or that the system has refused."""
        self._told = 0
        """How many of the dropped lines a warning has reported."""
        self._ordinary, self._audit, self._numbers = _UnwrittenTexts(), _UnwrittenTexts(), count()
        # Reentrant, since destructors and signal handlers log too.
        self._lock = original("_thread", "RLock")()
        self._is_writing = False
        """Whether somebody is emptying the backlogs, and so will also write a text that is added now."""
        self._handoff_s, self._period_ends = 0.0, -inf
        """How long writers may still wait for the thread in this period, and when the period ends."""
        self._pid = os.getpid()

    @property
    def is_busy(self) -> bool:
        """Whether this process has output that is not written yet."""
        return self._is_writing and self._pid == os.getpid()

    def write(self, text: bytes, *, is_audit: bool = False) -> None:
        """Have lines written, in the order of the calls."""
        if self._pid != os.getpid():  # The backlog and the thread are the parent's.
            self._reset()
        if sys.is_finalizing():
            self._write_without_thread(text)
            return
        backlog = self._audit if is_audit else self._ordinary
        with self._lock:
            backlog.add(next(self._numbers), text)
            self._trim(backlog, BACKLOG_BYTES_MAX)
            if self._is_writing:
                return
            self._is_writing = True
        self._hand_off()

    def skip_to_end(self) -> None:
        """Drop all but the audit and the last lines."""
        with self._lock:
            self._trim(self._ordinary, _LAST_BYTES)

    def _trim(self, backlog: _UnwrittenTexts, size: int) -> None:
        """Drop the oldest texts until the backlog fits into `size`. The newest text always stays."""
        while backlog.size > size and len(backlog.texts) > 1:
            self._drop(backlog.take())

    def _drop(self, text: bytes) -> None:
        self.dropped += text.count(b"\n")

    def _hand_off(self) -> None:
        """Start the thread, and wait until it has written everything or this period's time for waiting is used up."""
        done = original("_thread", "allocate_lock")()
        done.acquire()
        try:
            original("_thread", "start_new_thread")(self._run, (done,))
        except RuntimeError:  # The process is at its limit of threads, or about to end.
            while text := self._take():
                self._write_without_thread(text)
            return
        if (now := time.monotonic()) >= self._period_ends:
            self._handoff_s, self._period_ends = HANDOFF_S, now + HANDOFF_EVERY_S
        done.acquire(timeout=max(self._handoff_s, 0))
        self._handoff_s -= time.monotonic() - now

    def _take(self) -> bytes:
        """Take the oldest texts, up to the size that a pipe writes atomically. If there are none, end `_is_writing`."""
        batch = b""
        with self._lock:
            while backlogs := [backlog for backlog in (self._ordinary, self._audit) if backlog.texts]:
                oldest = min(backlogs, key=lambda one: one.texts[0])
                if batch and len(batch) + len(oldest.texts[0][1]) > _ATOMIC_BYTES:
                    break
                batch += oldest.take()
            self._is_writing = bool(batch)
        return batch

    def _run(self, done: Any) -> None:
        # A write must not end the process, nor suspend a background job.
        if sys.platform != "win32":
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGPIPE, signal.SIGTTOU})
        while text := self._take():
            try:
                if untold := self.dropped - self._told:
                    warning = self.format_warning(f"{untold} lines were dropped: the output was stuck, slow or failing")
                    self._write_all(f"{warning}\n".encode())
                    self._told += untold
                self._write_all(text)
            except OSError as error:
                self._drop(text)
                self.on_error(error)
        done.release()

    def _write_all(self, text: bytes) -> None:
        while text:
            try:
                text = text[os.write(self.descriptor, text) :]
            except BlockingIOError:  # Another process has set O_NONBLOCK.
                original("select", "select")([], [self.descriptor], [])

    def _write_without_thread(self, text: bytes) -> None:
        """Write as much as the descriptor takes without blocking, and drop the rest."""
        with suppress(OSError):
            while text and select.select([], [self.descriptor], [], 0)[1]:
                text = text[os.write(self.descriptor, text[:_ATOMIC_BYTES]) :]
        self._drop(text)


STDOUT: Final = OutputSpool(1)
STDERR: Final = OutputSpool(2)


class _SpoolFile(io.RawIOBase):
    """A spool as a raw file, so that a `TextIOWrapper` around it can replace `sys.stdout` or `sys.stderr`."""

    def __init__(self, spool: OutputSpool) -> None:
        self._spool = spool
        self.name = spool.descriptor

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._spool.descriptor

    def isatty(self) -> bool:
        return os.isatty(self.fileno())

    def write(self, data: Any) -> int:
        self._spool.write(text := bytes(data))
        return len(text)


def is_plain_stream(stream: object, spool: OutputSpool) -> bool:
    """Whether a stream only writes to the spool's descriptor.  A program may have put its own object there."""
    try:
        # On Windows the stream also translates line ends and the console's characters.
        return not IS_WINDOWS and type(stream) is io.TextIOWrapper and stream.fileno() == spool.descriptor
    except ValueError:  # It is closed, or has no descriptor.
        return False


def spool_streams() -> None:
    """Send all that is printed from now on through the spools.  Only for a process that is Quorate's own."""
    sys.stdout, sys.stderr = _spooled(sys.stdout, STDOUT), _spooled(sys.stderr, STDERR)


def _spooled(stream: TextIO, spool: OutputSpool) -> TextIO:
    if not is_plain_stream(stream, spool):
        return stream
    return io.TextIOWrapper(_SpoolFile(spool), stream.encoding, stream.errors, line_buffering=True)


@atexit.register
def drain() -> None:
    """Wait for the last lines, at most EXIT_S.  After half of that, older lines make way for them."""
    began = time.monotonic()
    for spool in (STDERR, STDOUT):
        limit_s = min(EXIT_S, max(spool.exit_by - began, HANDOFF_S))
        while spool.is_busy and (waited_s := time.monotonic() - began) < limit_s:
            if waited_s > limit_s / 2:
                spool.skip_to_end()
            time.sleep(_POLL_S)
