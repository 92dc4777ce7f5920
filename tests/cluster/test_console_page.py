"""A reader follows docs/how-to/console.md: a local cluster, its console, a killed actor, a killed server."""

from __future__ import annotations

import fcntl
import os
import re
import select
import struct
import subprocess
import termios
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from tests.ports import PortBlock
from tests.support.command import COMMAND_TIMEOUT_S, ROOT
from tests.support.pages import blocks
from tests.support.shell import Shell
from tests.support.waiting import wait_until
from tests.unit.actors.console.telnet import CURSOR_ASKED, CURSOR_AT_TOP, ESCAPES

pytestmark = pytest.mark.cluster

PAGE = "docs/how-to/console.md"
PROMPT = "server-0 >>>"


class Terminal:
    """A command in a pseudo-terminal."""

    def __init__(self, shell: Shell, line: str) -> None:
        self._screen, device = os.openpty()
        fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("4H", 50, 200, 0, 0))
        self.process = subprocess.Popen(
            ["bash", "-c", f"exec {line}"],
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


def steps(shell: Shell) -> Iterator[tuple[str, str, str]]:
    """Each prompt of the page, the line typed there, and a pattern for the first three words of each line it shows."""
    for block in blocks(PAGE):
        for prompt, line, shown in re.findall(
            rf"^(\$|{PROMPT}) (.+)\n((?:(?!\$|{PROMPT}).*\n)*)", block.text, re.MULTILINE
        ):
            rows = [row.replace("…", "").split()[:3] for row in shell.here(shown).splitlines()]
            yield prompt, line, ".*".join(r"\s+".join(map(re.escape, row)) for row in rows if row)


@pytest.mark.slow
def test_the_page_from_top_to_bottom(tmp_path: Path) -> None:
    """Every line succeeds and shows what the page shows.  The console has every command of the page's table."""
    table = (ROOT / PAGE).read_text("utf-8").partition("| In the console |")[2]
    listed = re.findall(r"`([\w-]+)", " ".join(re.findall(r"^\| (.+?) \|", table, re.MULTILINE)))
    with ExitStack() as stack:
        first = stack.enter_context(closing(PortBlock())).first
        shell = Shell(tmp_path, {f"127.0.0.1:{7946 + step}": f"127.0.0.1:{first + step}" for step in (0, 10, 20)})
        stack.callback(shell.run, "quorate cluster down")
        for prompt, line, shown in steps(shell):
            if line == "quorate console":
                console = stack.enter_context(closing(Terminal(shell, line)))
                console.until("help", "".join(rf"(?=.*\n +{name} )" for name in listed))
            elif line == "exit":
                assert console.leave(line) == 0
            elif prompt == PROMPT:
                # On a busy machine a kill may be done although its answer came too late.
                console.until(line, f"{shown}|is now incarnation 2")
            else:
                shell.until(f"{line} --base-port {first}" if "cluster up" in line else line, shown)
