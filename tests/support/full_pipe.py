"""The pipe to a log collector that has stopped reading."""

from __future__ import annotations

import os
from contextlib import ExitStack
from io import FileIO


class FullPipe(ExitStack):
    """A pipe that is full of empty lines.  `with` closes both ends."""

    def __init__(self) -> None:
        super().__init__()
        reading, writing = os.pipe()
        self.reader = self.enter_context(FileIO(reading))
        self.writer = self.enter_context(FileIO(writing, "w"))
        os.set_blocking(writing, False)
        while self.writer.write(b"\n" * 4096):
            pass
        os.set_blocking(writing, True)
