"""Compaction and retention: the leader merges and prunes the target's files, by storage/backup/retention.py.

Each round begins with a listing, so any leader can take over at any step. Nothing here fails a backup or holds up
shipping: a failure is only a warning.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from attrs import evolve

from actors.backups.lease import NAME as LEASE_NAME
from actors.backups.lease import LeaseRefusedError, decode
from actors.config import BACKUP_KEEP_DEFAULT, BACKUP_RETAIN_DEFAULT_S, NodeConfig
from actors.runtime.actor import AskError
from storage.backup.catalog import Backup, backups_in, surplus
from storage.backup.retention import DAY_S, LEVELS, SMALL_BYTES, Clocks, Content, Log, Policy, merges, prune
from storage.backup.segments import FOLDER, LogError, Part, cover, merge, missing, parts_in, segments_in
from storage.backup.target import Entry, LostRaceError, Target, TargetError, in_thread
from transport.errors import QuorateError
from transport.telemetry.logs import logger

FIRST_ROUND_S: Final = 5.0
ROUND_S: Final = 60.0
RETRY_MAX_S: Final = 3600.0
GRACE_S: Final = 120.0
"""How long a needless part stays. A restore may be reading it, and a writer relies on its number being taken."""
READS_AT_ONCE: Final = 8
UNMERGED_BYTES_MAX: Final = 1 << 20

_log = logger("quorate.backups")


class Leader(Protocol):
    """What the compaction needs of its server."""

    async def is_in_doubt(self) -> bool:
        """Whether its copy of the state may be damaged."""

    def shipped_revision(self) -> int:
        """A number that changes when the log grows."""

    def need_base(self, log_from: int) -> None:
        """Have a base made that needs no segment below this number."""

    def warn(self, warning: str) -> None:
        """Take the warning of the last round, or ""."""


def policy_of(config: NodeConfig) -> Policy:
    """What a server with these settings retains."""
    retain_s = config.backup_retain
    if retain_s is None:
        retain_s = BACKUP_RETAIN_DEFAULT_S if config.backup_keep == BACKUP_KEEP_DEFAULT else 0.0
    return Policy(config.backup_keep, retain_s, config.backup_every)


class Compaction:
    """The work of one leader, for as long as it leads."""

    def __init__(
        self, leader: Leader, target: Target, cluster_id: str, policy: Policy, now: Callable[[], float]
    ) -> None:
        self._leader, self._target, self._folder = leader, target, target.below(FOLDER)
        self._cluster_id, self._policy, self._now = cluster_id, policy, now
        self._woken = asyncio.Event()
        self._latest = ""
        self._parts: list[Part] = []
        self._contents: dict[str, Content] = {}
        self._unmerged: dict[str, bytes] = {}
        """Small segments that were read before their merge is due, so that each costs one request."""
        self._needless_since: dict[str, float] = {}
        self._is_refused = False

    def note_base(self, name: str) -> None:
        """Begin a round if the latest base is a new one."""
        if name != self._latest:
            self._latest = name
            self._woken.set()

    def wake(self) -> None:
        """Begin a round now."""
        self._woken.set()

    async def run(self) -> None:
        """Work until cancelled. An idle cluster has one round a day, since files go on ageing."""
        wait_s, retry_s, due_at, shipped = FIRST_ROUND_S, ROUND_S, 0.0, 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._woken.wait()
            wait_s, due_at = ROUND_S, 0.0 if self._woken.is_set() else due_at
            self._woken.clear()
            try:
                before, shipped = shipped, self._leader.shipped_revision()
                if shipped == before and self._now() < due_at:
                    continue
                self._leader.warn(await self._round())
                retry_s, due_at = ROUND_S, self._now() + (0.0 if self._needless_since else DAY_S)
                continue
            except (QuorateError, LeaseRefusedError, AskError) as error:
                self._leader.warn(f"old backups are not pruned: {error}")
            except Exception as error:
                # Crashes would add up and end the server.
                _log.exception("pruning has failed unexpectedly")
                self._leader.warn(f"old backups are not pruned: {type(error).__name__}; see the leader's log")
            retry_s, due_at = min(2 * retry_s, RETRY_MAX_S), self._now() + retry_s

    async def _round(self) -> str:
        """Merge, then prune. Returns what is wrong with the log, or ""."""
        entries = await self._target.entries()
        await self._list_log()
        # The ownership lease is read last: if it is still this cluster's, the listings have nothing of a successor.
        stored = await self._target.read(LEASE_NAME)
        lease = decode(stored.data, str(self._target)) if stored else None
        if lease is None or lease.cluster_id != self._cluster_id or lease.released or lease.restoring:
            self._needless_since = {}
            return ""
        backups = [one for one in backups_in(entries) if 0 < one.number <= lease.latest_number]
        if await self._leader.is_in_doubt():
            beyond_count = surplus(backups, self._policy.keep, self._cluster_id)
            await self._target.delete(*(one.name for one in beyond_count if one.is_in_doubt))
            return ""

        while runs := await in_thread(lambda: merges(self._view())):
            for run in runs:
                await self._merge(run)
        # The ownership lease is renewed all the time, so its date is the target's clock.
        clocks = Clocks(time.time(), next((one.modified_at for one in entries if one.name == LEASE_NAME), 0.0))
        log = await in_thread(self._view)
        while (plan := await in_thread(partial(prune, backups, log, self._cluster_id, self._policy, clocks))).to_read:
            for part in plan.to_read:
                await self._read(part)
        warning = self._repair(log, backups)
        await self._delete(plan.bases, plan.parts)
        return warning

    def _view(self) -> Log:
        return Log(self._parts, self._contents)

    async def _list_log(self) -> None:
        """While deletes are refused the folder grows without end, so then only its new names are listed."""
        waiting = (one for one in self._parts if one.name in self._needless_since)
        known = [*cover(self._parts), *waiting] if self._is_refused else []
        entries = await self._folder.entries(after=max((one.name for one in known), default=""))
        dated = {one.name: one for one in self._parts if one.entry.modified_at}
        self._parts = [*dict.fromkeys(known), *await in_thread(partial(parts_in, entries))]
        names = {one.name for one in self._parts if dated.get(one.name, one) == one}  # A changed file is read again.
        self._contents = {name: content for name, content in self._contents.items() if name in names}

    async def _read(self, part: Part) -> bytes:
        """A part's bytes. Its content is noted."""
        if part.name in self._unmerged and part.name in self._contents:
            return self._unmerged.pop(part.name)
        stored = await self._folder.read(part.name, part.entry.size + SMALL_BYTES)
        if stored is None:
            self._is_refused = False
            raise missing(part.first, part.last)
        try:
            self._contents[part.name] = await in_thread(lambda: Content.of(segments_in(part.name, stored.data)))
        except LogError as error:
            self._contents[part.name] = Content(is_plain=False, damage=str(error))
        if not stored.is_trusted:  # A merge would make the backup key vouch for it.
            self._contents[part.name] = evolve(self._contents[part.name], is_plain=False)
        if part.first == part.last and len(stored.data) < SMALL_BYTES:
            self._unmerged[part.name] = stored.data
            while len(self._unmerged) > 2 * LEVELS[0] or sum(map(len, self._unmerged.values())) > UNMERGED_BYTES_MAX:
                del self._unmerged[next(iter(self._unmerged))]
        return stored.data

    async def _merge(self, run: Sequence[Part]) -> None:
        """Store one part for these, unless reading shows that one of them must stay alone."""
        read: list[bytes] = []
        for start in range(0, len(run), READS_AT_ONCE):
            read += await asyncio.gather(*map(self._read, run[start : start + READS_AT_ONCE]))
        names = [one.name for one in run]
        if all(self._contents[name].is_plain for name in names):
            name, data = await in_thread(partial(merge, list(zip(names, read, strict=True))))
            with suppress(LostRaceError):  # Whose it is does not matter: it is read back before its parts go.
                await self._folder.put(name, data, replaces=None)
            self._parts.append(Part(Entry(name, len(data), 0.0), run[0].first, run[-1].last))

    def _repair(self, log: Log, backups: Iterable[Backup]) -> str:
        """Ask for a base if the log after the latest has a hole. Returns what is wrong with the log, or ""."""
        first = max((one.log_from for one in backups if one.is_good), default=0)
        hole = log.hole(first or 1, log.last + 1)
        if hole:
            self._leader.need_base(hole + 1)
        damage = next((one.damage for one in self._contents.values() if one.damage), "")
        warning = damage or (str(missing(hole, hole)) if hole else "")
        return warning and f"at {self._target}, {warning}; `quorate check` shows what can be restored"

    async def _delete(self, bases: Iterable[Backup], parts: Iterable[Part]) -> None:
        now = self._now()
        self._needless_since = {one.name: self._needless_since.get(one.name, now) for one in parts}
        due = [name for name, since in self._needless_since.items() if now - since >= GRACE_S]
        try:
            await self._target.delete(*(one.name for one in bases))
            await self._folder.delete(*due)
        except TargetError:
            # One is enough to try again. A whole listing finds the others once that works.
            self._is_refused, due = True, due[1:]
            raise
        else:
            if self._is_refused:
                self._is_refused = False
                self._woken.set()
        finally:
            for name in due:
                del self._needless_since[name]
