"""The changes of many frames, laid over a base to give a new backup.

Only the last change of each key counts. Changes gather in memory, and go to a file in sorted runs when they are many.
The runs and the base are then merged in one pass. All methods block, and raise the files' OSError.
"""

from __future__ import annotations

import heapq
import os
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from operator import itemgetter
from typing import BinaryIO, Final, TypeAlias

from msgspec.msgpack import decode, encode

from storage.backup.file_format import BackupReader, BackupWriter, Head, Pair
from storage.backup.segments import Frame
from storage.kv.messages.keys import ALL_KEYS, all_key_bytes, key_text
from storage.kv.state.keyspace import Sweep
from storage.kv.state.leases import TTL_MIN_MS
from storage.kv.state.records import (
    deadline_of,
    deadlines_in,
    first_head,
    lease_of,
    revision_of,
    value_of,
    with_deadline,
)
from storage.kv.state.timers import ELAPSED, LEFT_MAX_MS

HELD_BYTES_MAX = 32 << 20
BLOCK_BYTES: Final = 1 << 20
"""A block of the new backup ends once it has got so much from the changes."""

_RUN_BLOCK_BYTES: Final = 64 << 10
_CHANGE_OVERHEAD_BYTES: Final = 200
_KEY: Final = itemgetter(0)
_VALUE: Final = itemgetter(1)

Change: TypeAlias = tuple[bytes, bytes | None, int]
"""A key, its record or None, and the TTL of its lease or 0."""


class Overlay:
    """The frames of one walk (chain.py). spill: an empty file."""

    def __init__(self, spill: BinaryIO) -> None:
        self._spill = spill
        self._held: dict[bytes, Change] = {}
        self._held_bytes = 0
        self._runs: list[list[tuple[int, int]]] = []
        """The offset and the length of each block of each run."""
        self._ends: list[Frame] = []
        """The last frame of each cluster. A successor neither goes on with large deletes, nor with the log's time."""
        self.first_revision = 0

    def add(self, frame: Frame) -> None:
        """Take the next frame."""
        self.first_revision = self.first_revision or frame.revision
        if frame.kind == "takeover" or not self._ends:
            self._ends.append(frame)
        self._ends[-1] = Frame(frame.at, frame.after, frame.revision, sweeps=frame.sweeps, time_ms=frame.time_ms)
        for key, record in frame.changes.items():
            lease = lease_of(record) if record else 0
            self._held[key] = key, record, lease and frame.ttls_ms.get(lease, TTL_MIN_MS)
            self._held_bytes += len(key) + len(record or b"") + _CHANGE_OVERHEAD_BYTES
        if self._held_bytes > HELD_BYTES_MAX:
            self._write_run()

    @property
    def sweeps(self) -> list[Sweep]:
        """The large deletes that have not ended."""
        return [sweep for end in self._ends for sweep in end.sweeps]

    def changes(self) -> Iterator[Change]:
        """The last change of each key in order, and then one that is above all keys and does nothing."""
        latest_first: list[Iterable[Change]] = [self._sorted(), *map(self._read_run, reversed(self._runs))]
        for _, of_key in groupby(heapq.merge(*latest_first, key=_KEY), _KEY):
            key, record, ttl_ms = next(of_key)
            yield key, self._with_time_left(record) if record and deadline_of(record) >= ELAPSED else record, ttl_ms
        yield ALL_KEYS[1], None, 0

    def _with_time_left(self, claim: bytes) -> bytes:
        """A claim as a backup has it (storage/kv/state/timers.py)."""
        end = next((end for end in self._ends if revision_of(claim) <= end.revision), self._ends[-1])
        return with_deadline(claim, min(max(1, deadline_of(claim) - ELAPSED - end.time_ms), LEFT_MAX_MS))

    def _sorted(self) -> list[Change]:
        return sorted(self._held.values(), key=_KEY)

    def _write_run(self) -> None:
        changes, run, start, size = self._sorted(), [], 0, 0
        for end, (key, record, _) in enumerate(changes, 1):
            size += len(key) + len(record or b"") + _CHANGE_OVERHEAD_BYTES
            if size >= _RUN_BLOCK_BYTES or end == len(changes):
                run.append((self._spill.seek(0, os.SEEK_END), self._spill.write(encode(changes[start:end]))))
                start, size = end, 0
        self._runs.append(run)
        self._held, self._held_bytes = {}, 0

    def _read_run(self, run: list[tuple[int, int]]) -> Iterator[Change]:
        for offset, length in run:
            self._spill.seek(offset)
            yield from decode(self._spill.read(length), type=list[Change])


class Overlaid:
    """A base with the changes, to be read once like a BackupReader. Raises BackupError if the base is damaged."""

    def __init__(self, head: Head, base: BackupReader | None, overlay: Overlay) -> None:
        self.head = head
        self.keys = self.bytes = 0
        self.heads: list[bytes] = []
        self.ttls_ms: dict[str, int] = {}
        self.deadlines: dict[str, int] = {}
        self._base, self._overlay = base, overlay
        self._pairs: list[Pair] = []
        self._added_bytes = 0

    def pairs(self) -> Iterator[list[Pair]]:
        """All pairs, in the order of the keys."""
        changes = self._overlay.changes()
        change = next(changes)
        for pairs, heads, ttls_ms in self._blocks_of(self._base) if self._base else ():
            keys, start = all_key_bytes([*map(_KEY, pairs)]), 0
            while keys and change[0] <= keys[-1]:
                at = bisect_left(keys, change[0], start)
                self._keep(pairs[start:at], heads[start:at], ttls_ms)
                if self._put(*change):
                    yield from self._flush()
                start, change = at + (keys[at] == change[0]), next(changes)
            self._keep(pairs[start:], heads[start:], ttls_ms)
            yield from self._flush()
        for later in chain([change], changes):
            if self._put(*later):
                yield from self._flush()
        yield from self._flush()

    def write(self, file: BinaryIO) -> None:
        """Write it as an ordinary backup, and rewind the file."""
        writer = BackupWriter(file, self.head)
        for pairs in self.pairs():
            writer.add(pairs, self.ttls_ms, self.heads)
        writer.end()
        file.seek(0)

    def _blocks_of(self, base: BackupReader) -> Iterator[tuple[list[Pair], list[bytes], dict[str, int]]]:
        new = first_head(self._overlay.first_revision)  # for a backup without revisions, as of release 0.2.0
        for pairs in base.pairs():
            heads = base.heads or [with_deadline(new, base.deadlines.get(text, 0)) for text, _ in pairs]
            yield pairs, heads, base.ttls_ms

    def _keep(self, pairs: list[Pair], heads: list[bytes], ttls_ms: dict[str, int]) -> None:
        self._pairs += pairs
        self.heads += heads
        if ttls_ms:
            self.ttls_ms |= {text: ttls_ms[text] for text, _ in pairs if text in ttls_ms}

    def _put(self, key: bytes, record: bytes | None, ttl_ms: int) -> bool:
        """Add a change to the block; returns whether that is full."""
        if record:
            text, value = key_text(key), value_of(record)
            self._pairs.append((text, value))
            self.heads.append(record[: len(record) - len(value)])
            if ttl_ms:
                self.ttls_ms[text] = ttl_ms
            self._added_bytes += len(key) + len(record) + _CHANGE_OVERHEAD_BYTES
        return self._added_bytes >= BLOCK_BYTES

    def _flush(self) -> Iterator[list[Pair]]:
        """Give out the block, without the keys that large deletes have yet to remove, and begin the next."""
        pairs = self._pairs
        if sweeps := self._overlay.sweeps:
            rows = enumerate(zip(all_key_bytes([*map(_KEY, pairs)]), self.heads, strict=True))
            kept = [at for at, row in rows if not any(sweep.takes(*row) for sweep in sweeps)]
            pairs, self.heads = [pairs[at] for at in kept], [self.heads[at] for at in kept]
            self.ttls_ms = {text: self.ttls_ms[text] for text, _ in pairs if text in self.ttls_ms}
        if pairs:
            texts = [*map(_KEY, pairs)]
            self.keys += len(pairs)
            self.bytes += len("".join(texts).encode()) + sum(map(len, map(_VALUE, pairs)))
            timed = zip(texts, map(deadline_of, self.heads), strict=True) if deadlines_in(self.heads) else ()
            self.deadlines = {text: deadline for text, deadline in timed if deadline}
            yield pairs
        self._pairs, self.heads, self.ttls_ms, self._added_bytes = [], [], {}, 0
