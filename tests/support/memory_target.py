"""A target of backups in memory, which can fail and hang."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from threading import Event, Lock
from typing import BinaryIO

from storage.backup.target import Call, Entry, LostRaceError, Stored, Target


class MemoryTarget(Target):
    """`objects` is its content.  Calls fail with `failure` if that is set, and hang while `answers` is clear."""

    def __init__(self) -> None:
        super().__init__("memory")
        self.objects: dict[str, bytes] = {}
        self.failure = ""
        self.answers = Event()
        self.answers.set()
        self._lock = Lock()

    def _reach(self) -> None:
        self.answers.wait()
        if self.failure:
            raise OSError(self.failure)

    def _read(self, name: str) -> Stored | None:
        self._reach()
        data = self.objects.get(name)
        return None if data is None else Stored(data, sha256(data).hexdigest())

    def _put(self, call: Call, name: str, data: bytes, replaces: str | None) -> str:
        with self._lock:
            found = self._read(name)
            if (found and found.version) != replaces:
                raise LostRaceError(f"another process has written {name} at {self}")
            self.objects[name] = data
        return sha256(data).hexdigest()

    def _upload(self, call: Call, name: str, file: BinaryIO) -> None:
        self._reach()
        self.objects[name] = b"".join(call.pieces(file))

    def _download(self, call: Call, name: str) -> Iterator[bytes]:
        self._reach()
        yield self.objects[name]

    def _entries(self) -> list[Entry]:
        self._reach()
        return [Entry(name, len(data), 0.0) for name, data in self.objects.copy().items()]

    def _delete(self, name: str) -> None:
        self._reach()
        self.objects.pop(name, None)
