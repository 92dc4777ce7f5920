"""Turns a target into an ordinary backup: a base, with the log's changes up to the end or up to a time.

A leader may merge and prune the bases and the log's parts while we read them, so nothing counts as missing before a new
listing shows the same.

1. `fetched` lists the bases and the end of the log.
2. `_Replay` downloads the latest base that is early enough.
3. `LogReader` reads the parts after that base, several at a time. A `Walk` decides which of their change sets lead on
   from the base, and a `ChangeOverlay` gathers the changes of those change sets.
4. If a takeover says that a new cluster's founders have restored another base, `_Replay` begins again with that one.
5. The result is a `ReplayedBackup`, whose `read` merges the base and the changes. `replayed` also writes it to a file.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, aclosing, asynccontextmanager, contextmanager
from enum import Enum
from functools import partial
from math import inf
from typing import BinaryIO, Final, TypeAlias

from attrs import evolve, frozen
from tenacity import retry, retry_if_exception_type, stop_after_attempt, wait_incrementing

from storage.backup.catalog import Backup, recent_backups
from storage.backup.chain import NOTHING, Walk, bases_until, first_number, last_number, moment_text, tail_number
from storage.backup.encryption import WrongKeyError
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.overlay import ChangeOverlay, Overlaid
from storage.backup.retention import LEVELS
from storage.backup.segments import FOLDER, LogError, Part, missing, part_name, parts_in, route, segments_in
from storage.backup.target import SMALL_BYTES_MAX, Stored, Target, TargetError, in_thread
from transport.version import __version__

READS_MAX: Final = 12
"""How many parts are read at a time."""
AHEAD_BYTES_MAX: Final = 32 << 20
"""No further read begins while the parts that were read ahead have so many bytes."""
WINDOW_NAMES: Final = 5000
"""How many names one listing of the older log has. That is more than the widest merge, with all the parts within it."""
TRIES: Final = 3
_PAUSES: Final = wait_incrementing(0.25, 0.25)
SAME_MOMENT_S: Final = 0.002
"""A walk that is this close to the wanted time has reached it. Our messages round times up to a millisecond, so a time
that you copy from one into --at is slightly later than the change that it dates."""

Scratch: TypeAlias = Callable[[], AbstractContextManager[BinaryIO]]
"""Opens an empty temporary file."""


class RestoreStage(Enum):
    """The stages of a restore from a target, in their order. This module carries out the first two."""

    DOWNLOAD = "downloading the base"
    FOLLOW = "reading the later changes"
    CHECK = "checking the data"
    SEND = "loading the data"
    BUILD = "building indexes"


OnProgress: TypeAlias = Callable[[RestoreStage, int, int], None]
"""Is called with a stage, how much of it is done, and its total. The calls may come from other threads."""


class DamagedBaseError(BackupError):
    """The base cannot be read."""


class BrokenLogError(BackupError):
    """A part that the restore needs is missing or damaged.

    number: the first segment that cannot be read.
    moment: the last time that can be restored; 0 if there is none.
    part: the damaged file, and the last time that can be restored if it is removed. It is None if a part is missing.
    is_spare: other files have all the segments that are needed from the damaged one, so it can be removed without loss.
    """

    def __init__(
        self, text: str, number: int, moment: float, part: tuple[Part, float] | None = None, *, is_spare: bool = False
    ) -> None:
        super().__init__(text)
        self.number, self.moment, self.part, self.is_spare = number, moment, part, is_spare


@frozen
class ReplayedBackup:
    """A state that a cluster once had.

    file: from `replayed`, a backup of the state that has yet to be checked. From `fetched`, it is only the base. It is
        None if there is no such file.
    head: the state's cluster and revision, and in `made_at` the time at which the store had that state.
    base: the backup with which the replay began; None if it began with an empty store.
    is_replayed: whether the log has added to the base.
    lacks: which changes up to the wanted time could not be restored, and why; "" if none are known.
    next_at: the time of the first change that was left out as too late.
    last_number: the number of the log's last segment.
    read: returns a new reader of the whole state, which needs no file of it.
    walk: the walk that has led to the state, which can go on with the segment `next_number`.
    """

    file: BinaryIO | None
    head: Head
    base: Backup | None
    is_replayed: bool
    lacks: str
    next_at: float | None
    last_number: int
    read: Callable[[], BackupReader | Overlaid]
    walk: Walk
    next_number: int

    @property
    def source(self) -> str:
        """What it was made of, for people."""
        if self.base is None:
            return "the log"
        return f"{self.base.name} and the log" if self.is_replayed else self.base.name


@asynccontextmanager
async def replayed(
    target: Target, scratch: Scratch, at: float | None = None, last_shipped: int = 0
) -> AsyncIterator[ReplayedBackup]:
    """The latest state at a target, or the last one up to a time. Raises BackupError, and the files' OSError.

    last_shipped: the last segment that the ownership lease names, which shows whether the end of the log is missing.
    """
    async with fetched(target, scratch, at, last_shipped) as found:
        if isinstance(state := found.read(), Overlaid) and found.is_replayed:
            with scratch() as file:
                with _reading_base():
                    await in_thread(partial(state.write, file))
                yield evolve(found, file=file)
        else:
            # The log has added nothing, so the base's own file is the result. `read` has moved its position.
            if found.file:
                found.file.seek(0)
            yield found


@asynccontextmanager
async def fetched(
    target: Target,
    scratch: Scratch,
    at: float | None = None,
    last_shipped: int = 0,
    on_progress: OnProgress = lambda *_: None,
    *,
    buffer_bytes: float = inf,
) -> AsyncIterator[ReplayedBackup]:
    """Like `replayed`, for a caller that uses `ReplayedBackup.read`. That saves writing a second file.

    buffer_bytes: a lower limit than usual for what is read ahead, and for the changes that gather in memory.
    """
    log, backups = LogReader(target, buffer_bytes), await recent_backups(target, at)
    for attempt in range(1, TRIES + 1):
        with ExitStack() as files:
            try:
                # Only the segments after the latest base are listed now, because most restores need no others.
                await log.list(tail_number(backups))
                found = await _Replay(target, log, backups, scratch, at, last_shipped, on_progress=on_progress).find(
                    files
                )
            except BrokenLogError, TargetError:
                before, backups = backups, await recent_backups(target, at)
                if backups == before or attempt == TRIES:
                    raise
                continue  # pruning may have taken the base or its log
            yield found
            return


async def list_window(folder: Target, first: int) -> tuple[list[Part], int | None]:
    """List up to WINDOW_NAMES parts from segment `first` on.

    Returns the parts, and the segment with which the next window begins, or None at the log's end.
    """
    entries = await folder.entries(part_name(first - 1), WINDOW_NAMES)
    parts = parts_in(entries)
    if len(entries) < WINDOW_NAMES or not parts:
        return parts, None
    # Parts are listed by their last segment, so a listing that was cut off may show single segments without the merged
    # part that replaces them. No merge reaches across a multiple of the widest merge, `LEVELS[-1]`, so the window ends
    # at the last such multiple. If there is none after `first`, it ends at its last part, and always moves on.
    aligned = parts[-1].last // LEVELS[-1] * LEVELS[-1]
    end = aligned if aligned > first else max(parts[-1].last, first + 1)
    return [part for part in parts if part.last < end], end


class LogReader:
    """Reads the parts of a target's log in order, several at a time. It lists older ones only as it gets to them."""

    def __init__(self, target: Target, buffer_bytes: float = inf) -> None:
        self.buffer_bytes = buffer_bytes
        self.parts: Sequence[Part] = ()
        """The parts that the last call of `list` has found, from the segment `_listed_from` on."""
        self._folder = target.below(FOLDER)
        self._listed_from = 1

    async def list(self, first: int = 1) -> None:
        """Learn which parts there are from a segment on."""
        entries = await self._folder.entries(part_name(first - 1))
        self.parts, self._listed_from = await in_thread(partial(parts_in, entries)), first

    async def begins_after(self, number: int) -> bool:
        """Whether the log has only later segments than this."""
        return any(part.first > number for part in parts_in(await self._folder.entries(limit=1)))

    async def read(self, first: int, last: int) -> AsyncGenerator[tuple[Part, bytes]]:
        """Yield the parts with the segments from `first` to `last`, each with its bytes. Raises LogError at a gap.

        A merged part may also have segments outside of that range, which the caller has to skip.
        """
        misses = 0  # How often in a row the segment `first` was not found.
        while first <= last:
            # Each round reads either one window of the older log, or everything that `list` has found.
            is_older = first < self._listed_from
            parts, end = await list_window(self._folder, first) if is_older else (self.parts, None)
            until = min(last, end - 1) if end else last
            # `hole` is the error for the first missing segment, if there is one, and `chosen` are the parts before it.
            chosen, hole = route(parts, first, until)
            async with aclosing(self._fetch(chosen)) as fetched:
                async for part, stored in fetched:
                    if stored is None:
                        hole = missing(first, part.last)
                        break
                    yield part, stored.data
                    first, misses = part.last + 1, 0
            # A leader may have merged the missing parts meanwhile, so list again before giving up. A window of the
            # older log is listed anew by the next round anyway.
            if hole:
                if (misses := misses + 1) == TRIES:
                    raise hole
                if not is_older:
                    await self.list(self._listed_from)

    def next_after(self, number: int, last: int) -> int:
        """Where the log goes on after a segment that cannot be read."""
        return min((part.first for part in self.parts if part.first > number), default=last + 1)

    async def _fetch(self, parts: Sequence[Part]) -> AsyncGenerator[tuple[Part, Stored | None]]:
        """Yield each part with its content, or None if it is gone. The next parts are read meanwhile."""
        # `reads` are the tasks whose parts have not been yielded yet, and `ahead_bytes` is the size of those parts.
        reads: deque[asyncio.Task[Stored | None]] = deque()
        begun = ahead_bytes = 0
        ahead_max = min(AHEAD_BYTES_MAX, self.buffer_bytes)
        try:
            for part in parts:
                while begun < len(parts) and len(reads) < READS_MAX and ahead_bytes < ahead_max:
                    reads.append(asyncio.create_task(self._read(parts[begun])))
                    begun, ahead_bytes = begun + 1, ahead_bytes + parts[begun].entry.size
                yield part, await reads.popleft()
                ahead_bytes -= part.entry.size
        finally:
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)

    @retry(retry=retry_if_exception_type(TargetError), stop=stop_after_attempt(TRIES), wait=_PAUSES, reraise=True)
    async def _read(self, part: Part) -> Stored | None:
        """Read a part, with retries, because one failure among hundreds of reads must not cost the whole restore."""
        return await self._folder.read(part.name, max(part.entry.size, SMALL_BYTES_MAX))


class _Replay:
    """One attempt, with one listing of the bases."""

    def __init__(
        self,
        target: Target,
        log: LogReader,
        backups: list[Backup],
        scratch: Scratch,
        at: float | None,
        last_shipped: int,
        *,
        on_progress: OnProgress,
    ) -> None:
        self._on_progress = on_progress
        self._target, self._log, self._backups, self._scratch = target, log, backups, scratch
        self._until = inf if at is None else at
        self._last = last_number(log.parts, backups, last_shipped)
        self._bases: dict[str, Backup | None] = {"": None}
        """The bases that have not been tried, by name and the latest last. "" stands for the empty store before the
        log."""
        self._bases |= {backup.name: backup for backup in (backups if at is None else bases_until(backups, at))}

    async def find(self, files: ExitStack) -> ReplayedBackup:
        """Try the latest base, and then any base to which an attempt refers. `files` closes the files of the result."""
        outcome: ReplayedBackup | str = next(reversed(self._bases))
        while isinstance(outcome, str):
            files.close()  # This removes the temporary files of the previous attempt.
            outcome = await self._from(self._bases.pop(outcome), files)
        return outcome

    async def _from(self, base: Backup | None, files: ExitStack) -> ReplayedBackup | str:
        """The state that a base leads to, or the name of the base to try instead."""
        file = files.enter_context(self._scratch()) if base else None

        def read_base() -> BackupReader | None:
            if not (base and file):
                return None
            file.seek(0)
            return BackupReader(file, f"{base.name} at {self._target}")

        if base and file:
            size = base.entry.size
            self._on_progress(RestoreStage.DOWNLOAD, 0, size)
            async with self._target.transfer_of(size):
                await self._target.download(
                    base.name, file, lambda: self._on_progress(RestoreStage.DOWNLOAD, file.tell(), size)
                )
        with _reading_base():
            reader = read_base()
        head = reader.head if reader else NOTHING
        # A base's name has only whole seconds, so it may have looked early enough. The base before it is tried then,
        # and `setdefault` makes sure that at least the empty store is left to try.
        if base and head.made_at > self._until:
            self._bases.setdefault("", None)
            return next(reversed(self._bases))
        walk = Walk(base, head, self._until)
        overlay = ChangeOverlay(files.enter_context(self._scratch()), self._log.buffer_bytes)
        # The log does not continue the state of a program's own state machine, a backup of a copy that may be damaged,
        # or one that was read without a quorum.
        is_alone = head.app or head.doubt or head.stale
        number = first_number(base, self._backups)
        lacks, number = ("", number) if is_alone else await self._follow(walk, overlay, number)
        # A takeover has shown that its founders restored another base. We try that one, unless we have done so before.
        if walk.other_base is not None and walk.other_base in self._bases:
            return walk.other_base
        head = Head(walk.revision, walk.cluster_id, walk.moment, __version__) if walk.has_moved else head

        def read() -> BackupReader | Overlaid:
            reader = read_base()
            return reader if reader and not walk.has_moved else Overlaid(head, reader, overlay)

        return ReplayedBackup(file, head, base, walk.has_moved, lacks, walk.next_at, self._last, read, walk, number)

    async def _follow(self, walk: Walk, overlay: ChangeOverlay, number: int) -> tuple[str, int]:
        """Walk the log from segment `number` on, and gather the changes in `overlay`.

        Returns what the state lacks, in words, and the segment to go on with. Raises BrokenLogError if a missing or
        damaged part keeps the walk from the wanted time.
        """

        def take(part: Part, data: bytes) -> None:
            nonlocal number
            for segment in segments_in(part.name, data):
                if segment.number == number <= self._last:  # A merged part may have earlier and later segments too.
                    for change_set in segment.change_sets:
                        if walk.takes(segment.cluster_id, change_set):
                            overlay.add(change_set)
                        elif walk.next_at is not None:
                            return  # The change set is too late. `number` stays, because the segment is not finished.
                    number += 1
                    self._on_progress(RestoreStage.FOLLOW, number - start, self._last + 1 - start)

        # These describe a damaged part for the error. `reading` is the part that is being decoded, with the time that
        # the walk had reached before it, and `first` is the first segment that is needed from it.
        reading: tuple[Part, float] | None = None
        start = first = number
        try:
            async with aclosing(self._log.read(number, self._last)) as parts:
                async for part, data in parts:
                    reading, first = (part, walk.moment), number
                    await in_thread(partial(take, part, data))
                    reading = None
                    if walk.next_at is not None:
                        break
        except WrongKeyError as error:
            return self._ends_with_key(walk, error), number
        except LogError as error:
            # The damage is an error unless the walk has already reached the wanted time.
            if self._until > walk.moment + SAME_MOMENT_S:
                may_be_pruned = self._until < inf and await self._log.begins_after(number)
                hint = ", perhaps because it was older than --backup-retain" if may_be_pruned else ""
                is_spare = reading is not None and _is_spare(reading[0], first, self._log.parts)
                text = f"at {self._target}, {error}{hint}"
                raise BrokenLogError(text, number, walk.moment, reading, is_spare=is_spare) from None
            return f"later changes cannot be restored: {error}", number
        return _lacks(walk), number

    def _ends_with_key(self, walk: Walk, error: WrongKeyError) -> str:
        """Say what the state lacks if the rest of the log needs another key, or raise the error.

        A restore up to a time may end there, if it has got any state. A restore of the latest state must not, because
        it would seem complete.
        """
        if self._until == inf or not walk.moment:
            raise error
        return f"later changes cannot be restored: {error}"


def _is_spare(part: Part, first: int, parts: Sequence[Part]) -> bool:
    """Whether other parts have this part's segments from `first` on, as they do for a while after a merge."""
    _, hole = route([one for one in parts if one.name != part.name], first, part.last)
    return hole is None


def _lacks(walk: Walk) -> str:
    """What a walk's state lacks of the changes up to the wanted time, in words; "" if nothing is known."""
    if walk.broken_at is not None:
        return f"the log breaks off at {moment_text(walk.broken_at)}, and the changes from then on need a later base"
    if walk.next_at is not None and walk.is_next_undated:
        return (
            "the changes around that time lost their timestamps in an outage or a restart, and count as made at "
            f"{moment_text(walk.next_at)}"
        )
    return ""


@contextmanager
def _reading_base() -> Iterator[None]:
    """Turn a BackupError into DamagedBaseError, for which the caller can advise another base."""
    try:
        yield
    except BackupError as error:
        raise DamagedBaseError(str(error)) from None
