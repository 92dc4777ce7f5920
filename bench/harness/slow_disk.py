"""A disk whose syncs are slow, hang or fail for one process, whatever its language (slow_disk.c)."""

from __future__ import annotations

import shutil
import struct
import subprocess
import time
from math import inf
from pathlib import Path
from typing import Final

_DELAY, _STUCK_UNTIL, _ERROR, _WAITING, _END = 0, 8, 16, 20, 24
"""Where `struct control` has its fields."""
_SOURCE: Final = Path(__file__).with_suffix(".c")


class NoSlowDiskError(Exception):
    """This machine cannot slow a disk. The message says why."""


def build(folder: Path) -> Path:
    """Compile the program into a folder, and try it. Raises NoSlowDiskError."""
    if shutil.which("cc") is None:
        raise NoSlowDiskError("there is no C compiler; on Debian or Ubuntu: apt-get install gcc")
    program = folder / "slow_disk"
    trial = [*SlowDisk(program, folder / "trial.disk").prefix, "true"]
    for command in (["cc", "-O", "-pthread", "-o", str(program), str(_SOURCE)], trial):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise NoSlowDiskError(f"{command[0]} failed: {done.stderr.strip()}")
    return program


class SlowDisk:
    """The disk of a command that begins with `prefix`. It is as fast as the real one until it is told otherwise."""

    def __init__(self, program: Path, control: Path) -> None:
        control.write_bytes(bytes(_END))
        self._control = control
        self.prefix = [str(program), str(control)]

    def delay(self, seconds: float) -> None:
        """Make each sync take so much longer."""
        self._set(_DELAY, struct.pack("d", seconds))

    def stall(self, seconds: float = inf) -> None:
        """Let no sync end for so long."""
        self._set(_STUCK_UNTIL, struct.pack("d", time.monotonic() + seconds))

    def resume(self, error: int = 0) -> None:
        """End a stall. Syncs fail with this errno from now on, also those that hang; 0: they succeed."""
        self._set(_ERROR, struct.pack("i", error))
        self.stall(0.0)

    def is_waited_for(self) -> bool:
        """Whether a sync hangs."""
        return any(self._control.read_bytes()[_WAITING:_END])

    def _set(self, at: int, value: bytes) -> None:
        with self._control.open("r+b") as file:
            file.seek(at)
            file.write(value)
