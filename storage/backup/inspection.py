"""Reads everything at a backup target, in order to tell what is damaged and which times can be restored.

`inspect` first downloads and verifies each base. It then reads the log of changes once, in the order of its segments.
From every base, a `Walk` follows the log's change sets as a restore from that base would, until they no longer fit.
Each walk gives a `Span` of time that can be restored. For example, a log with a gap from 10:00 to 10:05 and a new base
after it gives one span up to 10:00, and another from 10:05 on.

Only good backups begin walks. The files of a lost backup key cannot be read.
"""

from collections import deque
from contextlib import aclosing

from msgspec import Struct

from storage.backup.catalog import Backup, backups_in
from storage.backup.chain import NOTHING, Walk, first_number, last_number, moment_text
from storage.backup.encryption import LostKeyError
from storage.backup.file_format import BackupError, BackupKeyError, BackupReader, Head
from storage.backup.replay import LogReader, Scratch
from storage.backup.segments import LogError, Segment, segments_in
from storage.backup.target import Target, TargetError


class Span(Struct, order=True):
    """Each moment from `begin` to `end` can be restored. The cluster and the revision are those at its end."""

    begin: float
    end: float
    cluster_id: str
    revision: int


class Inspection(Struct):
    """The result of `inspect`: how many backups and segments are whole, and which times can be restored.

    findings: what is damaged or missing.
    notes: what else limits a restore.
    """

    backups: int = 0
    segments: int = 0
    spans: list[Span] = []
    findings: list[str] = []
    notes: list[str] = []


async def inspect(target: Target, scratch: Scratch, last_shipped: int = 0) -> Inspection:
    """Verify each backup and the log. It blocks the loop. Raises TargetError.

    scratch: opens an empty temporary file.
    last_shipped: the last segment that the ownership lease names, which shows whether the end of the log is missing.
    """
    result, log, backups = Inspection(), LogReader(target), backups_in(await target.entries())
    latest = next((backup for backup in reversed(backups) if backup.is_good), None)
    bases: list[tuple[Backup, Head]] = []
    for backup in backups:
        try:
            if head := await _verified(target, scratch, backup, result):
                bases.append((backup, head))
        except LostKeyError as error:
            # An old backup whose key is lost only gets a note, but the latest good one has to be readable.
            if backup == latest:
                raise
            _note_lost_key(result, error)
    await log.list()
    last = last_number(log.parts, backups, last_shipped)
    # Old backups outlive their log, so reading begins at the oldest file of the log. But the latest base needs all
    # segments after it, so reading begins earlier if the first of those are missing.
    number = min([first_number(latest, backups), *(part.first for part in log.parts)])
    # One walk begins with an empty store at the first segment, because a cluster ships before it has a base.
    walks = _Walks([(1, None, NOTHING), *((first_number(backup, backups), backup, head) for backup, head in bases)])
    # `number` is the next segment to read. Each round reads on until a segment is missing or damaged. No walk gets past
    # such a segment, so `skip_to` ends them all, and the next round begins with the log's next file.
    while number <= last:
        walks.skip_to(number)
        try:
            async with aclosing(log.read(number, last)) as parts:
                async for part, data in parts:
                    for segment in segments_in(part.name, data):
                        if segment.number == number:  # A merged file may begin with segments that were read already.
                            walks.take(segment)
                            number += 1
                            result.segments += 1
        except LostKeyError as error:
            _note_lost_key(result, error)
            number = log.next_after(number, last)
            walks.skip_to(number)
        except LogError as error:
            # A missing segment is no finding if it is older than the whole log, and the latest base does not need it.
            was_pruned = bool(log.parts) and number < min(log.parts[0].first, first_number(latest, backups))
            if not was_pruned:
                result.findings.append(str(error))
            number = log.next_after(number, last)
            walks.skip_to(number)
    _note_break(result, walks.finish())
    result.spans = walks.spans
    return result


def _note_break(result: Inspection, broken_at: float | None) -> None:
    if broken_at is not None:
        result.notes.append(
            f"the log breaks off at {moment_text(broken_at)}, and no later backup continues from there yet"
        )


def _note_lost_key(result: Inspection, error: LostKeyError) -> None:
    note = f"the files that need the earlier backup key {error.fingerprint} were not checked"
    if note not in result.notes:
        result.notes.append(note)


async def _verified(target: Target, scratch: Scratch, backup: Backup, result: Inspection) -> Head | None:
    """Download and check a backup, and note the outcome in `result`. Returns its head if it is whole and good."""
    with scratch() as file:
        try:
            await target.download(backup.name, file)
            reader = BackupReader(file, backup.name)
            reader.check()
        except TargetError:
            if any(entry.name == backup.name for entry in await target.entries()):
                raise
            return None  # it was pruned meanwhile
        except BackupKeyError:
            # A wrong key is no damage, so it must not become a finding below.
            raise
        except BackupError as error:
            result.findings.append(str(error))
            return None
    result.backups += 1
    if not backup.is_good:
        result.notes.append(f"{backup.name} is {'in doubt' if backup.is_in_doubt else 'stale'}")
    return reader.head if backup.is_good else None


class _Walks:
    """The walks from all bases in one pass over the log. Two that reach the same state go on as one.

    A walk begins when the pass gets to its base's first segment, and becomes a span when it ends.
    """

    def __init__(self, bases: list[tuple[int, Backup | None, Head]]) -> None:
        self.spans: list[Span] = []
        self._waiting = deque(sorted(bases, key=lambda base: base[0]))
        """The bases whose walks have not begun, each with the number of its first segment and its head."""
        self._going: dict[Walk, float] = {}
        """The walks in progress, each with the first moment that it can restore. That is 0 for the walk from an empty
        store, until it takes a change set."""

    def skip_to(self, number: int) -> None:
        """Jump to this segment. All walks that need an earlier segment end, whether they are going or waiting."""
        self._begin(number - 1)
        for walk in [*self._going]:
            self._end(walk)

    def take(self, segment: Segment) -> None:
        """Show the next segment to all walks, including those that begin with it."""
        self._begin(segment.number)
        for change_set in segment.change_sets:
            moved = [walk for walk in self._going if walk.takes(segment.cluster_id, change_set)]
            if moved:  # These walks now have the same state, so one of them goes on for all, from the earliest moment.
                self._going[moved[0]] = min(self._going.pop(walk) or change_set.at for walk in moved)
                # A walk has `broken_at` since the first change set that did not fit. Another walk has now got past that
                # point, so the broken walks will not go on, and their spans end.
                for walk in [walk for walk in self._going if walk.broken_at is not None]:
                    self._end(walk)

    def finish(self) -> float | None:
        """End all walks, and join their spans.

        If all the last walks are stuck at change sets that do not fit, this returns when the log breaks off, and else
        None.
        """
        # A base may have no segments after it yet. Its walk still gives a span, of a single moment.
        self._begin(self._waiting[-1][0] if self._waiting else 0)
        breaks = [walk.broken_at for walk in self._going]
        self.skip_to(0)  # No walk waits any more, so this only ends those that are going.
        joined: list[Span] = []
        # Spans that end in the same state are joined, because the store did not change between them. A span that lies
        # within the one before it is dropped.
        for span in sorted(self.spans):
            if joined and (span.cluster_id, span.revision) == (joined[-1].cluster_id, joined[-1].revision):
                joined[-1].end = max(joined[-1].end, span.end)
            elif not joined or span.end > joined[-1].end:
                joined.append(span)
        self.spans = joined
        return breaks[-1] if breaks and None not in breaks else None

    def _begin(self, number: int) -> None:
        """Begin the waiting walks whose first segment is this one or an earlier one."""
        while self._waiting and self._waiting[0][0] <= number:
            _, base, head = self._waiting.popleft()
            self._going[Walk(base, head)] = head.made_at

    def _end(self, walk: Walk) -> None:
        """Turn a walk into a span. A walk from the empty store that took no change set gives none."""
        if begin := self._going.pop(walk):
            self.spans.append(Span(begin, walk.moment, walk.cluster_id, walk.revision))
