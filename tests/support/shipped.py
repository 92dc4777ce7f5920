"""A folder with bases and a log, written as clusters would write them, at one frame a second."""

import asyncio
import io
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from storage.backup.catalog import name_of
from storage.backup.file_format import BackupReader, BackupWriter, Head
from storage.backup.folder_target import FolderTarget
from storage.backup.overlay import Overlaid
from storage.backup.replay import ReplayedBackup, replayed
from storage.backup.segments import FOLDER, ChangeSet, Segment, merge, part_name
from storage.kv.messages.keys import key_bytes
from storage.kv.state.stored_values import first_head

START = 1_700_000_000.0
"""2023-11-14T22:13:20Z"""


def _content(backup: BackupReader | Overlaid) -> list[object]:
    blocks = [(pairs, backup.heads, backup.ttls_ms, backup.deadlines) for pairs in backup.pairs()]
    return [*blocks, backup.keys, backup.bytes]


@dataclass
class Shipped:
    folder: Path
    cluster: str = "first"
    number: int = 0
    revision: int = 1
    now: float = START
    rows: dict[str, str] = field(default_factory=dict)

    def path(self, number: int) -> Path:
        return self.folder / FOLDER / part_name(number)

    def frame(self, changes: dict[bytes, bytes | None], step: int = 1, **fields: Any) -> None:
        self.number, self.now = self.number + 1, self.now + 1
        frame = ChangeSet(self.now, self.revision, self.revision + step, changes, **fields)
        self.revision += step
        (self.folder / FOLDER).mkdir(exist_ok=True)
        self.path(self.number).write_bytes(Segment(self.number, self.cluster, 1, [frame]).encode())

    def write(self, **values: str | None) -> None:
        """One transaction. None deletes a key."""
        self.rows = {key: value for key, value in (self.rows | values).items() if value is not None}
        head = first_head(self.revision + 1)
        self.frame({key_bytes(key): None if value is None else head + value.encode() for key, value in values.items()})

    def base(self, log_from: int | None = None, has_heads: bool = True) -> Path:
        head, number = Head(self.revision, self.cluster, self.now, ""), len([*self.folder.glob("*.backup")]) + 1
        path = self.folder / name_of(head, number, "0", self.number + 1 if log_from is None else log_from)
        pairs = [(key, self.rows[key].encode()) for key in sorted(self.rows, key=key_bytes)]
        with path.open("wb") as file:
            writer = BackupWriter(file, head)
            for block in (pairs[:3], [], pairs[3:]):
                writer.add(block, heads=[first_head(1)] * len(block) if has_heads else [])
            writer.end()
        return path

    def take_over(self, cluster: str) -> None:
        self.rows = self.restored()
        head, base = self.found.head, self.found.base
        self.cluster, self.revision = cluster, head.revision
        self.frame({}, 1000, kind="takeover", parent=head.cluster_id, base=base.name if base else "")

    def merge(self, first: int, last: int) -> Path:
        paths = [*map(self.path, range(first, last + 1))]
        name, data = merge([(path.name, path.read_bytes()) for path in paths])
        (self.folder / FOLDER / name).write_bytes(data)
        for path in paths:
            path.unlink()
        return self.folder / FOLDER / name

    def replay(self, at: float | None = None) -> io.BytesIO | None:
        """The backup of a moment, or None. `found` then has the rest."""

        async def run() -> tuple[ReplayedBackup, io.BytesIO | None]:
            async with replayed(FolderTarget(self.folder), io.BytesIO, at, self.number) as found:
                file = io.BytesIO(found.file.read()) if found.file else None
                if file:
                    # Founders read the state without a file.
                    assert _content(found.read()) == _content(BackupReader(io.BytesIO(file.getvalue()), "it"))
                return found, file

        self.found, file = asyncio.run(run())
        return file

    def restored(self, at: float | None = None) -> dict[str, str]:
        file = self.replay(at)
        pairs = [pair for block in BackupReader(file, "it").pairs() for pair in block] if file else []
        assert [key for key, _ in pairs] == sorted({key for key, _ in pairs}, key=key_bytes)
        return {key: value.decode() for key, value in pairs}
