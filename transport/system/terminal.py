"""Single keys from a terminal.  Windows has no termios, and its select() takes only sockets."""

import os
import select
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Final

from transport.system import IS_WINDOWS

_KEY_POLL_S: Final = 0.05


@contextmanager
def single_keys() -> Iterator[None]:
    """Let keys arrive without Enter, and without their echo."""
    if IS_WINDOWS or not sys.stdin.isatty():
        yield
        return
    termios = import_module("termios")
    before = termios.tcgetattr(sys.stdin)
    import_module("tty").setcbreak(sys.stdin)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def read_keys(within_s: float) -> bytes:
    """The next keys that are pressed; none if the time is over first, as it always is without a terminal."""
    if not sys.stdin.isatty():
        time.sleep(within_s)
    elif IS_WINDOWS:
        console, deadline = import_module("msvcrt"), time.monotonic() + within_s
        while time.monotonic() < deadline:
            if console.kbhit():
                return bytes(console.getch())
            time.sleep(_KEY_POLL_S)
    elif select.select([sys.stdin], [], [], within_s)[0]:
        return os.read(sys.stdin.fileno(), 64)
    return b""
