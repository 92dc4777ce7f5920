"""Lays the changes of a target's log over a base, or whole backup, to give the backup of a later moment.

`ChangeOverlay` gathers the changes from the log's change sets, and keeps only the last change of each key. It is an
external sort: when the changes take too much memory, they go to a temporary file as a sorted run. `Overlaid` then
merges the runs and the base in one pass. All methods block, and raise the files' OSError.

A change set has each changed key's stored value. A backup has the values and the heads in separate lists, so the merge
splits each stored value.

A large delete may still be in progress at a cluster's last change set. The merge completes it, by leaving out the keys
that it would have removed.
"""

import heapq
import os
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from math import inf
from operator import itemgetter
from typing import BinaryIO, Final, TypeAlias

from msgspec.msgpack import Decoder, encode
from msgspec.structs import replace

from storage.backup.file_format import BackupReader, BackupWriter, Head, Pair
from storage.backup.segments import ChangeSet
from storage.kv.messages.keys import ALL_KEYS, all_key_bytes, key_text
from storage.kv.state.deadlines import LOG_TIME_BASE, as_time_left
from storage.kv.state.keyspace import PendingDelete
from storage.kv.state.leases import TTL_MIN_MS
from storage.kv.state.stored_values import (
    IS_TIMED,
    deadline_of,
    first_head,
    lease_of,
    revision_of,
    value_of,
    with_deadline,
)

HELD_BYTES_MAX = 32 << 20
"""The most memory that changes take before they are written as a run."""
SECTION_BYTES: Final = 1 << 20
"""A section of the new backup ends once it has got so much from the changes."""

_RUN_SECTION_BYTES: Final = 64 << 10
"""A run is stored in sections of this size, because the merge holds one section of each run in memory."""
_CHANGE_OVERHEAD_BYTES: Final = 200
"""About what a change takes in memory beside its key and its stored value."""
_KEY: Final = itemgetter(0)

Change: TypeAlias = tuple[bytes, bytes | None, int]
"""A key, its stored value or None if it was deleted, and the TTL of its lease or 0."""

_decode_run_section: Final = Decoder(list[Change]).decode


class ChangeOverlay:
    """The changes of the change sets that a restore takes, which may come from several successive clusters.

    spill: an empty file for the runs. buffer_bytes: a lower limit than HELD_BYTES_MAX for the first run.
    """

    def __init__(self, spill: BinaryIO, buffer_bytes: float = inf) -> None:
        self._spill, self._buffer_bytes = spill, buffer_bytes
        self._held: dict[bytes, Change] = {}
        """The latest changes, which are not in a run yet."""
        self._held_bytes = 0
        self._runs: list[list[tuple[int, int]]] = []
        """The offset and the length of each section of each run."""
        self._ends: list[ChangeSet] = []
        """The last change set of each cluster, with the sweeps that it left unfinished and the time of its Raft log. A
        successor continues neither of these, so each cluster's change set is needed."""
        self.first_revision = 0
        """The revision of the first change set."""

    def add(self, change_set: ChangeSet) -> None:
        """Take the next change set."""
        self.first_revision = self.first_revision or change_set.revision
        if change_set.kind == "takeover" or not self._ends:
            # A new cluster begins. The changes in the earlier last change sets are dropped, to free their memory.
            self._ends = [*(replace(end, changes={}) for end in self._ends), change_set]
        self._ends[-1] = change_set
        for key, stored in change_set.changes.items():
            lease = lease_of(stored) if stored else 0
            # The change set has no TTL for a lease that had ended before it was shipped, so such a key gets the
            # shortest.
            self._held[key] = key, stored, lease and change_set.ttls_ms.get(lease, TTL_MIN_MS)
            self._held_bytes += len(key) + len(stored or b"") + _CHANGE_OVERHEAD_BYTES
        # The runs grow, because the merge needs memory for each run, and a long log would give too many small runs.
        if self._held_bytes > min(HELD_BYTES_MAX, self._buffer_bytes + len(self._runs) * SECTION_BYTES):
            self._write_run()

    @property
    def sweeps(self) -> list[PendingDelete]:
        """The large deletes that have not ended."""
        return [sweep for end in self._ends for sweep in end.sweeps]

    def changes(self) -> Iterator[Change]:
        """Yield the last change of each key in order, and then a sentinel: the deletion of a key above all others."""
        # `merge` yields equal keys in the order of its inputs, so the first change of each key is its latest.
        latest_first: list[Iterable[Change]] = [self._sorted(), *map(self._read_run, reversed(self._runs))]
        last = None
        for key, stored, ttl_ms in heapq.merge(*latest_first, key=_KEY):
            if key != last:
                last = key
                # A deadline from LOG_TIME_BASE on is that of a claim.
                if stored and stored[0] == IS_TIMED and deadline_of(stored) >= LOG_TIME_BASE:
                    yield key, self._with_time_left(stored), ttl_ms
                else:
                    yield key, stored, ttl_ms
        yield ALL_KEYS[1], None, 0

    def _with_time_left(self, claim: bytes) -> bytes:
        """Convert a claim's deadline to the time that is left, as a backup has it.

        The stored value has the deadline by the clock of Raft's log, which means nothing to another cluster.
        """
        # Revisions rise from one cluster to the next, so the claim's revision shows which cluster wrote it.
        end = next((end for end in self._ends if revision_of(claim) <= end.revision), self._ends[-1])
        return with_deadline(claim, as_time_left(deadline_of(claim), end.time_ms))

    def _sorted(self) -> list[Change]:
        return sorted(self._held.values(), key=_KEY)

    def _write_run(self) -> None:
        changes, run, start, size = self._sorted(), [], 0, 0
        for end, (key, stored, _) in enumerate(changes, 1):
            size += len(key) + len(stored or b"") + _CHANGE_OVERHEAD_BYTES
            if size >= _RUN_SECTION_BYTES or end == len(changes):
                run.append((self._spill.seek(0, os.SEEK_END), self._spill.write(encode(changes[start:end]))))
                start, size = end, 0
        self._runs.append(run)
        self._held, self._held_bytes = {}, 0

    def _read_run(self, run: list[tuple[int, int]]) -> Iterator[Change]:
        for offset, length in run:
            self._spill.seek(offset)
            yield from _decode_run_section(self._spill.read(length))


class Overlaid:
    """A base with the changes, to be read once like a BackupReader. Raises BackupError if the base is damaged."""

    def __init__(self, head: Head, base: BackupReader | None, overlay: ChangeOverlay) -> None:
        self.head = head
        self.keys = self.bytes = 0
        """The number of keys, and the bytes of keys and values. Both are right only once all pairs are read. Until the
        base has been read, `bytes` counts only the difference that the changes make."""
        self.heads: list[bytes] = []
        self.ttls_ms: dict[str, int] = {}
        self.deadlines: dict[str, int] = {}
        self._base, self._overlay = base, overlay
        self._pairs: list[Pair] = []
        """The section that is being filled. `heads`, `ttls_ms` and `deadlines` are filled along with it."""
        self._added_bytes = 0
        """How much of that section comes from the changes."""

    def pairs(self) -> Iterator[list[Pair]]:
        """All pairs, in sections and in the order of the keys.

        As with a BackupReader, `heads`, `ttls_ms` and `deadlines` describe the section that was yielded last.
        """
        changes = self._overlay.changes()
        change = next(changes)
        if base := self._base:
            for pairs in base.pairs():
                heads, start = base.heads or self._new_heads(base, pairs), 0
                keys = all_key_bytes([*map(_KEY, pairs)])
                # For each change within this section of the base: keep the pairs before it, skip the pair that it
                # replaces, and add the change. The sentinel is above all keys, so `next` never runs out.
                while keys and change[0] <= keys[-1]:
                    at = bisect_left(keys, change[0], start)
                    if at > start:
                        self._keep(base, pairs[start:at], heads[start:at])
                    if keys[at] == change[0]:
                        self.bytes -= _size_of(pairs[at])
                        at += 1
                    if self._put(*change):
                        yield from self._flush()
                    start, change = at, next(changes)
                self._keep(base, pairs[start:], heads[start:])
                yield from self._flush()
            self.bytes += base.bytes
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

    def _new_heads(self, base: BackupReader, pairs: list[Pair]) -> list[bytes]:
        """Make up the heads for a base of release 0.2.0 or earlier, whose keys have no revisions."""
        new = first_head(self._overlay.first_revision)
        return [with_deadline(new, base.deadlines.get(text, 0)) for text, _ in pairs]

    def _keep(self, base: BackupReader, pairs: list[Pair], heads: list[bytes]) -> None:
        self._pairs += pairs
        self.heads += heads
        if base.ttls_ms or base.deadlines:
            self.ttls_ms |= _of_pairs(base.ttls_ms, pairs)
            self.deadlines |= _of_pairs(base.deadlines, pairs)

    def _put(self, key: bytes, stored: bytes | None, ttl_ms: int) -> bool:
        """Add a changed key to the section, or nothing for a deleted key. Returns whether the section is full."""
        if stored:
            text, value = key_text(key), value_of(stored)
            self._pairs.append((text, value))
            self.heads.append(stored[: len(stored) - len(value)])
            if ttl_ms:
                self.ttls_ms[text] = ttl_ms
            if stored[0] == IS_TIMED:
                self.deadlines[text] = deadline_of(stored)
            self.bytes += len(text.encode()) + len(value)
            self._added_bytes += len(key) + len(stored) + _CHANGE_OVERHEAD_BYTES
        return self._added_bytes >= SECTION_BYTES

    def _flush(self) -> Iterator[list[Pair]]:
        """Yield the section, without the keys that the sweeps have yet to remove, and begin the next section."""
        pairs = self._pairs
        if sweeps := self._overlay.sweeps:
            rows = enumerate(zip(all_key_bytes([*map(_KEY, pairs)]), self.heads, strict=True))
            kept = [at for at, row in rows if not any(sweep.takes(*row) for sweep in sweeps)]
            pairs, self.heads = [pairs[at] for at in kept], [self.heads[at] for at in kept]
            self.ttls_ms, self.deadlines = _of_pairs(self.ttls_ms, pairs), _of_pairs(self.deadlines, pairs)
            self.bytes += sum(map(_size_of, pairs)) - sum(map(_size_of, self._pairs))
        if pairs:
            self.keys += len(pairs)
            yield pairs
        self._pairs, self.heads, self.ttls_ms, self.deadlines, self._added_bytes = [], [], {}, {}, 0


def _size_of(pair: Pair) -> int:
    return len(pair[0].encode()) + len(pair[1])


def _of_pairs(by_key: dict[str, int], pairs: list[Pair]) -> dict[str, int]:
    return {text: by_key[text] for text, _ in pairs if text in by_key}
