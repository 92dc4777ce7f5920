"""What event loops can wait for.

Linux has epoll.  macOS has kqueue, which a forked child does not inherit.  Windows has only select(), for sockets
alone, and its default loop has neither `add_reader` nor `add_signal_handler`.

This module hides those differences. For example, `add_reader` falls back on a thread that waits for the sockets.
"""

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from transport.system.greenlets import original
from transport.system.selecting import find_original, wait_for_sockets

_LOOK_S: Final = 1.0
"""How often a reader thread looks whether its loop was closed."""
_RETRY_S: Final = 0.001


def epoll_selector() -> type[Any] | None:
    """The selector class of epoll, where the system has it."""
    found: type[Any] | None = find_original("selectors", "EpollSelector")
    return found


def portable_selector() -> type[Any]:
    """A selector class that keeps nothing in the kernel, so that a fork shares nothing of it.

    Unlike with epoll, a wait that is under way does not notice sockets that are registered meanwhile.
    """
    if poll := find_original("select", "poll"):
        return type("Selector", (original("selectors", "PollSelector"),), {"_selector_cls": poll})

    # Without poll(), as on Windows, use select(). Windows reports a failed connect in the third list.
    def select(_: object, readers: Any, writers: Any, _failed: object, timeout: float | None) -> Any:
        readable, writable, failed = original("select", "select")(list(readers), list(writers), list(writers), timeout)
        return readable, writable + failed, []

    return type("Selector", (original("selectors", "SelectSelector"),), {"_select": select})


def renew_epoll(selector: Any) -> bool:
    """In a forked child: give a selector an empty epoll of its own, under the same number.  False if it has none."""
    epoll = epoll_selector()
    if epoll is None or not isinstance(selector, epoll):
        return False
    with original("select", "epoll")() as own:
        os.dup2(own.fileno(), selector.fileno(), inheritable=False)
    return True


def on_signal(number: int, callback: Callable[..., object], *arguments: object) -> None:
    """Have the running loop call back for a signal. The handler is never removed, so this is for shell commands."""
    loop = asyncio.get_running_loop()

    def handle(*_: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(callback, *arguments)

    try:
        loop.add_signal_handler(number, callback, *arguments)
    except NotImplementedError:
        signal.signal(number, handle)


def add_reader(loop: asyncio.AbstractEventLoop, fd: int, callback: Callable[[], object]) -> None:
    """Have a loop of any kind call back while a socket is readable.  The callback may find nothing to read."""
    try:
        loop.add_reader(fd, callback)
    except NotImplementedError:
        if loop not in _reader_threads:
            _reader_threads[loop] = _ReaderThread(loop)
        _reader_threads[loop].add(fd, callback)


def remove_reader(loop: asyncio.AbstractEventLoop, fd: int) -> None:
    """Undo `add_reader`.  The socket may be closed at once."""
    if thread := _reader_threads.get(loop):
        thread.remove(fd)
    else:
        with suppress(NotImplementedError):  # the thread has ended with its loop
            loop.remove_reader(fd)


class _ReaderThread:
    """Waits for sockets on behalf of a loop that has no `add_reader`, and ends when the last socket is removed.

    The thread only waits, and reads nothing.  The callbacks run on the loop, and the thread waits again after them.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: dict[int, Callable[[], object]] = {}
        self._is_over = False
        # A byte that is sent on `_button` makes `_bell` readable, which wakes the thread.
        self._bell, self._button = original("socket", "socketpair")()
        self._button.setblocking(False)
        self._served = original("_thread", "allocate_lock")()
        """The loop releases this lock when it has run the callbacks."""
        self._served.acquire()
        original("_thread", "start_new_thread")(self._run, ())

    def add(self, fd: int, callback: Callable[[], object]) -> None:
        self._callbacks[fd] = callback
        self._ring()

    def remove(self, fd: int) -> None:
        self._callbacks.pop(fd, None)
        if self._callbacks:
            self._ring()
        else:
            self._end()

    def _ring(self) -> None:
        with suppress(OSError):  # it is ringing already
            self._button.send(b"\0")

    def _end(self) -> None:
        self._is_over = True
        _reader_threads.pop(self._loop, None)
        self._button.close()  # which rings the bell

    def _run(self) -> None:
        bell = self._bell.fileno()
        with self._bell:
            while not self._is_over:
                if self._loop.is_closed():
                    self._end()
                    return
                try:
                    ready = wait_for_sockets([bell, *self._callbacks.copy()], [], _LOOK_S)
                    if bell in ready:
                        ready.remove(bell)
                        self._bell.recv(4096)
                except OSError:  # a socket was removed and closed just now
                    original("time", "sleep")(_RETRY_S)
                    continue
                if ready:
                    self._hand_over(ready)

    def _hand_over(self, ready: list[int]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._serve, ready)
        while not (self._is_over or self._loop.is_closed() or self._served.acquire(timeout=_LOOK_S)):
            pass

    def _serve(self, ready: list[int]) -> None:
        try:
            for fd in ready:
                if callback := self._callbacks.get(fd):
                    callback()
        finally:
            self._served.release()


_reader_threads: dict[asyncio.AbstractEventLoop, _ReaderThread] = {}
