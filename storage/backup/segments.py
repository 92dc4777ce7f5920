"""The format of the log of changes at a backup target. This log is not Raft's.

About once a second, the leader uploads a segment. Small segments are later merged, so a part has one of two names:

    log/NUMBER              one segment. The name is the number alone, so only one writer can create it.
    log/LAST.from-FIRST     merged segments. Names sort by LAST, so a listing after a number has all later segments.

Both have the same content:

    QUORATE LOG 1\n                           the format and its version
    sections, each: length, CRC-32, payload   both numbers are big-endian, 4 bytes; the payload is one `Segment`

Numbers begin at 1. Each segment contains its own number, so a reader notices if one is missing, repeated or moved.
Each CRC covers only its own section, so `merge` can join sections without changing them. `cover` and `route` choose the
parts to read, since a merged part and the parts within it exist side by side for a while.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import Final, Literal
from zlib import crc32

import msgspec
from attrs import frozen

from storage.backup.file_format import FORGED, WHY_FORGED, BackupError
from storage.backup.target import Entry
from storage.kv.state.keyspace import PendingDelete
from storage.kv.state.stored_values import is_whole
from transport.util.decoding import decoder

FOLDER: Final = "log"
MAGIC: Final = b"QUORATE LOG 1\n"

_NAME: Final = re.compile(r"(\d{12})(?:\.from-(\d{12}))?", re.ASCII)
_PREFIX: Final = Struct(">II")


class LogError(BackupError):
    """A part of the log is missing or damaged."""


class Uncommitted(msgspec.Struct, array_like=True, frozen=True):
    """Revisions that a cluster may never have committed.

    They come from the Raft log of a server that has outlived its cluster's majority, and has shipped its last entries
    for --auto-recover.

    after, revision: the last revision that is known to be committed, and the last of those that follow it.
    term: that of the last write in the survivor's log. A term has only one leader, so a server whose last write has
        the same term means the same changes by these revisions.
    """

    after: int
    revision: int
    term: int


class ChangeSet(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """A step of the store from the revision `after` to `revision`. A restore takes all of it or nothing.

    at: in seconds since 1970, and no earlier than any of its changes.
    changes: the last stored value of each key that changed, or None if the key was removed. It replaces the key's
        earlier one, so a change set fits on the state of any revision in its range, and change sets may overlap.
    ttls_ms: the TTLs of the leases that these stored values name, by the lease's id.
    sweeps: the large deletes that have begun at `revision`, but have not removed all their keys yet.
    time_ms: the time of Raft's log. The deadlines of claims on the items of queues are measured by that clock.
    kind: "changes" is the usual kind. A "break" is a gap whose changes are unknown, so only a base at or after
        `revision` leads on. A "takeover" is the first change set of a new cluster. Its founders have restored revision
        `after` of the cluster `parent`, beginning with the backup `base`, and so got to `revision`. Without a parent,
        they began with an empty store.
    is_undated: the times of its changes were lost, so they may be much older than `at`.
    since: the changes of an undated change set are no older than this; 0 if that is not known.
    uncommitted: set if some of its revisions may never have been committed.
        Releases before 0.8.0 ignore this field, and restore the changes.
    """

    at: float
    after: int
    revision: int
    changes: dict[bytes, bytes | None] = {}
    ttls_ms: dict[int, int] = {}
    sweeps: list[PendingDelete] = []
    time_ms: int = 0
    kind: Literal["changes", "break", "takeover"] = "changes"
    parent: str = ""
    base: str = ""
    is_undated: bool = False
    since: float = 0.0
    uncommitted: Uncommitted | None = None


class Segment(msgspec.Struct, array_like=True, frozen=True):
    """What one upload adds to the log. A segment without change sets only keeps other writers from using its number."""

    number: int
    cluster_id: str
    term: int
    """The Raft term of the leader that wrote it. No leader continues a log that ends in a higher term than its own. So
    a survivor that ships uncommitted changes uses a term that its old cluster never reaches."""
    change_sets: list[ChangeSet]
    awaits_base: int = 0
    """Tells the next leader that a gap still needs a base, namely one whose log goes on with segment `awaits_base` or
    a later one. It is 0 if no gap is open."""
    index: int = 0
    """The index of an entry of `term` in Raft's log, up to which all changes are shipped. 0 if that is not known."""

    def encode(self) -> bytes:
        """The content of its object."""
        payload = msgspec.msgpack.encode(self)
        return MAGIC + _PREFIX.pack(len(payload), crc32(payload)) + payload


_decode = decoder(Segment)


@frozen
class Part:
    """An object of the log, with the numbers of its first and last segment."""

    entry: Entry
    first: int
    last: int

    @property
    def name(self) -> str:
        """Its name in the log's folder."""
        return self.entry.name


def part_name(first: int, last: int = 0) -> str:
    """The name of a segment, or of a range of them."""
    return f"{last:012d}.from-{first:012d}" if last > first else f"{first:012d}"


def parts_in(entries: Iterable[Entry]) -> list[Part]:
    """The parts in a listing of the log, by their last numbers. They may overlap."""
    found = (Part(entry, numbers[0], numbers[-1]) for entry in entries if (numbers := _numbers(entry.name)))
    return sorted(found, key=lambda part: (part.last, -part.first))


def cover(parts: Iterable[Part], first: int = 1) -> list[Part]:
    """The parts to read for all segments from a number on, in order. There may be gaps between them.

    A merged part wins over the parts within it. Their files are deleted after the merge, and a writer that was paused
    may then have created one of those names again, with other content.
    """
    chosen = []
    for part in sorted(parts, key=lambda part: (part.first, -part.last)):
        if part.last >= first:
            chosen.append(part)
            first = part.last + 1
    return chosen


def route(parts: Iterable[Part], first: int, last: int) -> tuple[list[Part], LogError | None]:
    """The parts to read for the segments from `first` to `last`, and None.

    If a segment is missing, the parts end before it, and the second result is the error that the caller may raise.
    """
    chosen: list[Part] = []
    for part in cover(parts, first):
        if first > last:
            break
        if part.first > first:
            return chosen, missing(first, min(part.first - 1, last))
        chosen.append(part)
        first = part.last + 1
    return chosen, missing(first, last) if first <= last else None


def segments_in(name: str, data: bytes) -> Iterator[Segment]:
    """The segments of an object. It is whole if this ends without LogError."""
    return (segment for segment, _ in _sections(name, data))


def merge(objects: Sequence[tuple[str, bytes]]) -> tuple[str, bytes]:
    """The name and content of one object for these, which are in order and may overlap. Raises LogError."""
    first = _numbers(objects[0][0])[0]
    sections: list[memoryview] = []
    for name, data in objects:
        for segment, section in _sections(name, data):
            wanted = first + len(sections)
            if segment.number > wanted:
                raise missing(wanted, segment.number - 1)
            if segment.number == wanted:
                sections.append(section)
    return part_name(first, first + len(sections) - 1), b"".join([MAGIC, *sections])


def missing(first: int, last: int) -> LogError:
    """The error for segments that no part has."""
    return LogError(f"{FOLDER}/{part_name(first)} {f'to {part_name(last)} are' if last > first else 'is'} missing")


def _numbers(name: str) -> range:
    """The numbers of the segments that an object's name promises; empty for a foreign name."""
    found = _NAME.fullmatch(name)
    return range(int(found[2] or found[1]), int(found[1]) + 1) if found else range(0)


def _sections(name: str, data: bytes) -> Iterator[tuple[Segment, memoryview]]:
    """Each segment of an object, with its section as it is stored. Raises LogError."""
    if data == FORGED:  # An encrypted target returns these bytes for an object that fails authentication.
        raise LogError(f"{FOLDER}/{name} is damaged ({WHY_FORGED})")
    if re.match(rb"QUORATE LOG \d+\n", data) and not data.startswith(MAGIC):
        raise LogError(f"{FOLDER}/{name} has the format of a later release")
    view, start = memoryview(data), len(MAGIC)
    try:
        if not data.startswith(MAGIC):
            raise ValueError("it does not begin as a segment does")
        for number in _numbers(name):
            segment, end = _section_at(data, start)
            if segment.number != number:
                raise ValueError(f"it has segment {segment.number} in place of {number}")
            yield segment, view[start:end]
            start = end
        if start != len(data):
            raise ValueError("something follows its end")
    except ValueError as error:
        raise LogError(f"{FOLDER}/{name} is damaged ({error})") from None


def _section_at(data: bytes, start: int) -> tuple[Segment, int]:
    """A segment, and where its section ends. Raises ValueError."""
    body = start + _PREFIX.size
    # If even the prefix is cut off, the length counts as 0, and the next test still fails.
    length, crc = _PREFIX.unpack_from(data, start) if body <= len(data) else (0, 0)
    if body + length > len(data):
        raise ValueError("it was cut off")
    payload = memoryview(data)[body : body + length]
    if crc32(payload) != crc:
        raise ValueError("a block does not match its checksum")
    segment = _decode(payload)
    for change_set in segment.change_sets:
        if not all(map(is_whole, filter(None, change_set.changes.values()))):
            raise ValueError("a record is cut off")
    return segment, body + length
