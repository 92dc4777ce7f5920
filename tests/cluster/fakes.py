"""State machines of users' programs, which servers load with `--app`."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterable
from pathlib import Path

from storage.kv.store import KeyValueStore


class Words:
    """Keeps its commands."""

    def __init__(self) -> None:
        self.words: list[bytes] = []

    def apply(self, command: bytes) -> bytes:
        self.words.append(command)
        return b"kept"

    def read(self, query: bytes) -> bytes:
        return b" ".join(self.words)

    def snapshot(self) -> Iterable[bytes]:
        return [b" ".join(self.words)]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.words = b"".join(chunks).split(b" ")


class Fragile(Words):
    """Does what a command says, while the file that it names exists."""

    def apply(self, command: bytes) -> bytes:
        word, _, path = command.partition(b" ")
        result = super().apply(word)
        if path and Path(path.decode()).exists():
            if word == b"exit":
                sys.exit(2)
            if word == b"crash":
                os._exit(9)
            if word == b"hang":
                threading.Event().wait()
            raise MemoryError
        return result


class Shop(KeyValueStore):
    """A program's own store."""
