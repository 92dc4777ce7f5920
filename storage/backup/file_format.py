"""The file format of a backup, which holds every key with its value as they were at one revision.

`BackupWriter` and `BackupReader` handle the file as a stream. `BackupPage` and `StatePage` are not part of it: they are
the answers in which a server hands out the content for one section.

    QUORATE BACKUP 1\n                        names the format
    sections, each: length, CRC-32, payload   both numbers are big-endian, 4 bytes; the payload is MessagePack
        ["head", revision, cluster id, time made (seconds since the epoch), release, ...]    once (`Head`)
        ["pairs", [[key, value], ...], {key: ttl in ms}, [value's head, ...]]    any number of them, the keys in order
        ["end", keys, bytes of keys and values]

The CRC of a section goes on from that of the section before it, so a section cannot be missing, repeated or moved
unnoticed. A file without its end, or with anything after it, is refused.

The map of TTLs has the keys with a lease. Each pair also has the head of its stored value, which has nothing to do with
the file's `Head`. Release 0.1.0 writes neither the map nor those heads, and 0.2.0 writes only the map. Every release
ignores further fields at the end of a section.

A section in which a key has a deadline has another tag (`TimedPairs`). So releases before 0.4.0, which would make that
key permanent, refuse such a file, but still read all other files. A deadline is a time of day, so a key expires at the
same moment however late its backup is restored.

The number in the magic is not a version, but names one of four variants:

1. The keys of the store, as above.
2. The state of a program's own state machine. Its head names the class, and has Raft's index as its revision. In place
   of pairs it has sections ["chunks", [chunk of the snapshot, ...]].
3. Variant 1 for etcd's clients, followed by what those clients look for: zeros up to a multiple of 512 bytes, and the
   SHA-256 of all bytes so far.
4. Variant 1 or 2, compressed. Each payload is a zstd frame that states its size. The length and the CRC are those of
   the compressed bytes, so damage is found before anything is unpacked.
"""

from collections.abc import Iterator
from hashlib import sha256
from struct import Struct
from typing import Annotated, BinaryIO, Final, Protocol, TypeAlias
from zlib import crc32

import msgspec
from zstandard import ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from storage.kv.state.stored_values import REVISION_MAX, are_whole, deadline_of, deadlines_in
from transport.errors import QuorateError
from transport.util.decoding import Decode, decoder

MAGIC: Final = b"QUORATE BACKUP 1\n"
STATE_MAGIC: Final = b"QUORATE BACKUP 2\n"
DIGEST_MAGIC: Final = b"QUORATE BACKUP 3\n"
COMPRESSED_MAGIC: Final = b"QUORATE BACKUP 4\n"
ENCRYPTED_MAGIC: Final = b"QUORATE SECRET 1\n"
"""How an encrypted file begins. It is decrypted before it gets to a `BackupReader`."""
FORGED: Final = b"QUORATE FORGED 1\n"
"""What an encrypted file reads as if it fails authentication (encrypted_target.py). It is never stored."""
WHY_FORGED: Final = "it fails authentication, so it was changed, cut short or renamed"
SECTION_BYTES_MAX: Final = 8 << 20
"""A section has one `BackupPage`, which is under 3 MiB. A longer section is damage, and is refused before it is
read."""

_MAGICS: Final = MAGIC, STATE_MAGIC, DIGEST_MAGIC, COMPRESSED_MAGIC
_PREFIX: Final = Struct(">II")
_SECTOR_BYTES: Final = 512
_BOLT_BEGIN: Final = bytes(8) + b"\x04" + bytes(7) + b"\xed"
"""How etcd's own database begins: the header of a meta page with number 0, and the first byte of its magic."""

Pair = tuple[str, bytes]


class BackupError(QuorateError):
    """A backup cannot be made, read or restored; the text is one line for people."""


class BackupKeyError(BackupError):
    """The backup key is wrong or missing, or a file is unencrypted where that is refused. Neither means damage."""


class NoBackupError(BackupError):
    """A file does not begin as a backup does."""


class Staleness(msgspec.Struct, frozen=True):
    """The flag of a backup that was read from one server's own copy, without asking a quorum.

    server: the name of that server.
    age_s: how long before the backup it last knew that it was up to date; None if it has not since its start.
    unapplied: how many entries of its log it had not applied.  They may hold acknowledged writes.
    """

    server: str
    age_s: float | None
    unapplied: int


class Head(msgspec.Struct, tag="head", array_like=True, frozen=True, omit_defaults=True):
    """The first section, which says which cluster's store this is, and at which revision.

    The flags `stale`, `doubt` and `final` say what a backup is worth, and do not change how it is restored. So earlier
    releases may ignore them.
    """

    revision: int
    cluster_id: str
    made_at: float
    release: str
    app: str = ""
    """The name of the program's state machine whose state this is; "" for the keys of the store."""
    time_ms: int = 0
    """The time of Raft's log in a backup of a program's state, whose deadlines are measured by that clock."""
    stale: Staleness | None = None
    doubt: str = ""
    """Why the copy that was read may be damaged, as its server said; "" if nothing spoke against it."""
    final: bool = False
    """Whether its cluster refused all writes from then on, so that it has every acknowledged one."""


class Pairs(msgspec.Struct, tag="pairs", array_like=True, frozen=True):
    """Some keys with their values, the TTLs of the leased keys, and a head for each pair or for none."""

    pairs: list[Pair]
    ttls_ms: dict[str, int] = {}
    heads: list[bytes] = []

    def __post_init__(self) -> None:
        if self.heads and not (len(self.heads) == len(self.pairs) and are_whole(self.heads)):
            raise ValueError("not every key has a head")


class TimedPairs(Pairs, tag="keys that expire need release 0.4.0 or later", array_like=True, frozen=True):
    """Some keys, of which at least one has a deadline. The tag is a sentence, as earlier releases show it in errors.

    deadlines: by key, in milliseconds since 1970. It is used only if there are no heads to hold them.
    """

    deadlines: dict[str, Annotated[int, msgspec.Meta(gt=0, le=REVISION_MAX)]] = {}


class BackupPage(msgspec.Struct, frozen=True):
    """A server's answer with the keys for one section. next: the first key of the next page, "" after the last."""

    revision: int
    pairs: list[Pair]
    ttls_ms: dict[str, int]
    next: str
    heads: list[bytes] = []


class Chunks(msgspec.Struct, tag="chunks", array_like=True, frozen=True):
    """Some chunks of a program's snapshot."""

    chunks: list[bytes]


class StatePage(msgspec.Struct, frozen=True):
    """A server's answer with the chunks for one section, as of an index and a time of Raft's log.

    next: what to ask for to get the next page; "" after the last.
    is_empty: answers a separate request, which asks whether the state is still that of a new instance.
    """

    index: int
    time_ms: int
    chunks: list[bytes] = []
    next: str = ""
    is_empty: bool = False


class Trailer(msgspec.Struct, tag="end", array_like=True, frozen=True):
    """The last section, with the number of keys and the bytes of all keys and values, or of all chunks."""

    keys: int
    bytes: int


Section: TypeAlias = Head | Pairs | TimedPairs | Chunks | Trailer

_encode = msgspec.msgpack.Encoder().encode
_decode: Decode[Section] = decoder(Section)


class BackupOutput(Protocol):
    """Where a backup is written to."""

    def write(self, data: bytes, /) -> object:
        """Take all of these bytes."""


class _Digest:
    """The SHA-256 of a file for etcd's clients. `trailer` gives the padding and the hash with which that file ends."""

    def __init__(self) -> None:
        self._hash = sha256()
        self._size = 0

    def add(self, data: bytes) -> None:
        self._hash.update(data)
        self._size += len(data)

    def trailer(self) -> bytes:
        padding = bytes(-self._size % _SECTOR_BYTES)
        self.add(padding)
        return padding + self._hash.digest()


class BackupWriter:
    """Writes one backup, and passes on the file's OSError.

    compress: write variant 4, which suits a file that is to be kept.
    with_digest: write variant 3 for etcd's clients. That is only for a backup of keys, and overrides `compress`.
    """

    def __init__(self, file: BackupOutput, head: Head, *, compress: bool = False, with_digest: bool = False) -> None:
        self.head = head
        self.keys = 0
        self.bytes = 0
        self._file = file
        self._crc = 0
        self._digest = _Digest() if with_digest else None
        self._zstd = ZstdCompressor(level=1) if compress and not with_digest else None
        plain = DIGEST_MAGIC if with_digest else STATE_MAGIC if head.app else MAGIC
        self._write(COMPRESSED_MAGIC if self._zstd else plain)
        self._section(head)

    def add(
        self,
        pairs: list[Pair],
        ttls_ms: dict[str, int] | None = None,
        heads: list[bytes] | None = None,
        deadlines: dict[str, int] | None = None,
    ) -> None:
        """Write some keys, in order. `deadlines` is for a caller that has no `heads`."""
        self.keys += len(pairs)
        self.bytes += _size_of(pairs)
        if deadlines or deadlines_in(heads or ()):
            self._section(TimedPairs(pairs, ttls_ms or {}, heads or [], deadlines or {}))
        else:
            self._section(Pairs(pairs, ttls_ms or {}, heads or []))

    def add_chunks(self, chunks: list[bytes]) -> None:
        """Write some chunks of a program's state."""
        self.bytes += sum(map(len, chunks))
        self._section(Chunks(chunks))

    def end(self) -> None:
        """Write the end. The file is not synced yet."""
        self._section(Trailer(self.keys, self.bytes))
        if self._digest:
            self._file.write(self._digest.trailer())

    def _section(self, section: Section) -> None:
        payload = self._zstd.compress(_encode(section)) if self._zstd else _encode(section)
        self._crc = crc32(payload, self._crc)
        self._write(_PREFIX.pack(len(payload), self._crc))
        self._write(payload)

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        if self._digest:
            self._digest.add(data)


def _size_of(pairs: list[Pair]) -> int:
    """The bytes of these keys and values. The keys are joined, so that they need only one call of `encode`."""
    return len("".join([key for key, _ in pairs]).encode()) + sum([len(value) for _, value in pairs])


def _why_not_a_backup(begin: bytes) -> str:
    if not begin:
        return "it is empty"
    if begin.startswith(b"\x1f\x8b"):
        return "it is compressed; unpack it with gunzip first"
    # Such a program converts the file to UTF-16, with its byte order mark, or changes its line ends.
    if begin.startswith((b"\xff\xfe", *(magic.rstrip() + b"\r" for magic in _MAGICS))):
        return "a program that expects text has changed it, such as > in PowerShell; copy it as binary data"
    if begin == _BOLT_BEGIN:
        return "it is a snapshot of etcd itself; restore it into an etcd, and copy the keys with `quorate move`"
    return (
        "it is of a later release"
        if begin.startswith(b"QUORATE BACKUP ") and begin.endswith(b"\n")
        else "it does not begin with 'QUORATE BACKUP'"
    )


def _deadlines_in(section: Pairs) -> dict[str, int]:
    """The deadlines of a section's keys, from its heads if it has them."""
    if not section.heads:
        return section.deadlines if isinstance(section, TimedPairs) else {}
    if not deadlines_in(section.heads):
        return {}
    return {key: at for (key, _), head in zip(section.pairs, section.heads, strict=True) if (at := deadline_of(head))}


class BackupReader:
    """Reads one backup, section by section. Raises BackupError with `name` in it for an invalid or damaged file.

    Creating the reader reads `head`. Then iterate once over `chunks` if `head.app` is set, and otherwise over `pairs`.
    `keys` and `bytes` count what has been read so far.
    """

    def __init__(self, file: BinaryIO, name: str) -> None:
        self.keys = 0
        self.bytes = 0
        self._file = file
        self._name = name
        self.parts = 0
        """How many sections of chunks were read."""
        self.ttls_ms: dict[str, int] = {}
        """The TTLs of the leased keys in the latest section of pairs."""
        self.heads: list[bytes] = []
        """The heads of the latest section of pairs; empty in the backup of an earlier release."""
        self.deadlines: dict[str, int] = {}
        """The deadlines in the latest section of pairs, by key."""
        self._crc = 0
        magic = file.read(len(MAGIC))
        if magic == FORGED:
            raise self._damaged(WHY_FORGED)
        if magic not in _MAGICS:
            raise NoBackupError(f"{name} is not a backup that this release can read: {_why_not_a_backup(magic)}")
        self._digest = _Digest() if magic == DIGEST_MAGIC else None
        if self._digest:
            self._digest.add(magic)
        self._zstd = ZstdDecompressor() if magic == COMPRESSED_MAGIC else None
        head = self._section()
        if not isinstance(head, Head):
            raise self._damaged("it has no head")
        # Unless the file is compressed, its magic has to agree with its head on whether it holds a program's state.
        if not self._zstd and bool(head.app) != (magic == STATE_MAGIC):
            raise self._damaged("its head is of another format")
        self.head: Head = head

    def pairs(self) -> Iterator[list[Pair]]:
        """All pairs, in the order of the keys. If this ends without an error, the backup is whole."""
        for section in self._sections(Pairs):
            self.keys += len(section.pairs)
            self.bytes += _size_of(section.pairs)
            self.ttls_ms, self.heads = section.ttls_ms, section.heads
            self.deadlines = _deadlines_in(section)
            yield section.pairs

    def chunks(self) -> Iterator[list[bytes]]:
        """All chunks of a program's state.  If this ends without an error, the backup is whole."""
        for section in self._sections(Chunks):
            self.parts += 1
            self.bytes += sum(map(len, section.chunks))
            yield section.chunks

    def _sections[B](self, kind: type[B]) -> Iterator[B]:
        """Yield the sections up to the end, and check the end against the totals that the caller has added up."""
        while not isinstance(section := self._section(), Trailer):
            if not isinstance(section, kind):
                raise self._damaged("it has two heads" if isinstance(section, Head) else "it mixes keys and chunks")
            yield section
        if (section.keys, section.bytes) != (self.keys, self.bytes):
            found = f"it has {self.keys} keys of {self.bytes} bytes"
            raise self._damaged(f"{found}, but {section.keys} keys of {section.bytes} bytes were written")
        if self._digest:
            trailer = self._digest.trailer()
            if self._take(len(trailer)) != trailer:
                raise self._damaged("it does not match its SHA-256")
        if self._file.read(1):
            raise self._damaged("something follows its end")

    def check(self) -> None:
        """Verify the backup by reading it to its end."""
        for _ in self.chunks() if self.head.app else self.pairs():
            pass

    def _section(self) -> Section:
        length, crc = _PREFIX.unpack(self._take(_PREFIX.size))
        if length > SECTION_BYTES_MAX:
            raise self._damaged(f"a block of {length} bytes")
        payload = self._take(length)
        self._crc = crc32(payload, self._crc)
        if crc != self._crc:
            raise self._damaged("a block does not match its checksum")
        try:
            if self._zstd and not 0 < (size := frame_content_size(payload)) <= SECTION_BYTES_MAX:
                raise self._damaged(f"a block that unpacks to {size} bytes")
            return _decode(self._zstd.decompress(payload) if self._zstd else payload)
        except (ValueError, ZstdError) as error:
            raise self._damaged(f"a block does not decode: {error}") from None

    def _take(self, length: int) -> bytes:
        taken = self._file.read(length)
        while len(taken) < length:
            # A read from a pipe may return fewer bytes although more will come.
            more = self._file.read(length - len(taken))
            if not more:
                read = f"{self.bytes} bytes" if self.parts else f"{self.keys} keys"
                raise self._damaged(f"it ends in the middle, after {read}: it was cut off")
            taken += more
        if self._digest:
            self._digest.add(taken)
        return taken

    def _damaged(self, why: str) -> BackupError:
        return BackupError(f"{self._name} is damaged ({why}): use another backup")
