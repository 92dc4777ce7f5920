"""Merges and prunes the target's files on the leader, by the rules in storage/backup/retention.py.

Merging parts only adds a larger one, their `holder`. The parts within it are deleted later, once the holder has been
read back.

Each round begins by listing the files, so a new leader can take over at any step. A failure here only causes a warning,
and never fails a backup or delays shipping. Each round also tests whether the target can be restored (restorable.py).

If a target refuses deletes, its backlog of old files keeps growing. A round then lists only the log since the latest
base, and tries a single delete. Once that delete works, the backlog is cleared piece by piece, and pruning resumes.

A round (`_round`) takes these steps:

- It lists the target, and stops unless the ownership lease is this cluster's.
- It looks for a *flaw*, which is a reason why the latest state cannot be restored. The listings show missing files, and
  a daily rehearsal of a restore shows damaged ones. A flaw makes the leader upload a new base, and nothing is deleted
  while it lasts.
- It merges runs of small parts of the log into larger parts.
- It deletes the bases and parts that no retained moment needs. A part first has to be needless for `GRACE_S`.

A *plain part* can be read, and has neither a gap nor a takeover by another cluster. Only plain parts are merged.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from attrs import evolve

from actors.config import BACKUP_RETAIN_DEFAULT_S, NodeConfig
from actors.edge.backups.lease import NAME as LEASE_NAME
from actors.edge.backups.lease import LeaseRefusedError, OwnershipLease, decode
from actors.edge.backups.restorable import why_no_plan
from actors.runtime.actor import AskError
from storage.backup.catalog import Backup, backups_in, recent_entries, surplus
from storage.backup.chain import tail_number
from storage.backup.encryption import LostKeyError
from storage.backup.replay import TRIES, list_window
from storage.backup.retention import (
    DAY_S,
    LEVELS,
    SMALL_BYTES,
    Content,
    Log,
    PruningPlan,
    RetentionClocks,
    RetentionPolicy,
    merges,
    prune,
    with_holders,
)
from storage.backup.segments import FOLDER, LogError, Part, cover, merge, missing, part_name, parts_in, segments_in
from storage.backup.target import PAGE_NAMES, Entry, LostRaceError, Target, TargetError, in_thread
from transport.errors import QuorateError
from transport.telemetry.logs import logger

FIRST_ROUND_S: Final = 5.0
ROUND_S: Final = 60.0
IDLE_ROUND_S: Final = 600.0
"""Rounds are `ROUND_S` apart while the log grows or work is left, and otherwise this far."""
REPAIR_PAUSE_MAX_S: Final = 3600.0
"""The longest pause before a lasting flaw causes another base, and the time between rehearsals while they fail."""
WINDOWS_PER_ROUND: Final = 16
"""A backlog is listed in pieces, called windows. One round clears at most this many."""
GRACE_S: Final = 120.0
"""How long a needless part stays, because a restore may be reading it. Deleting a segment also frees its number, and a
writer that is a little behind relies on finding that number taken."""
READS_AT_ONCE: Final = 8
UNMERGED_BYTES_MAX: Final = 1 << 20

_log = logger("quorate.backups")


class CompactionHost(Protocol):
    """What the compaction needs of its server."""

    async def is_in_doubt(self) -> bool:
        """Whether its copy of the state may be damaged."""

    def shipped_revision(self) -> int:
        """A number that changes when the log grows."""

    async def rehearse(self) -> str:
        """Download and verify all that a restore would need. Returns why the restore would fail, or ""."""

    def need_base(self, above: int) -> None:
        """Have a base made with a higher number than this, even of an unchanged store."""

    def warn(self, warning: str, *, unrestorable: bool) -> None:
        """Take the warning of the last round, or ""."""


def policy_of(config: NodeConfig) -> RetentionPolicy:
    """What a server with these settings retains."""
    retain_s = BACKUP_RETAIN_DEFAULT_S if config.backup_retain is None else config.backup_retain
    return RetentionPolicy(config.backup_keep, retain_s, config.backup_every)


class Compaction:
    """The work of one leader, for as long as it leads."""

    def __init__(
        self, leader: CompactionHost, target: Target, cluster_id: str, policy: RetentionPolicy, now: Callable[[], float]
    ) -> None:
        self._leader, self._target, self._folder = leader, target, target.below(FOLDER)
        self._cluster_id, self._policy, self._now = cluster_id, policy, now
        self._woken = asyncio.Event()
        self._latest = ""
        """The name of the latest base that `note_base` was told of."""
        self._parts: list[Part] = []
        """The log's files, as last listed. A part that this leader has merged since has no date yet."""
        self._contents: dict[str, Content] = {}
        """What reading a part has shown, by its name."""
        self._unmerged: dict[str, bytes] = {}
        """The bytes of small segments that were read before their merge was due, so that the merge need not fetch them
        again."""
        self._needless_since: dict[str, float] = {}
        """Since when each part has been waiting to be deleted."""
        self._is_listed = False
        """Whether this leader has listed the target before. Only its first listing is limited to one page."""
        self._backlog_from: int | None = None
        """The segment from which the backlog has yet to be cleared; None without a backlog."""
        self._trial: tuple[Target, str] | None = self._folder, part_name(0)
        """The folder and name of the file with which `_clear_backlog` tries whether deletes work; None once they do. It
        is the last file whose delete was refused. At first it is segment 0, which never exists, so deleting it is
        harmless."""
        self._flaw = ""
        """Why the target does not restore."""
        self._base: Backup | None = None
        """The latest base at the previous test, by which `_rehearse` notices a change."""
        self._rehearsal_flaw, self._rehearse_at = "", now() + DAY_S
        """What the last rehearsal has found, and when the next is due. A new leader first rehearses after a day."""
        self._failed_reads = 0
        """How many rehearsals in a row could not read the target."""
        self._repair_at, self._repair_pause_s = 0.0, ROUND_S
        """When a flaw may next cause a new base, and the pause after that."""

    def note_base(self, name: str) -> None:
        """Begin a round if the latest base is a new one."""
        if name != self._latest:
            self._latest = name
            self._woken.set()

    def wake(self) -> None:
        """Begin a round now."""
        self._woken.set()

    async def run(self) -> None:
        """Work until cancelled. An idle cluster has rounds too, since files go on ageing, and may be removed."""
        # The loop wakes every `ROUND_S`. It runs a round if it was woken, if the log has grown beyond `shipped`, or if
        # `due_at` has come. `retry_s` is the pause after the next failure, and doubles with each failure in a row.
        wait_s, retry_s, due_at, shipped = FIRST_ROUND_S, ROUND_S, 0.0, 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._woken.wait()
            wait_s = ROUND_S
            if self._woken.is_set():
                due_at = 0.0
            self._woken.clear()
            try:
                before, shipped = shipped, self._leader.shipped_revision()
                if shipped == before and self._now() < due_at:
                    continue  # The log has not grown, so a round can wait until it is due.
                self._warn(await self._round())
                retry_s, due_at = ROUND_S, self._now() + (0.0 if self._has_work else IDLE_ROUND_S)
                continue
            except (QuorateError, LeaseRefusedError, AskError) as error:
                self._warn(f"cannot prune old backups: {error}")
            except Exception as error:
                # Repeated crashes of the actor would end the server.
                _log.exception("pruning has failed unexpectedly")
                self._warn(f"cannot prune old backups because of {type(error).__name__}; see the leader's log")
            retry_s, due_at = min(2 * retry_s, IDLE_ROUND_S), self._now() + retry_s

    @property
    def _has_work(self) -> bool:
        """Whether the next round should come soon even in an idle cluster.

        That is so while parts wait out their grace, while there is a flaw, and while a backlog is being cleared. A
        backlog at a target that still refuses deletes can wait.
        """
        return bool(self._needless_since or self._flaw or (self._backlog_from and not self._trial))

    def _warn(self, warning: str) -> None:
        """Show a warning in `health`, or end it with "". A flaw is graver, so it is shown instead."""
        if self._flaw:
            warning = f"{self._target} cannot be restored until a new backup is stored: {self._flaw}"
        self._leader.warn(warning, unrestorable=bool(self._flaw))

    async def _round(self) -> str:
        """Test, merge and prune. Returns a warning about a damaged part, or ""."""
        entries = await self._list()
        # The lease is read after the listings. If it is still this cluster's, they show no file of a later owner.
        stored = await self._target.read(LEASE_NAME)
        lease = decode(stored.data, str(self._target)) if stored else None
        if lease is None or lease.cluster_id != self._cluster_id or lease.released or lease.restoring:
            self._needless_since, self._flaw = {}, ""
            return ""
        # Only bases up to the one that the lease has recorded may be pruned, or make older files needless.
        backups = [backup for backup in backups_in(entries) if 0 < backup.number <= lease.latest_number]
        if await self._leader.is_in_doubt():
            # This leader's copy of the store may be wrong, and so may its bases, which are marked as in doubt. So it
            # keeps all good files, and deletes only the bases in doubt that exceed --backup-keep.
            beyond_count = surplus(backups, self._policy.keep, self._cluster_id)
            await self._target.delete(*(backup.name for backup in beyond_count if backup.is_in_doubt))
            return ""

        await self._test(lease, backups_in(entries))
        while runs := await in_thread(lambda: merges(self._view())):
            for run in runs:
                await self._merge(run)
        # A base's age is judged by two clocks, because either may be wrong. The lease is rewritten all the time, so its
        # file's date tells the time by the target's clock.
        clocks = RetentionClocks(
            time.time(), next((entry.modified_at for entry in entries if entry.name == LEASE_NAME), 0.0)
        )
        if self._backlog_from:
            await self._clear_backlog(clocks.target)
            return ""
        log = await in_thread(self._view)
        plan = await self._plan(backups, log, clocks)
        damage = next((content.damage for content in self._contents.values() if content.damage), "")
        if damage and not self._flaw:
            # Merging and planning have read more parts. The damage that they found may affect the latest state.
            await self._test(lease, backups_in(entries))
        if not self._flaw:  # With a flaw, the older files may be the only ones that can still be restored.
            await self._delete(plan.bases, plan.parts)
        return damage and f"at {self._target}, {damage}; `quorate check` shows what can be restored"

    async def _plan(self, backups: Sequence[Backup], log: Log, clocks: RetentionClocks) -> PruningPlan:
        """What can be deleted. `prune` may first ask for some parts to be read, whose contents `log` then shows."""
        while True:
            plan = await in_thread(partial(prune, backups, log, self._cluster_id, self._policy, clocks))
            if not plan.to_read:
                return plan
            for part in plan.to_read:
                await self._read(part)

    def _view(self) -> Log:
        return Log(self._parts, self._contents)

    async def _list(self) -> list[Entry]:
        """Return the files at the top of the target, and put the log's files into `_parts`.

        A new leader assumes a backlog if either listing fills a page. With a backlog, only the recent files are listed.
        """
        if not self._backlog_from:
            limit = None if self._is_listed else PAGE_NAMES
            entries, in_log = await self._target.entries(limit=limit), await self._folder.entries(limit=limit)
            self._is_listed = True
            if limit not in (len(entries), len(in_log)):  # Neither listing was cut off.
                self._note_parts(await in_thread(partial(parts_in, in_log)))
                return entries
            self._backlog_from = 1
        entries = await recent_entries(self._target)
        first = tail_number(backups_in(entries))
        # `first` is the segment after the latest base, but the listing begins earlier, at `floor`. The widest merge
        # joins an aligned range of `LEVELS[-1]` segments once the log has passed it, so the range before `first`'s is
        # needed too.
        floor = max(first // LEVELS[-1] - 1, 0) * LEVELS[-1]
        known = await in_thread(partial(cover, self._parts, floor))
        # `known` are the parts from `floor` on that earlier rounds have listed, and the listing goes on after them. But
        # if only a few of them follow the base, those are listed again. That costs no further request, and shows if one
        # has gone.
        if known and known[-1].last - first < PAGE_NAMES // 2:
            known = [part for part in known if part.last < first]
        in_log = await self._folder.entries(known[-1].name if known else part_name(max(floor - 1, 0)))
        self._note_parts(await in_thread(lambda: cover([*known, *parts_in(in_log)])))
        return entries

    def _note_parts(self, parts: list[Part]) -> None:
        dated = {part.name: part for part in self._parts if part.entry.modified_at}
        self._parts = parts
        # The contents are kept for parts whose size and date are as before. A part without an earlier date is one that
        # this leader has just merged, or a new one, and counts as unchanged.
        names = {part.name for part in self._parts if dated.get(part.name, part) == part}
        self._contents = {name: content for name, content in self._contents.items() if name in names}

    async def _read(self, part: Part) -> bytes:
        """Return a part's bytes, and note in `_contents` what it holds. A part whose key is lost reads as empty."""
        if part.name in self._unmerged and part.name in self._contents:
            return self._unmerged.pop(part.name)
        try:
            stored = await self._folder.read(part.name, part.entry.size + SMALL_BYTES)
        except LostKeyError:
            self._contents[part.name] = Content(is_plain=False)  # It stays as it is, until it is old enough to go.
            return b""
        if stored is None:
            self._parts = []  # The next round lists them all again.
            raise missing(part.first, part.last)
        try:
            self._contents[part.name] = await in_thread(lambda: Content.of(segments_in(part.name, stored.data)))
        except LogError as error:
            self._contents[part.name] = Content(is_plain=False, damage=str(error))
        if not stored.is_trusted:
            # The part is unencrypted at an encrypted target, so anybody could have written it. A merge would encrypt
            # it, and so make it look genuine.
            self._contents[part.name] = evolve(self._contents[part.name], is_plain=False)
        if part.first == part.last and len(stored.data) < SMALL_BYTES:
            self._unmerged[part.name] = stored.data
            # The oldest go first. `LEVELS[0]` is the most segments that one merge of single segments takes.
            while len(self._unmerged) > 2 * LEVELS[0] or sum(map(len, self._unmerged.values())) > UNMERGED_BYTES_MAX:
                del self._unmerged[next(iter(self._unmerged))]
        return stored.data

    async def _merge(self, run: Sequence[Part]) -> None:
        """Store one part for these, unless reading shows that one of them must stay alone."""
        read: list[bytes] = []
        for start in range(0, len(run), READS_AT_ONCE):
            read += await asyncio.gather(*map(self._read, run[start : start + READS_AT_ONCE]))
        names = [part.name for part in run]
        if all(self._contents[name].is_plain for name in names):
            name, data = await in_thread(partial(merge, list(zip(names, read, strict=True))))
            # If another leader has stored this name first, its file will do, because a holder is read back before the
            # parts within it are deleted.
            with suppress(LostRaceError):
                await self._folder.put(name, data, replaces=None)
            self._parts.append(Part(Entry(name, len(data), 0.0), run[0].first, run[-1].last))

    # --- whether the target restores ---

    async def _test(self, lease: OwnershipLease, backups: list[Backup]) -> None:
        """Look for a flaw, and note it in `_flaw`. If there is one, warn and ask for a new base."""
        flaw = await in_thread(lambda: why_no_plan(lease, backups, self._view()))
        if flaw and flaw != self._flaw:
            # A new flaw may be a false alarm, because the lease was read after the listings, and may name newer files.
            # So the end of the target is listed again.
            backups = backups_in(await recent_entries(self._target))
            in_log = await self._folder.entries(part_name(tail_number(backups) - 1))
            flaw = await in_thread(lambda: why_no_plan(lease, backups, Log(parts_in(in_log), self._contents)))
            if not flaw and self._backlog_from:
                # With a backlog, the next listing builds on `_parts`, so the parts that were missing are added.
                self._parts += await in_thread(partial(parts_in, in_log))
        self._flaw = flaw or await self._rehearse(backups[-1] if backups else None)
        if not self._flaw:
            self._repair_at, self._repair_pause_s = 0.0, ROUND_S
            return
        self._warn("")  # This shows the flaw.
        if self._now() >= self._repair_at:
            self._leader.need_base(max(lease.latest_number, backups[-1].number if backups else 0))
            # A flaw that no base repairs must not cause uploads without a pause.
            self._repair_at = self._now() + self._repair_pause_s
            self._repair_pause_s = min(2 * self._repair_pause_s, REPAIR_PAUSE_MAX_S)

    async def _rehearse(self, base: Backup | None) -> str:
        """Rehearse a restore if that is due, and return the flaw that the last rehearsal has found, or "".

        A rehearsal is due daily, and hourly after one has failed. It is due at once if the latest base's file has
        changed, or if a new base may have repaired the flaw.
        """
        before, self._base = self._base, base
        if base != before and (self._rehearsal_flaw or (base and before and base.name == before.name)):
            # Two bases with the same name differ in size or date, so something has modified the file.
            self._rehearse_at = 0.0
        if self._now() >= self._rehearse_at:
            try:
                self._rehearsal_flaw, self._failed_reads = await self._leader.rehearse(), 0
            except TargetError as error:
                # A failed read is usually an outage, and says nothing about the backups. But a file that was moved to
                # an archive is listed and can never be read, so repeated failures count as a flaw.
                self._failed_reads += 1
                if self._failed_reads < TRIES:
                    return self._rehearsal_flaw
                self._rehearsal_flaw = str(error)
            self._rehearse_at = self._now() + (REPAIR_PAUSE_MAX_S if self._rehearsal_flaw else DAY_S)
        return self._rehearsal_flaw

    # --- deletes ---

    async def _delete(self, bases: Iterable[Backup], parts: Iterable[Part]) -> None:
        """Delete these bases now, and those of these parts that have been needless for `GRACE_S`."""
        now = self._now()
        self._needless_since = {part.name: self._needless_since.get(part.name, now) for part in parts}
        due = [name for name, since in self._needless_since.items() if now - since >= GRACE_S]
        await self._remove(self._target, [base.name for base in bases])
        await self._remove(self._folder, due)
        for name in due:
            del self._needless_since[name]

    async def _remove(self, target: Target, names: Sequence[str]) -> None:
        """Delete files. If the target refuses, a backlog begins, and later rounds try only the first of these files."""
        try:
            await target.delete(*names)
        except TargetError:
            self._trial, self._backlog_from, self._needless_since = (target, names[0]), self._backlog_from or 1, {}
            raise

    async def _clear_backlog(self, target_time: float) -> None:
        """Delete the parts that also lie within a holder, until the rest fits into one listing.

        A holder is read first, to be sure that it is sound, and must be `GRACE_S` old by the target's clock, which
        shows `target_time`. Raises TargetError if the target still refuses deletes.
        """
        if self._flaw:
            return
        if self._trial:
            await self._trial[0].delete(self._trial[1])
            self._trial = None
        for _ in range(WINDOWS_PER_ROUND):
            parts, end = await list_window(self._folder, self._backlog_from or 1)
            if end is None:  # This window reaches the end of the log, so a normal round can do the rest.
                self._backlog_from = None
                self._woken.set()
                return
            held = []
            for part, holder in with_holders(Log(parts, {})):
                if holder is not part and target_time - holder.entry.modified_at >= GRACE_S:
                    if holder.name not in self._contents:
                        await self._read(holder)
                    if self._contents[holder.name].is_plain:
                        held.append(part.name)
            await self._remove(self._folder, held)
            self._backlog_from = end
