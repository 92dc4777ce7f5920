"""Goes through all that a target knows of a span of time: the state at its start, and each change from there on.

A restore needs only the final state, so it begins with the last base and skips what came before. A timeline shows every
change set instead, for example to find the rows that were deleted.

`Timeline.run` first gives its `Observer` the state at the start, and then each change set. A `Walk` decides which
change sets lead on from the present state, and its `moment` is the time of that state. Where the log does not lead on,
the timeline notes a `Gap`, and goes on from the first state that is known after it. That is either the next base, or
the state that the founders of a new cluster have restored, which their takeover names.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from math import inf
from typing import NamedTuple, Protocol

from storage.backup.catalog import Backup, recent_backups
from storage.backup.chain import NOTHING, Walk, bases_until, first_number, tail_number
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.overlay import Overlaid
from storage.backup.replay import SAME_MOMENT_S, BrokenLogError, LogReader, ReplayedBackup, Scratch, fetched
from storage.backup.segments import ChangeSet, LogError, Segment, segments_in
from storage.backup.target import Target
from storage.kv.messages.keys import ALL_KEYS, Span
from transport.version import __version__


class TooEarlyError(BackupError):
    """The target does not know the state at the start. moment: a time that it knows; 0 if there is none."""

    def __init__(self, text: str, moment: float) -> None:
        super().__init__(text)
        self.moment = moment


class Observer(Protocol):
    """Takes the steps of a timeline in order."""

    async def load(self, state: BackupReader | Overlaid) -> None:
        """Take the first state, or the one after a gap."""

    def apply(self, change_set: ChangeSet, repeated: list[Span]) -> None:
        """Take the next change set. repeated: the ranges of keys in which it may repeat removals of an earlier change
        set."""


class Gap(NamedTuple):
    """A time in which the changes are unknown. end: None if no later state is known."""

    start: float
    end: float | None
    why: str


class Timeline:
    """One pass over a target, up to the time `until` or to the log's end.

    scratch: opens an empty temporary file.
    last_shipped: the last segment that the ownership lease names, which shows whether the end of the log is missing.
    """

    def __init__(
        self, target: Target, scratch: Scratch, observer: Observer, until: float | None, last_shipped: int
    ) -> None:
        self._target, self._scratch, self._observer, self._last_shipped = target, scratch, observer, last_shipped
        self._until = inf if until is None else until
        self.gaps: list[Gap] = []
        self._log = LogReader(target)
        self._backups: list[Backup] = []
        self._bases: list[Backup] = []
        """The bases that may still lead across a gap, the earliest first."""
        self._walk = Walk(None, NOTHING)
        self._number = self._taken = self._last = 0
        """The segment to read next, the last one with a change set that was taken, and the log's last."""
        self._damage = ""
        """Why the last `_follow` could not read the log to its end; "" if it could."""
        self._takeover: Segment | None = None
        """The first segment with a takeover that has restored another state than the walk's."""

    async def run(self, since: float) -> Head:
        """Show the observer each step; returns the last state's head. Raises BackupError, and the files' OSError."""
        await self._begin(since)
        await self._follow()
        while await self._cross_gap():
            await self._follow()
        walk = self._walk
        # Damage is an error only if no base leads past it, and the walk has not reached the wanted time.
        if self._damage and self._until > walk.moment + SAME_MOMENT_S:
            raise BrokenLogError(f"at {self._target}, {self._damage}", self._number, walk.moment)
        if walk.broken_at is not None:  # The log has later change sets, but they do not lead on from the last state.
            self.gaps.append(Gap(walk.moment, None, "the log has a gap"))
        return Head(walk.revision, walk.cluster_id, walk.moment, __version__)

    async def _begin(self, since: float) -> None:
        """Show the observer the state at the start, and list what comes after it."""
        self._backups = await recent_backups(self._target, since)
        try:
            async with fetched(self._target, self._scratch, since, self._last_shipped) as found:
                await self._resume(found)
        except BrokenLogError as error:
            raise (TooEarlyError(str(error), error.moment) if error.moment else self._too_early()) from None
        self._last = found.last_number
        await self._log.list(tail_number(self._backups))
        # The servers number their backups. One that was made by hand has no number and no position in the log, so it is
        # used only if there are no others.
        bases = bases_until([backup for backup in self._backups if backup.number] or self._backups, self._until)
        self._bases = bases[bases.index(found.base) + 1 :] if found.base in bases else bases

    def _too_early(self) -> TooEarlyError:
        """The error for a start before the first base. It names a time that is late enough."""
        # A base's name has only whole seconds, so the base may be up to a second later than its name says.
        first_at = min((backup.made_at + 1 for backup in self._backups if backup.is_good), default=0)
        why = "does not reach back so far" if first_at else "has no backup"
        return TooEarlyError(f"{self._target} {why}", first_at)

    async def _resume(self, found: ReplayedBackup) -> None:
        """Show the observer a restored state, and go on with the walk that has led to it."""
        await self._observer.load(found.read())
        self._walk, self._number = found.walk, found.next_number
        self._walk.extend(self._until)

    async def _follow(self) -> None:
        self._damage, self._takeover = "", None
        try:
            async with aclosing(self._segments()) as segments:
                async for segment in segments:
                    if not all(self._step(segment, change_set) for change_set in segment.change_sets):
                        break
        except LogError as error:
            self._damage = str(error)
        # The walk began without a base, and no change set has led on from the empty store.
        if not self._walk.cluster_id:
            raise self._too_early()

    async def _segments(self) -> AsyncGenerator[Segment]:
        """Yield the segments from `_number` on. One counts as read only when the caller asks for the next."""
        async with aclosing(self._log.read(self._number, self._last)) as parts:
            async for part, data in parts:
                for segment in segments_in(part.name, data):
                    if segment.number == self._number <= self._last:
                        yield segment
                        self._number += 1

    def _step(self, segment: Segment, change_set: ChangeSet) -> bool:
        """Apply a change set if it leads on from the walk's state. Returns False if it is later than the wanted
        time."""
        walk = self._walk
        # A change set that overlaps the state may repeat any removal. Otherwise it repeats only those of the large
        # deletes in progress, which an earlier step may have reported.
        repeated = (
            [ALL_KEYS] if change_set.after < walk.revision else [(delete.start, delete.end) for delete in walk.sweeps]
        )
        start = max(walk.moment, change_set.since)
        if is_taken := walk.takes(segment.cluster_id, change_set):
            self._observer.apply(change_set, repeated)
            self._taken = segment.number
        # An undated change set has lost the times of its changes, so all the time from `start` to its date counts as a
        # gap. That also holds for a change set that is dated too late, if some of its changes may be early enough.
        is_in_span = is_taken or (walk.next_at is not None and walk.is_next_undated)
        if change_set.is_undated and change_set.at > start and walk.broken_at is None and is_in_span:
            self._add_gap(start, change_set.at, "they were shipped late, without their timestamps")
        if walk.next_at is not None:
            return False
        # `other_base` is set while the walk is stuck behind a takeover that has restored another state. The first such
        # takeover is remembered for `_cross_gap`, unless the timeline has crossed to it already.
        if walk.other_base is None:
            self._takeover = None
        elif change_set.kind == "takeover" and segment.number > self._taken:
            self._takeover = self._takeover or segment
        return True

    async def _cross_gap(self) -> bool:
        """Go to the first state that is known after the walk's; returns False if there is none."""
        while self._bases or self._takeover:
            takeover = self._takeover
            # Take whichever comes first in the log: the takeover, or the next base.
            if takeover and not (self._bases and self._bases[0].log_from <= takeover.number):
                self._takeover = None
                if await self._cross_to_takeover(takeover):
                    return True
            elif await self._cross_to_base(self._bases.pop(0)):
                return True
        return False

    async def _cross_to_takeover(self, takeover: Segment) -> bool:
        """Go on from the state that a takeover's founders began with. Returns False if that cannot be restored."""
        try:
            async with fetched(self._target, self._scratch, takeover.change_sets[0].at, self._last_shipped) as found:
                if found.head.cluster_id != takeover.cluster_id:
                    return False
                self._note_gap(found.head)
                await self._resume(found)
        except BrokenLogError:
            return False  # A later base may lead on.
        self._taken = takeover.number
        return True

    async def _cross_to_base(self, base: Backup) -> bool:
        """Go on from a base. Returns False if it is too late, or if the walk has already passed it."""
        if 0 < base.log_from <= self._taken:  # The walk has taken a change set from the segments after this base.
            return False
        with self._scratch() as file:
            async with self._target.transfer_of(base.entry.size):
                await self._target.download(base.name, file)
            file.seek(0)
            state = BackupReader(file, f"{base.name} at {self._target}")
            if state.head.made_at > self._until or not self._is_ahead(base, state.head):
                return False
            self._note_gap(state.head)
            await self._observer.load(state)
        self._walk, self._number = Walk(base, state.head, self._until), first_number(base, self._backups)
        return True

    def _is_ahead(self, base: Backup, head: Head) -> bool:
        walk = self._walk
        is_own = head.cluster_id == walk.cluster_id
        if is_own and head.revision > walk.revision:
            return True
        # Otherwise the times decide, but only if the log cannot lead to this base. That is so after damage or a gap,
        # and for the base of another cluster that ships nothing.
        is_cut_off = bool(self._damage) or walk.broken_at is not None or not (is_own or base.log_from)
        return is_cut_off and head.made_at >= walk.moment

    def _note_gap(self, head: Head) -> None:
        """Note a gap from the walk's state to this one, unless they are the same state and the log is unbroken."""
        walk = self._walk
        if (head.cluster_id, head.revision) == (walk.cluster_id, walk.revision) and not self._is_past_gap(head):
            return
        why = "the log has a gap" if self._is_past_gap(head) else self._damage or "they were not shipped"
        self._add_gap(walk.moment, head.made_at, why)

    def _add_gap(self, start: float, end: float, why: str) -> None:
        """Add a gap, or extend the last one if it ends where this one starts and has the same reason."""
        is_joined = self.gaps and self.gaps[-1][1:] == (start, why)
        self.gaps.append(Gap(self.gaps.pop().start if is_joined else start, end, why))

    def _is_past_gap(self, head: Head) -> bool:
        """Whether the log breaks off after the walk's state, and the state with this head is from after that break."""
        return self._walk.broken_at is not None and head.made_at >= self._walk.broken_at
