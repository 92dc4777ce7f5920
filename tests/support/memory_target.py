"""A target of backups in memory, which can fail and hang."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import sha256
from threading import Event, Lock
from typing import BinaryIO

from storage.backup.target import Entry, LostRaceError, Stored, Target, TargetCall


class MemoryTarget(Target):
    """`objects` is its content.  Calls fail with `failure` if that is set, and hang while `answers` is clear.

    A folder below shares all three: its objects are named `folder/name`.
    """

    def __init__(self) -> None:
        super().__init__("memory")
        self.objects: dict[str, bytes] = {}
        self.failure = ""
        self.answers = Event()
        self.answers.set()
        self._lock = Lock()
        self._top, self._prefix = self, ""

    def below(self, folder: str) -> Target:
        inner = MemoryTarget()
        inner._top, inner._prefix, inner._shown = self._top, f"{self._prefix}{folder}/", f"{self}/{folder}"
        return inner

    def _reach(self) -> None:
        self._top.answers.wait()
        if self._top.failure:
            raise OSError(self._top.failure)

    def _read(self, name: str, bytes_max: int) -> Stored | None:
        self._reach()
        data = self._top.objects.get(self._prefix + name)
        if len(data or b"") > bytes_max:
            raise OSError("it is too large to be a file of Quorate")
        return None if data is None else Stored(data, sha256(data).hexdigest())

    def _put(self, call: TargetCall, name: str, data: bytes, replaces: str | None) -> str:
        with self._top._lock:
            found = self._read(name, 1 << 40)
            if (found and found.version) != replaces:
                raise LostRaceError(f"another process has written {name} at {self}")
            self._top.objects[self._prefix + name] = data
        return sha256(data).hexdigest()

    def _upload(self, call: TargetCall, name: str, file: BinaryIO) -> None:
        self._reach()
        self._top.objects[self._prefix + name] = b"".join(call.pieces(file))

    def _download(self, call: TargetCall, name: str) -> Iterator[bytes]:
        self._reach()
        yield self._top.objects[self._prefix + name]

    def _entries(self, after: str) -> list[Entry]:
        self._reach()
        inside = {path: data for path, data in self._top.objects.copy().items() if path.startswith(self._prefix)}
        found = [Entry(path.removeprefix(self._prefix), len(data), 0.0) for path, data in sorted(inside.items())]
        return [one for one in found if one.name > after and "/" not in one.name]

    def _delete(self, names: Sequence[str]) -> None:
        self._reach()
        for name in names:
            self._top.objects.pop(self._prefix + name, None)
