"""A shell for pages whose reader starts several servers on one machine, by hand or with `cluster up`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.command import COMMAND_TIMEOUT_S, PATIENCE_S, environment
from tests.support.waiting import wait_until


class Shell:
    """A shell in a folder, with the tests' environment activated.

    places: the addresses of the page, and the test's own ones that replace them.  `127.0.0.1:7946` must be among them.
    """

    def __init__(self, folder: Path, places: Mapping[str, str]) -> None:
        self.folder = folder
        self._places = places
        self.environment = environment(
            {
                "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
                "QUORATE_ADDRESS": places["127.0.0.1:7946"],
                "QUORATE_TIMEOUT": str(PATIENCE_S),
            }
        )

    def here(self, text: str) -> str:
        """The text with the test's addresses."""
        return re.sub("|".join(map(re.escape, self._places)), lambda found: self._places[found[0]], text)

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run a line once."""
        return subprocess.run(
            ["bash", "-c", self.here(line)],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )

    def until(self, line: str, pattern: str = "") -> None:
        """Type a line until it succeeds and prints the pattern: a reader is slower than a test."""

        def succeeds() -> bool:
            done = self.run(line)
            print(f"$ {line}\n{done.stdout}{done.stderr}")
            return done.returncode == 0 and any(
                re.search(pattern, text, re.DOTALL) for text in (done.stdout, done.stderr)
            )

        wait_until(f"`{line}` prints {pattern!r}", succeeds)
