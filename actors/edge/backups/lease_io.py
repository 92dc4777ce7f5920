"""Reads, writes and probes the ownership lease at the target, and saves what this server has seen in a local file.

`LeaseClient` does the I/O for the core in ownership.py. To claim the lease, it reads the lease, asks the core what to
write in its place, and puts that on the condition that the lease is still unchanged. If another server was quicker, it
begins again. A renewal is a claim too. `probe` tests whether the target really enforces such conditions, which some
services ignore.

Some targets accept only one write of a file in a second, so each put first waits for a free slot.

The file `watched` in the data directory holds a `LeaseObservation`, which says above all for how long this server has
seen the lease unchanged. So the wait for the lease's expiry goes on after a restart.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from actors.edge.backups.expiry import LeaseObservation
from actors.edge.backups.lease import (
    NAME,
    Claimant,
    LeaseRefusedError,
    MustWaitError,
    OwnershipLease,
    decode,
    needs_listing,
    needs_put,
)
from actors.edge.backups.messages import TargetChanged, Throttled
from actors.edge.backups.ownership import LeaseReading, Ownership, Time
from actors.runtime.actor import Context
from storage.backup.catalog import Backup, recent_backups
from storage.backup.target import LostRaceError, Stored, Target, TargetError

FILE_NAME: Final = "watched"
RACES_MAX: Final = 4
ANSWER_S: Final = 1.0
"""The least time that `retry` waits for an answer before it begins again. It is short, because a server that stops has
only seconds, and one lost answer must not use them up."""
ANSWER_MAX_S: Final = 4.0
"""Once `retry` would wait longer than this, it sets no limit, and the target's own time limits apply."""

_NO_VERSION: Final = f'"{0:032}"'
"""A well-formed version that no file has, for `probe`."""

Change = Callable[[OwnershipLease, Sequence[Backup]], OwnershipLease]
"""Alters the lease that a claim is about to write, given the target's bases. For example, it gives out a backup's
number."""


def time_of(context: Context) -> Time:
    """The present moment."""
    return Time(context.now(), context.boot_now())


def load_seen(data_dir: Path, location: str) -> LeaseObservation:
    """What earlier processes have seen at this target; nothing if the file is lost or damaged."""
    with suppress(OSError, ValueError):
        seen = msgspec.json.decode((data_dir / FILE_NAME).read_bytes(), type=LeaseObservation)
        if seen.location == location:
            return seen
    return LeaseObservation(location)


def save_seen(data_dir: Path, seen: LeaseObservation) -> None:
    """Keep what was seen for the next process. A failure of the disk is ignored, as if the file had been lost."""
    draft = data_dir / f"{FILE_NAME}.new"
    with suppress(OSError):
        draft.touch(0o600)
        draft.write_bytes(msgspec.json.encode(seen))
        draft.replace(data_dir / FILE_NAME)


class LeaseClient:
    """Makes the requests for the lease, and brings the target's answers to the core.

    flush: called after each call of the core, which may have changed its verdict on whether this server may serve.
    """

    def __init__(self, context: Context, target: Target, core: Ownership, flush: Callable[[], None]) -> None:
        self._context, self._target, self._core, self._flush = context, target, core, flush
        self.reading, self.writing = asyncio.Lock(), asyncio.Lock()
        """Held by `read`, and by `claim` and `probe`. The actor looks at them to avoid queueing behind a target that
        hangs."""
        self._written: Stored | None = None
        """The ownership lease as this server has last written it; None if it may have changed."""
        self._answer_s = ANSWER_S
        """How long `retry` waits for an answer. It adapts to the target's speed."""
        self._claims = 0
        """How many claims are under way or waiting. A probe gives its slot up to them."""

    async def read(self) -> LeaseReading:
        """Read the lease for the count of its expiry, which a failure of the target restarts.

        Raises TargetError, and LeaseRefusedError if the lease is damaged.
        """
        async with self.reading:
            asked_at = time_of(self._context)
            try:
                return self._decode(await self.retry(partial(self._target.read, NAME)), asked_at)
            except TargetError:
                self._failed()
                raise

    async def peek(self) -> LeaseReading:
        """Read it once, without an effect on the count of its expiry."""
        asked_at = time_of(self._context)
        return self._decode(await self._target.read(NAME), asked_at)

    async def put(self, lease: OwnershipLease, replaces: str | None) -> str:
        """Put an ownership lease without claiming it; returns its version.  Raises LostRaceError and TargetError."""
        await self._await_slot()
        return await self.retry(partial(self._target.put, NAME, lease.encode(), replaces=replaces))

    async def claim(
        self, me: Claimant, change: Change | None = None, *, keeps_release: bool = False
    ) -> tuple[OwnershipLease, list[Backup]]:
        """Claim or renew the ownership lease, with a change.  Returns it, and the backups if they were listed.

        keeps_release: the cluster is sealed, so a lease that it has released must stay released.
        """
        async with self._claiming():
            if keeps_release and self._written and self._target.write_delay_s(NAME):
                # This server has written the lease within the last second, so the renewal is skipped. It would take the
                # next slot, which a sealed cluster needs for its release.
                lease = decode(self._written.data, str(self._target))
                if lease.term == me.term:
                    return lease, []
            try:
                for _ in range(RACES_MAX):
                    await self._await_slot()
                    with suppress(LostRaceError):
                        return await self.retry(partial(self._try_claim, me, change, keeps_release=keeps_release))
            except TargetError:
                self._failed()
                raise
        raise MustWaitError(f"other servers keep writing {NAME} at {self._target}")

    async def probe(self) -> bool | None:
        """Whether the target honours the conditions of a put; None if that is still unknown.

        It puts the ownership lease again as it is, under conditions that do not hold.  That needs no other object or
        right.
        """

        async def is_taken(data: bytes, version: str | None) -> bool:
            """Whether the target accepts this put. Raises TargetError if it fails, or to give way to a claim."""
            if await self._await_slot() and self._claims:
                raise TargetError("a claim needs this turn")  # The probe is repeated after the next renewal.
            try:
                async with self._target.within(self._answer_s):
                    await self._target.put(NAME, data, replaces=version)
            except LostRaceError:
                return False
            return True

        async with self.writing:
            if self._written is not None:
                data = self._written.data
                with suppress(TargetError):
                    # A put that may only create the file must fail, and so must one that replaces a wrong version. The
                    # first is tried twice, because it rightly succeeds once if an operator has just removed the lease.
                    overwrites = await is_taken(data, None) and await is_taken(data, None)
                    return not (overwrites or await is_taken(data, _NO_VERSION))
        return None

    async def retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt that gets no answer, each time with twice the patience."""
        while True:
            began = self._context.now()
            try:
                async with asyncio.timeout(self._answer_s if self._answer_s <= ANSWER_MAX_S else None):
                    outcome = await attempt()
            except TimeoutError:
                self._answer_s *= 2
            else:
                # The next request gets four times as long as this one took, so the patience shrinks again too.
                self._answer_s = max(ANSWER_S, 4 * (self._context.now() - began))
                return outcome

    @asynccontextmanager
    async def _claiming(self) -> AsyncIterator[None]:
        self._claims += 1
        try:
            async with self.writing:
                yield
        finally:
            self._claims -= 1

    async def _await_slot(self) -> bool:
        """Wait until the target takes another write of the lease. Returns whether there was a wait.

        This comes before `retry`, so that the wait does not count as a slow answer. The actor `final` is told of it,
        because a stop then has time for only a few writes.
        """
        if delay_s := self._target.write_delay_s(NAME):
            self._context.ref("final").tell(Throttled())
            await asyncio.sleep(delay_s)
        return bool(delay_s)

    async def _try_claim(
        self, me: Claimant, change: Change | None, *, keeps_release: bool
    ) -> tuple[OwnershipLease, list[Backup]]:
        """Read the lease, have the core decide, and put the result. Raises LostRaceError if the lease has changed."""
        asked_at = time_of(self._context)
        # `_written` is cleared until the put has succeeded, so that the next claim reads the lease after any failure.
        stored, self._written = self._written, None
        # A plain renewal saves the read if the target honours the conditions of a put (`fences`), because the put
        # itself then fails if the lease has changed. Founders and a sealed cluster always read, because they may end
        # without a put.
        if not (stored and self._core.fences) or me.is_empty or keeps_release:
            stored = await self._target.read(NAME)
        reading = self._decode(stored, asked_at)
        try:
            is_stale = self._core.read_for_claim(me, reading)
        finally:
            self._flush()
        found = reading.lease
        if found and not needs_put(me, found, keeps_release=keeps_release):
            return found, []
        if me.ships and not me.is_empty and (found is None or found.cluster_id != me.cluster_id):
            # Somebody else may have changed the log too, so the shipper must not continue it without a new base.
            self._context.ref("shipper").tell(TargetChanged(f"{NAME} was missing or belonged to another cluster"))
        backups = await recent_backups(self._target) if change or needs_listing(me, found) else []
        if me.is_empty:
            # Founders must not take the lease if they lack the backup key that the listing has named.
            self._target.check_key()
        lease = self._core.next_lease(me, found, backups, is_stale=is_stale)
        # The target is empty, and its name may be mistyped, so that the real backups would be elsewhere.
        if me.is_empty and not backups and (why := self._target.why_no_first_start()):
            raise LeaseRefusedError(why)
        if change:
            lease = change(lease, backups)
        data = lease.encode()
        self._written = Stored(data, await self._target.put(NAME, data, replaces=reading.version))
        self._core.written(me, lease, asked_at, time_of(self._context))
        self._flush()
        return lease, backups

    def _decode(self, stored: Stored | None, asked_at: Time) -> LeaseReading:
        lease = version = None
        if stored:
            lease, version = decode(stored.data, str(self._target)), stored.version
        return LeaseReading(lease, version, asked_at, time_of(self._context))

    def _failed(self) -> None:
        self._core.target_failed()
        self._flush()
