"""Picks one instance out of a backup, and packs it into the parts of a restore (storage/kv/tables/restores.py).

The first parts have the instance's rows in order. Each of them also says where the next one begins, so that it stands
for a whole range of keys, and the store deletes the keys of that range which the part lacks. The last parts have the
waiting items. They come last because the store moves such an item to its queue as soon as it is due, and a later part's
range would delete it there.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import lru_cache
from typing import BinaryIO, Final

from commands.backups.backup_source import ProgressLine
from commands.common.instance_names import SeenInstances, amid_restore
from commands.exports.rows import ExportRow
from storage.backup.file_format import BackupError, BackupReader
from storage.kv.messages.keys import Span, key_bytes
from storage.kv.messages.layout import BEING_RESTORED, INDEXES, shape_keys
from storage.kv.messages.restore_protocol import PART_ROWS_MAX, InstancePart, encode_instance_part, instance_part_in
from storage.kv.state.deadlines import is_claim, is_waiting_item

PART_BYTES: Final = 256 << 10
_PART_ITEMS: Final = 128
"""The most waiting items in a part. They are added in one step, and each costs several changes if it is due."""

type PartRow = tuple[bytes, bytes, int]
"""A key without the instance's prefix, its value and its deadline."""


class InstanceBackup:
    """One instance in a backup. Making it reads and checks the whole file, and copies nothing yet.

    name: the backup's name for messages. prefix: what all keys of the instance begin with.
    """

    def __init__(self, file: BinaryIO, name: str, prefix: str) -> None:
        self._file, self._name, self.prefix = file, name, prefix
        self.shapes: dict[str, bytes] = {}
        """The keys in which the class has recorded the versions of its fields. They may lie outside the instance."""
        self.index_folder: dict[str, bytes] = {}
        """The instance's keys that define its indexes, and those that mark an index as unique."""
        reader, seen = self._reader(), SeenInstances([prefix])
        self.head = reader.head
        # Only the backup of a program's own state machine names an app.
        if self.head.app:
            raise BackupError(f"{name} contains the state of {self.head.app}, which has no instances")
        wanted_shapes, indexes, marker = shape_keys(prefix), prefix + INDEXES, prefix + BEING_RESTORED
        for pairs in reader.pairs():
            for key, value in pairs:
                if key in wanted_shapes:
                    self.shapes[key] = value
                seen.note(key)
                # This key shows that the instance was being restored when the backup was made, so the backup has a mix
                # of old and new rows.
                if key == marker:
                    raise amid_restore(prefix, "the backup")
                if key.startswith(indexes):
                    self.index_folder[key] = value
        # This raises if the backup has no data of the instance.
        seen.check([prefix], "the backup")

    def _reader(self) -> BackupReader:
        self._file.seek(0)
        return BackupReader(self._file, self._name)

    def rows(self) -> Iterator[ExportRow]:
        """The instance's keys in order, except those with a lease."""
        reader, count = self._reader(), 0
        with closing(ProgressLine("checked")) as progress:
            for pairs in reader.pairs():
                rows = [
                    ExportRow(key, value, reader.deadlines.get(key, 0))
                    for key, value in pairs
                    if key.startswith(self.prefix) and key not in reader.ttls_ms
                ]
                # The keys are sorted, so we can stop at the first page that lies beyond the instance. A page without
                # `rows` may still be inside it, if all of its keys have leases.
                if count and pairs and not rows and not pairs[-1][0].startswith(self.prefix):
                    return
                yield from rows
                count += len(rows)
                progress.show(count, reader.bytes)


class PackedParts:
    """The parts, in a temporary file, because their size has to be known before the first is sent."""

    def __init__(self, file: BinaryIO, prefix: str, rows: Iterable[ExportRow]) -> None:
        self._file, self._prefix_length = file, len(key_bytes(prefix))
        self._offsets = [0]
        """Where each part begins in the file, and where the last one ends."""
        self._starts = [b""]
        """The key at which each part of rows begins."""
        self._rows_of = lru_cache(maxsize=4)(self._decode)
        self.keys = self.size = 0
        """How many keys the parts have, and the bytes of those keys and their values before compression."""
        waiting: list[ExportRow] = []
        batches = _batches(_without_waiting(rows, waiting), PART_ROWS_MAX)
        # Each part names the key at which the next one begins, so a batch is written when the next one is known.
        batch = next(batches, [])
        for following in batches:
            self._starts.append(key_bytes(following[0].key)[self._prefix_length :])
            self._write(batch, self._starts[-1])
            batch = following
        self._write(batch, b"")
        # Items that are overdue join their queues in this order. Claims come last, because an expired claim gives way
        # to a newer job with the same key, which must be there by then.
        waiting.sort(key=lambda row: (is_claim(key_bytes(row.key)), row.deadline))
        for batch in _batches(waiting, _PART_ITEMS):
            self._write(batch, None)

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __iter__(self) -> Iterator[bytes]:
        return map(self._read, range(len(self)))

    @property
    def packed_size(self) -> int:
        """The bytes of all parts."""
        return self._offsets[-1]

    def of_waiting_items(self) -> Iterator[bytes]:
        """The parts that follow those of the rows."""
        return map(self._read, range(len(self._starts), len(self)))

    def rows_in(self, span: Span) -> Iterator[PartRow]:
        """The rows in a range of keys, which lack the instance's prefix as they do in a part."""
        start, end = span
        for number in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, end)):
            rows = self._rows_of(number)
            yield from rows[bisect_left(rows, (start,)) : bisect_left(rows, (end,))]

    def _decode(self, number: int) -> list[PartRow]:
        part = instance_part_in(self._read(number))
        assert part, "we have written it ourselves"
        return part.rows

    def _read(self, number: int) -> bytes:
        self._file.seek(self._offsets[number])
        return self._file.read(self._offsets[number + 1] - self._offsets[number])

    def _write(self, batch: list[ExportRow], end: bytes | None) -> None:
        """Write one part, with the instance's prefix cut off its keys.

        end: the key at which the next part begins. It is b"" for the last part of rows, and None for waiting items.
        """
        rows = [(key_bytes(key)[self._prefix_length :], value, deadline) for key, value, deadline in batch]
        data = encode_instance_part(InstancePart(rows, end))
        self._file.write(data)
        self._offsets.append(self._offsets[-1] + len(data))
        self.keys += len(rows)
        self.size += sum(self._prefix_length + len(name) + len(value) for name, value, _ in rows)


def _without_waiting(rows: Iterable[ExportRow], waiting: list[ExportRow]) -> Iterator[ExportRow]:
    """Yield the rows, except the items that wait for a deadline. Those are added to `waiting`."""
    for row in rows:
        # The first test is only a shortcut, so that ordinary rows need no regular expression.
        if "/~" in row.key and is_waiting_item(key_bytes(row.key)):
            waiting.append(row)
        else:
            yield row


def _batches(rows: Iterable[ExportRow], most: int) -> Iterator[list[ExportRow]]:
    """Yield batches of at most `most` rows and PART_BYTES. A larger row is a batch by itself."""
    batch: list[ExportRow] = []
    size = 0
    for row in rows:
        size += len(row.key) + len(row.value)
        if batch and (len(batch) >= most or size > PART_BYTES):
            yield batch
            batch, size = [], len(row.key) + len(row.value)
        batch.append(row)
    if batch:
        yield batch
