"""A program's own state machine, for tests that start servers with one."""

import time
from collections.abc import Iterable

APP = ("--app", "tests.support.guests:Guests")


class Guests:
    """Any command is a name, and any query lists the names."""

    def __init__(self) -> None:
        self.names: list[bytes] = []

    def apply(self, command: bytes) -> bytes:
        self.names.append(command)
        return b"%d" % len(self.names)

    def read(self, query: bytes) -> bytes:
        return b",".join(name[:20] for name in self.names)

    def snapshot(self) -> Iterable[bytes]:
        return self.names

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.names = []
        for name in chunks:
            if name == b"unwelcome":
                raise ValueError("no such guest")
            if name == b"slow":
                time.sleep(3)
            self.names.append(name)
