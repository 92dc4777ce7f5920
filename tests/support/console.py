"""The live console, as a user sees it in a terminal."""

from __future__ import annotations

import fcntl
import os
import re
import select
import struct
import subprocess
import termios
from contextlib import suppress

from tests.support.command import COMMAND_TIMEOUT_S
from tests.support.shell import Shell
from tests.support.waiting import wait_until
from tests.unit.actors.edge.console.telnet import CURSOR_ASKED, CURSOR_AT_TOP, ESCAPES

PROMPT = r"\S+ >>>"


class Terminal:
    """A command in a pseudo-terminal."""

    def __init__(self, shell: Shell, line: str) -> None:
        self._screen, device = os.openpty()
        fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("4H", 50, 200, 0, 0))
        self.process = subprocess.Popen(
            ["bash", "-c", f"exec {shell.here(line)}"],
            cwd=shell.folder,
            env=shell.environment | {"TERM": "xterm"},
            stdin=device,
            stdout=device,
            stderr=device,
        )
        os.close(device)
        self._read_until(PROMPT)

    def leave(self, line: str) -> int:
        """Type a line that ends the command; returns its exit code."""
        os.write(self._screen, f"{line}\r".encode())
        with suppress(OSError):  # the terminal's end
            self._read_until(r"(?!)")
        return self.process.wait(COMMAND_TIMEOUT_S)

    def answer(self, line: str) -> str:
        """Type a line; returns the screen up to the next prompt."""
        os.write(self._screen, f"{line}\r".encode())
        shown = self._read_until(rf"\n[^\n]*\w[^\n]*\n.*{PROMPT}")
        print(shown)
        return shown

    def _read_until(self, pattern: str) -> str:
        read = b""
        while not re.search(pattern, shown := ESCAPES.sub("", read.decode("utf-8", "replace")), re.DOTALL):
            assert select.select([self._screen], [], [], COMMAND_TIMEOUT_S)[0], shown
            part = os.read(self._screen, 65_536)
            os.write(self._screen, CURSOR_AT_TOP * part.count(CURSOR_ASKED))
            read += part
        return shown

    def until(self, line: str, pattern: str) -> None:
        """Type a line until its answer has the pattern."""
        wait_until(f"`{line}` shows {pattern!r}", lambda: re.search(pattern, self.answer(line), re.DOTALL))

    def close(self) -> None:
        """End the command, if it still runs."""
        self.process.kill()
        self.process.wait()
        os.close(self._screen)
