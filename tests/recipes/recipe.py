"""A recipe of the docs as a reader has it: the program in a file, the command lines typed beside it."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.command import ROOT, environment
from tests.support.pages import changed
from tests.support.waiting import DEADLINE_S, wait_until

COMMAND_TIMEOUT_S = 120
FRAMEWORKS = "tests/recipes/programs/frameworks.md"
"""The recipes that the manual describes without showing them."""


class Shell:
    """A new folder in which command lines are typed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._log = folder / "log"
        folder.mkdir()

    @property
    def log(self) -> str:
        """What `running` has printed so far."""
        return self._log.read_text("utf-8")

    def said(self, line: str) -> str:
        """What a command line prints, and "" when it fails."""
        done = subprocess.run(
            ["sh", "-c", line],
            cwd=self._folder,
            env=self._environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=COMMAND_TIMEOUT_S,
            text=True,
            check=False,
        )
        return done.stdout if done.returncode == 0 else ""

    def wait_said(self, line: str, expected: str) -> None:
        """Type a command line until it prints what the page shows: what it asks may be starting still."""
        wait_until(f"{line} prints {expected}", lambda: self.said(line).strip() == expected.strip())

    @contextmanager
    def running(self, line: str) -> Iterator[subprocess.Popen[bytes]]:
        """A command that runs until it is stopped, in order: it and all its processes have to end by that."""
        process = self.start(line)
        try:
            yield process
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
                assert process.wait(DEADLINE_S) in (0, -signal.SIGTERM), self.log
        except BaseException:
            print(self.log)
            raise
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def start(self, line: str) -> subprocess.Popen[bytes]:
        """A command in a session of its own, which is the caller's to end."""
        with self._log.open("ab") as log:
            return subprocess.Popen(
                ["sh", "-c", f"exec {line}"],
                cwd=self._folder,
                env=self._environment(),
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _environment(self) -> dict[str, str]:
        programs = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        return environment({"PATH": programs, "HOME": str(self._folder), "PYTHONUNBUFFERED": "1"})


class Recipe(Shell):
    """One section of a page, in a folder of its own; `changes` are made to its programs and its command lines.

    lines: the command lines, each with what the page shows below it.  parts: what the page has to put into the program
    instead of what it has under the same name.
    """

    def __init__(self, heading: str, folder: Path, changes: Mapping[str, str], page: str) -> None:
        text = re.split(r"\n##+ ", (ROOT / page).read_text("utf-8").partition(f"# {heading}\n")[2])[0]
        if example := re.search(r"\.\./examples/(\w+\.py)", text):
            text += f"\n```python\n# {example[1]}\n{(ROOT / 'examples' / example[1]).read_text('utf-8')}```\n"
        for old in changes:
            assert old in text, f"{heading} has no {old}"
        text = changed(text, changes)
        program, *self.parts = re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
        (console,) = re.findall(r"^```console\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
        self.lines = re.findall(r"^\$ (.+)\n((?:[^$].*\n)*)", console, re.MULTILINE)
        super().__init__(folder)
        self._program = folder / program.split()[1]
        self._program.write_text(program, "utf-8")

    def put_in(self, part: str) -> None:
        """Put a function of the page in the place of the program's own."""
        program = self._program.read_text("utf-8")
        first, definition, *_ = part.splitlines()
        own = program[program.index(f"{first}\n{definition}") :].partition("\n\n\n")[0]
        self._program.write_text(program.replace(own, part.rstrip("\n")), "utf-8")
