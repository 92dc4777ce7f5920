"""Checks that a database and its write-ahead log are complete, belong together, and stay in place.

SQLite assumes that nobody else touches either file. This module detects such changes before they cost an acknowledged
write, whether they happen while the files are open or between two starts.

The generation is stored in the database's first page as the schema_version, which has no other use here. The first
transaction of each log writes the new generation, so that number is only in the log until the next checkpoint:

    after a checkpoint        the database has 7, and the log has nothing new
    after a transaction       the database has 7, and the log has 8
    after a checkpoint        the database has 8

This allows three checks:

- A database belongs to a log if it has the log's generation or the previous generation.
- After the first transaction of a log, its generation is written straight into a spare field of the database's header,
  which is called its mark. A database whose mark is ahead of its generation has lost its log, as a copy of the file
  alone has.
- The latest generation is also written to a note, the small file `raft.db-generation`, which stays until the files are
  closed properly. If the database and its log do not reach the note's generation, an older database was put back.

The mark bypasses SQLite, so the log's copy of the first page lacks it. Any checkpoint therefore erases it, also that of
a release which knows nothing of marks. It is written only once the log and its name are on the disk, so a power failure
cannot leave a mark without its log. Neither the mark nor the note is synced. They survive a kill, but after a power
failure they may be old or missing, and then fewer faults are detected.

`check_wal` reads a log before SQLite opens it, and `FilePair` watches both files while they are open. A log consists of
*WAL frames*, each with one page. Its header has two *salts*, which change at each restart and which every frame
repeats. So frames with other salts are left over from before. Each frame's checksum continues that of the frame before
it.
"""

import mmap
import os
import struct
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from storage.errors import CorruptFile, FileGone, StorageError, SyncError
from transport.system.disk import full_sync
from transport.telemetry.logs import logger

_log = logger("quorate.storage")

# --- a log before it is opened ----------------------------------------------------------------------------------------

_MAGIC_LITTLE, _MAGIC_BIG = 0x377F0682, 0x377F0683
"""A log begins with one of these, which gives the byte order of the words in its checksums."""
_VERSION = 3007000
_HEADER = struct.Struct(">8I")
"""The magic, the version, the size of a page, a count of checkpoints, the two salts, and the checksum in two words."""
HEADER_BYTES = _HEADER.size
_FRAME_HEADER = struct.Struct(">6I")
_WORD = 0xFFFFFFFF
_DATABASE_MAGIC = b"SQLite format 3\0"
_PAGE_SIZES = frozenset(1 << power for power in range(9, 17))
_GENERATION_AT = 40
"""Where SQLite keeps the schema_version in a database's first page."""
_MARK_AT = 72
"""The header has 20 bytes from here on that SQLite reserves and never reads."""

Checksum = tuple[int, int]


class _WalFrame(Struct, frozen=True):
    page: int
    salts: tuple[int, int]
    is_commit: bool
    stored: Checksum
    """The checksum in the frame's header."""
    words: tuple[int, ...]
    """What that checksum covers. The salts are not among these words."""


def generation_of(first_page: bytes) -> int | None:
    """The generation in the first page of a database; None when it is no database."""
    if not first_page.startswith(_DATABASE_MAGIC):
        return None
    return int.from_bytes(first_page[_GENERATION_AT : _GENERATION_AT + 4], "big")


def write_generation(database: Path, generation: int) -> None:
    """Set the generation of a closed file that has no log. Raises OSError."""
    with database.open("r+b") as file:
        file.seek(_GENERATION_AT)
        file.write(generation.to_bytes(4, "big"))


def check_wal(database: Path) -> None:
    """Raise CorruptFile if the WAL of `database` has damage that SQLite would pass over, or is another database's.

    After a crash SQLite takes the WAL up to the first frame that does not match its checksum, and drops the rest. That
    is right for a transaction that was being written. It is wrong for a flipped bit in the middle: every acknowledged
    transaction behind it would vanish in silence.

    The two can be told apart, because each commit is on the disk before the next transaction's first frame is written.
    A transaction ends in a frame that is marked as its commit. So if a frame's checksum continues that of a commit
    frame at or behind the damage, the damaged transaction was once whole on the disk.

    Other frames behind the damage prove nothing. A large transaction is written to the log before it ends, and if it is
    rolled back, its frames stay until others take their places. Damage to the very last transaction looks like a crash
    during it, and is left to SQLite.

    To be called before SQLite opens the file: closing a database folds the WAL into it, and the evidence would be gone.
    Format: https://www.sqlite.org/fileformat2.html#walformat
    """
    path = database.with_name(database.name + "-wal")
    try:
        with path.open("rb") as file:
            if file.seek(0, 2) <= _HEADER.size:
                return
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
                wal = _Wal(path, content)
                damaged, generations = wal.first_damaged_frame(), wal.generations
    except FileNotFoundError:
        return
    if damaged is not None:
        raise CorruptFile(path, f"frame {damaged} does not match its checksum, yet whole transactions follow it")
    with database.open("rb") as file:
        generation = generation_of(file.read(_GENERATION_AT + 4))
    # The database has the generation before the log's first one or, after a checkpoint, one of the log's own. There is
    # nothing to compare if no whole transaction of the log has written the first page.
    if generation is not None and generations and not generations[0] - 1 <= generation <= generations[-1]:
        raise CorruptFile(
            path,
            f"it does not belong to the {database.name} next to it: either one of the two files was put back or "
            "replaced, or they were copied while the server ran",
        )


class _Wal:
    """The frames of one WAL file."""

    def __init__(self, path: Path, content: mmap.mmap) -> None:
        fields = _HEADER.unpack_from(content)
        magic, version, self._page_size = fields[:3]
        self.salts = fields[4:6]
        self.stored = fields[6:8]
        if magic not in (_MAGIC_LITTLE, _MAGIC_BIG) or version != _VERSION:
            # The header is synced before the first frame is written: a file with frames has one.
            raise CorruptFile(path, "it does not begin as a write-ahead log")
        self._order = "<" if magic == _MAGIC_LITTLE else ">"
        if _sum(struct.unpack(f"{self._order}6I", content[:24]), (0, 0)) != self.stored:
            raise CorruptFile(path, "its header does not match its checksum")
        if self._page_size not in _PAGE_SIZES:
            raise CorruptFile(path, f"no database has pages of {self._page_size} bytes")
        self._content = content
        self._step = _FRAME_HEADER.size + self._page_size
        """The size of a frame."""
        self.count = (len(content) - _HEADER.size) // self._step
        self.generations: list[int] = []
        """The generations that whole transactions have written; known once the frames were read."""

    def frame(self, number: int) -> _WalFrame:
        """A frame by its number, from 0."""
        at = _HEADER.size + number * self._step
        page, size_after_commit, salt1, salt2, sum1, sum2 = _FRAME_HEADER.unpack_from(self._content, at)
        # The checksum covers the first two fields of the header, and the page.
        summed = self._content[at : at + 8] + self._content[at + _FRAME_HEADER.size : at + self._step]
        words = struct.unpack(f"{self._order}{len(summed) // 4}I", summed)
        return _WalFrame(page, (salt1, salt2), size_after_commit != 0, (sum1, sum2), words)

    def first_damaged_frame(self) -> int | None:
        """The first damaged frame, counted from 1. None if there is none, or if a crash can explain the damage."""
        valid, checksum = self._valid_frames()
        last = self._last_of_this_generation(valid)
        return valid + 1 if last is not None and self._continues_a_commit(valid, last, checksum) else None

    def _valid_frames(self) -> tuple[int, Checksum]:
        """How many frames SQLite would take, and the checksum of the last one. This also fills `self.generations`."""
        checksum, generations = self.stored, list[int]()
        for number in range(self.count):
            frame = self.frame(number)
            if frame.salts != self.salts or _sum(frame.words, checksum) != frame.stored:
                return number, checksum
            checksum = frame.stored
            # A generation counts only once its transaction has a commit frame.
            if frame.page == 1:
                at = _HEADER.size + number * self._step + _FRAME_HEADER.size
                generations.append(generation_of(self._content[at : at + 100]) or 0)
            if frame.is_commit:
                self.generations += generations
                generations.clear()
        return self.count, checksum

    def _last_of_this_generation(self, start: int) -> int | None:
        """The last frame from `start` on with the salts of the header: older ones are left from before a restart."""
        for number in reversed(range(start, self.count)):
            if _FRAME_HEADER.unpack_from(self._content, _HEADER.size + number * self._step)[2:4] == self.salts:
                return number
        return None

    def _continues_a_commit(self, start: int, last: int, checksum: Checksum) -> bool:
        """Whether a frame continues a commit frame, among the frames from the damaged one, `start`, to `last`.

        checksum: that of the last valid frame. `seeds` are the checksums on which the next frame may build. Usually
        that is only the one stored in the frame before. But in the damaged frame, the stored checksum may be the very
        part that is damaged, so the computed checksum counts too.
        """
        seeds, follows_commit = {checksum}, False
        for number in range(start, last + 1):
            frame = self.frame(number)
            computed = {_sum(frame.words, seed) for seed in seeds}
            continues, is_ours = frame.stored in computed, frame.salts == self.salts
            if follows_commit and continues and is_ours:
                return True
            # A commit frame is of this log if its salts say so or, should those be damaged, if its checksum does.
            follows_commit = frame.is_commit and (is_ours or continues)
            seeds = {frame.stored, *computed} if number == start else {frame.stored}
        return False


def _sum(words: tuple[int, ...], seed: Checksum) -> Checksum:
    """SQLite's running checksum over an even number of 32-bit words."""
    first, second = seed
    pairs = iter(words)
    for one, other in zip(pairs, pairs, strict=True):
        first = (first + one + second) & _WORD
        second = (second + other + first) & _WORD
    return first, second


# --- an open file and its log -----------------------------------------------------------------------------------------

_FIRST_BYTES = 100
"""The size of a database's header."""
LONG_WAL_FRAMES = 450
"""A checkpoint is due at this many frames. Writes wait for it, so it should be short. One of 500 frames took 1.5 ms,
and one of 1000 frames 2.4 ms (3.5 and 5 ms with large entries), while the throughput was the same."""
_PAGE_SIZE, _SALTS = slice(8, 12), slice(16, 24)
"""Where the log's header has these."""
_FRAME_SALTS_AT = _SALTS_BYTES = 8
"""Where a frame's header has the two salts, and how long they are together."""

FileId = tuple[int, int]
"""The device and the inode of a file."""


class FilePair:
    """Watches an open database and its log through descriptors of its own. Each check costs some system calls.

    `SqliteFile` calls `opened` once SQLite has read the files. Before each transaction it calls `has_log` and then
    reads `due`, and it calls `began` and `mark` once a new generation is committed. At the end come `folded` (only
    after a last checkpoint), `before_close` and `close`.
    """

    def __init__(self, path: Path) -> None:
        """Hold a file that is to be opened. Raises FileGone when there is none, or StorageError."""
        self._path, self._log_path = path, path.with_name(path.name + "-wal")
        self._note_path = path.with_name(path.name + "-generation")
        try:
            # Closed after SQLite's connection: closing it lets go of all locks that this process has on the file.
            self._file = os.open(path, os.O_RDWR)
        except FileNotFoundError as error:
            raise _gone(path) from error
        except OSError as error:
            raise _unusable(path, error) from error
        self._file_id = _id_of(self._file)
        self._folder = str(path.parent)
        self._folder_state: tuple[int, int, int] | None = None
        """The `_state_of` the folder when both names were last found in place."""
        self._log = self._note = -1
        """The descriptors of the log and of the note, or -1."""
        self._log_id: FileId = (0, 0)
        self._log_header = b""
        """The log's header after its first transaction. It must stay so until the log is folded into the file."""
        self._salts: bytes | None = None
        """The salts of the present log. Unknown salts are None, because a read past the log's end gives b""."""
        self._long_at = 0
        """Where in the log the frame with the number LONG_WAL_FRAMES has its salts."""
        self._folded = self._latest = 0
        """The generation in the database at the last check, and the latest one, which may still be only in the log."""
        self._first_bytes = b""
        """How the file began at the last check."""
        self._loss: FileGone | None = None
        """Set once a file is gone or overwritten. Every later check raises it again."""
        self._is_spoilt = False
        """Whether a file was overwritten or emptied, and not just removed."""
        self._has_note_failed = False
        """Whether a failure of the note has been logged. Only the first one is."""
        self.is_half_folded = False
        """Whether the last checkpoint has failed. The database may then show the log's generation, and later the one
        before again, because the kernel drops pages that it could not write. So `_folded` must not move on yet, or that
        step back would look like an older file that was put back."""

    @property
    def due(self) -> int | None:
        """The generation that the next transaction has to write, or None unless it is the first after a checkpoint."""
        return self._latest + 1 if self._folded == self._latest else None

    def opened(self, generation: int) -> None:
        """Record the generation that SQLite has read. Raises CorruptFile when there was a later one."""
        noted = self._noted()
        if noted == 0:  # No server writes this note, so the operator has accepted the older state.
            self.mark(0)
        elif generation < max(noted or 0, int.from_bytes(os.pread(self._file, 4, _MARK_AT))):
            raise CorruptFile(
                self._path,
                f"it is older than what was last written to it. Either {self._log_path.name} was left behind, removed, "
                "emptied or replaced after the server was killed, or an older file was put in its place, or it was "
                "copied while the server ran. If no other server has the data and you accept losing the last writes, "
                f"remove {self._log_path.name} and run `echo 0 > {self._note_path.name}` in its folder",
            )
        self._folded = self._latest = generation
        self.has_new_log()

    def _noted(self) -> int | None:
        """The generation in the note, if there is one. A power failure may have left it empty."""
        try:
            return int(self._note_path.read_bytes())
        except FileNotFoundError, ValueError:
            return None
        except OSError as error:
            self._note_failed("read", error)
            return None

    def mark(self, generation: int) -> None:
        """Say in the database that a log on the disk has this generation."""
        # No data depends on the mark, and the next checkpoint reports a disk that fails.
        with suppress(OSError):
            os.pwrite(self._file, generation.to_bytes(4), _MARK_AT)

    def _note_failed(self, verb: str, error: OSError) -> None:
        if not self._has_note_failed:
            self._has_note_failed = True
            _log.warning(
                "%s cannot be %s (%s): no data depends on this file, but the next start may misjudge whether %s was "
                "lost",
                self._note_path,
                verb,
                error.strerror,
                self._log_path.name,
            )

    def has_new_log(self) -> None:
        """Track the new file that SQLite has made for the log. Raises StorageError."""
        if self._log >= 0:
            os.close(self._log)
            self._log = -1
        try:
            # Writable, to be emptied: see `before_close`.
            self._log = os.open(self._log_path, os.O_RDWR)
        except OSError as error:
            raise _unusable(self._log_path, error) from error
        self._log_id = _id_of(self._log)

    def began(self, generation: int) -> None:
        """Record a generation whose first transaction is on the disk."""
        self._latest = generation
        self._log_header = header = os.pread(self._log, HEADER_BYTES, 0)
        frame_bytes = _FRAME_HEADER.size + int.from_bytes(header[_PAGE_SIZE])
        self._salts = header[_SALTS] or None
        self._long_at = HEADER_BYTES + (LONG_WAL_FRAMES - 1) * frame_bytes + _FRAME_SALTS_AT
        try:
            if self._note < 0:
                self._note = os.open(self._note_path, os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._note, b"%010d\n" % generation, 0)
        except OSError as error:
            self._note_failed("written", error)

    def sync_log(self) -> None:
        """Put the log on the disk. Raises SyncError."""
        try:
            full_sync(self._log)
        except OSError as error:
            raise SyncError(
                f"cannot use {self._path} safely: its log cannot be synced ({error.strerror}); check the disk"
            ) from error

    def has_long_log(self) -> bool:
        """After a commit: whether the log has `LONG_WAL_FRAMES` frames.

        The file's size does not tell, because a restarted log overwrites the old frames. But those have other salts.
        """
        try:
            return os.pread(self._log, _SALTS_BYTES, self._long_at) == self._salts
        except OSError:
            return False  # the next transaction finds out what is wrong

    def has_log(self, *, is_sure: bool) -> bool:
        """Whether the log is still in place. If not, nothing is lost: SQLite has it open and can fold it into the file.

        is_sure: look up the names of both files in any case. Without it, they are looked up only if the folder's time
        of change has moved. That is quicker, but can miss a removal, because some systems keep that time only in
        hundredths of a second.

        Raises FileGone when the file is no longer in place, or when one of the two has lost what was written to it, and
        SyncError when the disk does not say.
        """
        if self._loss is not None:
            raise self._loss
        try:
            return self._look(is_sure=is_sure)
        except OSError as error:
            raise SyncError(
                f"cannot use {self._path} safely: {error.strerror}; check the disk and the kernel's log"
            ) from error

    def _look(self, *, is_sure: bool) -> bool:
        # First, do both files still have their names? Every write of the server comes here, and looking up a name takes
        # as long as three reads of an open file, so this is skipped while the folder is unchanged.
        folder = _state_of(self._folder)
        has_log = True
        if is_sure or folder != self._folder_state:
            if not _is_at(self._path, self._file_id):
                self._loss = _gone(self._path)
                raise self._loss
            has_log = _is_at(self._log_path, self._log_id)
            self._folder_state = folder if has_log else None
        # Second, has the database been overwritten? Its header changes only by a checkpoint, which brings the latest
        # generation, so any other generation comes from somebody else. This is also where checkpoints are noticed.
        first_bytes = os.pread(self._file, _FIRST_BYTES, 0)
        if first_bytes != self._first_bytes:
            folded = generation_of(first_bytes)
            if folded not in (self._folded, self._latest):
                raise self._spoilt(self._path)
            if not self.is_half_folded:
                self._folded, self._first_bytes = folded, first_bytes
        # Third, has the log been overwritten? That matters only while it has transactions that the database lacks.
        if self._folded != self._latest and os.pread(self._log, HEADER_BYTES, 0) != self._log_header:
            raise self._spoilt(self._log_path)
        return has_log

    @property
    def is_sound(self) -> bool:
        """Whether the log may be folded into the file."""
        return not self._is_spoilt

    def folded(self) -> None:
        """Remove the note: the log is in the file, nothing follows, and the file may be moved or replaced."""
        if self._loss is None:
            try:
                self._note_path.unlink(missing_ok=True)
            except OSError as error:
                self._note_failed("removed", error)

    def before_close(self) -> None:
        """To be called before SQLite's connection is closed, and `close` after it."""
        if self._is_spoilt and self._log >= 0:
            # SQLite would fold the log in as it closes, although the two files no longer belong together.
            os.ftruncate(self._log, 0)

    def close(self) -> None:
        """Let go of the files."""
        for descriptor in (self._file, self._log, self._note):
            if descriptor >= 0:
                os.close(descriptor)
        self._file = self._log = self._note = -1

    def _spoilt(self, path: Path) -> FileGone:
        self._is_spoilt = True
        self._loss = FileGone(
            f"{path} was overwritten or emptied while the server used it, so its content is lost: restore this server "
            "from another server, by starting it with an empty --data-dir and the --peer HOST:PORT of a running "
            "server"
        )
        return self._loss


def _id_of(file: int) -> FileId:
    """The device and inode of an open file."""
    found = os.fstat(file)
    return found.st_dev, found.st_ino


def _is_at(path: Path, file_id: FileId) -> bool:
    """Whether a file still has this name. Raises OSError when the disk does not say."""
    try:
        found = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    except PermissionError:
        # The folders above have other permissions now, and what was opened can be used as before.
        return True
    return (found.st_dev, found.st_ino) == file_id


def _state_of(folder: str) -> tuple[int, int, int] | None:
    """A value that changes when a name in the folder does, or when another folder takes its place."""
    try:
        found = os.stat(folder)
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_mtime_ns


def _unusable(path: Path, error: OSError) -> StorageError:
    return StorageError(f"cannot use {path}: {error.strerror}; check its owner and permissions")


def _gone(path: Path) -> FileGone:
    return FileGone(
        f"{path} was removed or replaced while the server used it, so further writes would be lost: put the original "
        "file back, or start the server as a new server with an empty --data-dir"
    )
