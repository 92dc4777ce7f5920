"""A reader's terminal, in which lines of the docs reach the servers of a test and nothing else."""

from __future__ import annotations

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.command import COMMAND_TIMEOUT_S, PATIENCE_S, environment
from tests.support.waiting import DEADLINE_S, wait_until

ADDRESS = re.compile(r"\b(?:10\.0\.0\.(\d)|127\.0\.0\.1|0\.0\.0\.0):(7946|7947|2379)\b")
OFFSETS = {"7946": 0, "7947": 1, "2379": 6}
"""Where a server of a `Cluster` has each of the usual ports."""


class Terminal:
    """A folder and a shell's variables. The docs' host 10.0.0.N is the cluster's Nth server, loopback its first."""

    def __init__(self, folder: Path, cluster: Cluster) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self._cluster = cluster
        self._log = folder / "terminal.log"
        self._log.touch()
        first = self.local("127.0.0.1:7946")
        self.variables = environment(
            {
                "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
                "HOME": str(folder),
                "PYTHONUNBUFFERED": "1",
                "QUORATE_TIMEOUT": str(PATIENCE_S),
                # A line that names no address must not reach the default port, which is not the test's.
                "QUORATE_ADDRESS": first,
                "QUORATE_BIND": first,
            }
        )

    @property
    def log(self) -> str:
        """What the commands of `running` have printed."""
        return self._log.read_text("utf-8")

    def local(self, text: str) -> str:
        """The text with the test's addresses in place of the examples."""
        text = ADDRESS.sub(
            lambda found: f"127.0.0.1:{self._cluster.port(int(found[1] or 1) - 1) + OFFSETS[found[2]]}", text
        )
        assert not re.search(r"\b10\.0\.0\.|:(79\d\d|2379|8000)\b", text), f"an example address is left in: {text}"
        assert "etcdctl" not in text or "--endpoints" in text, f"etcdctl would dial its default address: {text}"
        return text

    def type(self, *lines: str, code: int = 0, answer: str | None = None) -> str:
        """Run lines that end with this exit code, and return what the last one prints. Their variables stay set.

        answer: what the reader types when asked.
        """
        printed = ""
        saved = self.folder / "variables"
        for line in lines:
            with _keyboard(answer) as stdin:
                done = subprocess.run(
                    ["bash", "-aec", f"{self.local(line)}\nenv -0 >{saved}"],
                    cwd=self.folder,
                    env=self.variables,
                    stdin=stdin,
                    capture_output=True,
                    text=True,
                    timeout=COMMAND_TIMEOUT_S,
                    check=False,
                )
            assert done.returncode == code, f"$ {line}\n{done.stdout}{done.stderr}"
            if code == 0:
                self.variables = dict(one.split("=", 1) for one in saved.read_text().split("\0") if one)
            printed = done.stdout
        return printed

    def succeeds(self, line: str) -> str:
        """Type a line until it succeeds: what it asks may still be starting. Returns what it printed that time."""
        kept = self.folder / "printed"
        attempt = f"if {{ {line}; }} >{kept}; then cat {kept}; echo; fi"
        return wait_until(line, lambda: self.type(attempt)).removesuffix("\n")

    @contextmanager
    def running(self, line: str) -> Iterator[subprocess.Popen[bytes]]:
        """A command that runs until it is stopped. SIGTERM has to end it."""
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {self.local(line)}"],
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
            process.terminate()
            process.wait(DEADLINE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(self.log)

    @contextmanager
    def serving(self, line: str) -> Iterator[None]:
        """A line with `quorate start`, once its server is ready."""
        bind = re.search(r"--bind (\S+)", line)
        with self.running(line) as server:
            ready = f"quorate health --ready --address {bind[1] if bind else '$QUORATE_BIND'}"
            wait_until(ready, lambda: server.poll() is not None or self.type(f"{ready} >&2 && echo ready || :"))
            assert server.poll() is None, line
            yield
        assert server.returncode == 0, line


@contextmanager
def _keyboard(answer: str | None) -> Iterator[int]:
    """A command's stdin: a terminal at which the answer was typed, or nothing."""
    if answer is None:
        yield subprocess.DEVNULL
        return
    keys, device = pty.openpty()
    try:
        os.write(keys, f"{answer}\n".encode())
        yield device
    finally:
        os.close(keys)
        os.close(device)
