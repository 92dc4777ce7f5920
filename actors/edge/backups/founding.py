"""Restores the target's state into a new cluster. The leader sends it through the log, while Raft refuses all clients.

An upload in this file goes from the leader into Raft's log, not to the target.

The cluster's first configuration has the flag `restoring`, and only a later configuration clears it. So the flag
survives elections and restarts, and reaches every server that joins. A leader that finds the flag set continues the
previous leader's upload if the content is the same. Otherwise it starts again and replaces whatever is committed, which
is safe because no client has seen that data.

The actor `mark` (ownership_actor.py) calls `Restorer.run` on the leader, which takes these steps:

1. It claims the ownership lease, so that no other cluster restores the same state.
2. It downloads the latest base with the changes that were shipped after it, and verifies them.
3. It sends that state through Raft's log in parts, has the indexes built, and commits it (storage/backup/staging.py).
4. It adds a takeover segment to the target's log. If the previous owner is still alive and has shipped that segment's
   number first, the restore lacks those writes, and begins again.
5. It clears the flag, and the cluster serves.

The file also has the texts that tell operators what was restored or how to repair the target, and a check that a lone
server makes at its first start.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from attrs import evolve, frozen
from msgspec import convert
from msgspec.structs import replace

from actors.config import ConfigError
from actors.edge.backups.lease import (
    NAME,
    Claimant,
    LeaseRefusedError,
    MustWaitError,
    OwnershipLease,
    how_to_skip,
    with_source,
)
from actors.edge.backups.lease_messages import OwnershipStatus
from actors.edge.backups.shipping import BACKLOG_BYTES_MAX
from actors.edge.backups.spool import scratch_in
from actors.raft.core.messages import EndRestore, FoundingStep, RaftStatusRequest, StoreRequest
from actors.runtime.actor import AskError
from actors.shared.app import STORE
from storage.backup.catalog import backups_in
from storage.backup.chain import moment_text
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.overlay import Overlaid
from storage.backup.replay import BrokenLogError, DamagedBaseError, OnProgress, ReplayedBackup, RestoreStage, fetched
from storage.backup.segments import FOLDER, ChangeSet, Segment, Uncommitted, part_name
from storage.backup.staging import AbortUpload, BuildUpload, CommitUpload, Step, StorePlan, UploadPart, UploadProgress
from storage.backup.target import LostRaceError, TargetError, in_thread, open_target
from storage.backup.upload import BackupSummary, next_epoch, revision_after, upload_of_keys, upload_of_state
from transport.protocol import encode_payload
from transport.telemetry.logs import logger
from transport.util.text import amount, counted, shortened

if TYPE_CHECKING:
    from actors.edge.backups.lease_io import LeaseClient
    from actors.edge.backups.lease_report import LeaseReport
    from actors.edge.backups.ownership import Ownership
    from actors.runtime.actor import Ref
    from storage.backup.catalog import Backup
    from storage.backup.target import Target

STEP_TIMEOUT_S: Final = 600.0
"""This is long, because the last step waits for the `restore` method of a program's own state machine."""
_FIRST_LOOK_S: Final = 3.0
_RETRY_S: Final = 0.05
_NO_UPLOAD: Final = -1
"""An id that no upload has, so that aborting it changes nothing."""
_UNITS: Final = (("day", 86_400), ("hour", 3_600), ("minute", 60))

_log = logger("quorate.backups")


class InterruptedRestoreError(AskError):
    """Raft has not taken a step, as after a change of leader."""


@frozen
class Restored:
    """The outcome of steps 2 and 3.

    status: the line about the restore, for `status` and the log.
    takeover: the segment that must be created before the cluster serves; None for a program's own state machine.
    source: one item, from the id of the cluster whose state was restored to that state's revision. The revision is None
        for a program's own state machine, and there is no item if the target was empty.
    uncommitted: the restored writes that a server without a quorum had shipped without knowing them to be committed.
    """

    status: OwnershipStatus
    takeover: Segment | None
    source: dict[str, int | None]
    uncommitted: Uncommitted | None = None


class Restorer:
    """Restores under the ownership lease.  folder: where downloads are kept meanwhile."""

    def __init__(
        self, raft: Ref, target: Target, lease: LeaseClient, core: Ownership, report: LeaseReport, folder: Path
    ) -> None:
        self._raft, self._lease, self._core, self._report, self._folder = raft, lease, core, report, folder
        self._target, self._log_folder = target, target.below(FOLDER)

    async def run(self, me: Claimant, time_of_day: Callable[[], float]) -> OwnershipStatus | None:
        """Restore and open the store.  Returns None if that has to begin again, after a pause.  Raises AskError."""
        try:
            with self._report.restoring() as on_progress:
                return await self._restore(me, time_of_day, on_progress)
        except (LeaseRefusedError, BackupError) as error:
            is_passing = isinstance(error, TargetError | MustWaitError)
            self._report.restore_failed(str(error), needs_person=not is_passing)
            # The pause is a sixth of the lease's expiry after an outage of the target. Any other error gets half of the
            # expiry, because it is likely to recur, and downloading a large backup again is expensive.
            await asyncio.sleep(self._core.renew_s if isinstance(error, TargetError) else self._core.stale_s / 2)
            return None

    async def _restore(
        self, me: Claimant, time_of_day: Callable[[], float], on_progress: OnProgress
    ) -> OwnershipStatus | None:
        """Take steps 1 to 5. Returns None if the target's log has grown meanwhile."""
        lease, backups = await self._lease.claim(me)
        if backups and not self._report.restore_error:
            _log.info("restoring %s from %s", backups[-1].name, self._target)
        done = await restore_latest(
            self._raft,
            me,
            self._target,
            backups,
            self._folder,
            lease=lease,
            time_of_day=time_of_day,
            on_progress=on_progress,
        )
        # The second claim fails if another cluster has taken the lease, or a later base has arrived. Otherwise it
        # records in the lease whose state was restored.
        restored = evolve(me, restored=backups[-1].name if backups else "")
        await self._lease.claim(restored, lambda lease, _: with_source(lease, done.source, done.uncommitted))
        if me.ships and done.takeover and not await self._lease.retry(partial(self._put_takeover, done.takeover)):
            _log.info("the log at %s grew during the restore, so the restore is starting over", self._target)
            return None
        await end_restore(self._raft, me.term)
        return done.status

    async def _put_takeover(self, takeover: Segment) -> bool:
        """Create the next segment, so that no previous owner can.  Returns False if one was first."""
        name, data = part_name(takeover.number), takeover.encode()
        try:
            await self._log_folder.put(name, data, replaces=None)
        except LostRaceError:
            # The segment may be this very one, if the answer to an earlier put was lost.
            found = await self._log_folder.read(name, BACKLOG_BYTES_MAX)
            return found is not None and found.data == data
        return True


async def check_first_start(location: str) -> None:
    """Refuse the first start of a lone server if its target is empty and may be the wrong one.  Raises ConfigError.

    The prefix or the service may be mistyped, and the server would then start empty although its backups exist
    elsewhere. This check only gives the error early. The actor `mark` refuses the same start later, which covers a
    target that does not answer now, and founders with peers, who may still find a cluster to join.
    """
    target = open_target(location)
    if why := target.why_no_first_start():
        with suppress(TargetError, TimeoutError):
            if not backups_in(await asyncio.wait_for(target.entries(), _FIRST_LOOK_S)):
                raise ConfigError(why)


async def restore_latest(
    raft: Ref,
    me: Claimant,
    target: Target,
    backups: Sequence[Backup],
    folder: Path,
    *,
    lease: OwnershipLease,
    time_of_day: Callable[[], float],
    on_progress: OnProgress,
) -> Restored:
    """Make the latest state at the target this cluster's.  Raises BackupError and AskError.

    folder: where downloads are kept meanwhile.
    """
    try:
        # `fetched` downloads the latest base and the log, which must reach the segment that the lease names.
        # `found.is_replayed` says whether the log has added to the base, and `found.lacks` which changes are missing.
        async with fetched(target, scratch_in(folder), last_shipped=lease.shipped, on_progress=on_progress) as found:
            if not (found.base or found.is_replayed):
                line = f"{target} has no backup, so the cluster starts with an empty store"
                if found.lacks:
                    line += f"; {found.lacks}"
                status = OwnershipStatus(restored=line, is_whole=not found.lacks)
                return Restored(status, _takeover(me, found, 0, time_of_day(), {}), {})
            shown = f"{found.source} at {target}"
            # `is_whole` means that no write is lost. That is certain only if the old cluster has ended in order, and
            # none has served since (`lease.ended`).
            is_whole = lease.ended and (found.head.final or _was_shipped(found)) and not found.lacks
            # `checked` reads the verified state. `survey` sums up a backup of the key-value store, and is None for a
            # program's own state machine.
            checked, survey = await in_thread(partial(_check, found, me.app, shown, backups, on_progress, is_whole))
            earlier = await _earlier_upload(raft, me.term)
            store = (await raft.ask(StoreRequest(), timeout_s=STEP_TIMEOUT_S)).value
            level = (await raft.ask(RaftStatusRequest(), timeout_s=STEP_TIMEOUT_S)).level
            # `done` says how much of this upload an earlier attempt has already sent, and `done.begin` is its first
            # step.
            done, parts = _upload(found, checked, survey, store, level, earlier)
            builds = me.app == STORE
            if why := await _send(raft, me.term, done, parts, on_progress, builds=builds):
                raise BackupError(f"{shown} cannot be restored ({why}). Fix the cause, or {how_to_skip(backups)}")
    except DamagedBaseError as error:
        raise BackupError(f"{error}; {how_to_skip(backups)}") from None
    except BrokenLogError as error:
        raise BackupError(f"{error}: {how_to_repair(error)}") from None
    except OSError as error:
        raise BackupError(f"cannot keep a copy of the backup in {folder}: {error.strerror or error}") from None
    takeover = None
    if done.begin.plan:  # Only a backup of keys has a plan, and only its cluster ships a log.
        jumps = survey.jumps if survey else {}
        takeover = _takeover(me, found, revision_after(done.begin.plan), time_of_day(), jumps)
    source = {found.head.cluster_id: found.head.revision if takeover else None}
    status = _status(found, checked, shown, is_whole=is_whole)
    return Restored(status, takeover, source, found.walk.uncommitted)


def how_to_repair(error: BrokenLogError) -> str:
    """Tell the operator how the founders can get past a damaged file of the log.

    A merged file can only be moved away whole, so its undamaged changes go with it. `error.moment` is the time up to
    which the log is sound, and `kept` is the time up to which it remains without that file. `error.part` is None if the
    file is missing and not damaged, and then the two times are the same.
    """
    if error.is_spare:
        return "move the file away, because other files at the target contain the same changes"
    if error.part:
        part, kept = error.part
        name = part.name
    else:
        name, kept = part_name(error.number), error.moment
    lost = f"the changes after {moment_text(kept)}" if kept else "all changes"
    advice = (
        f"replace the file with a good copy. Or, to give up {lost}, move away all files in {FOLDER}/ from {name} "
        f"onwards, and remove {NAME}"
    )
    if error.moment > kept:
        advice += (
            ". To keep the undamaged changes in that file, copy the target first, and when the servers are ready run "
            f"`quorate restore COPY --at {moment_text(error.moment)} --replace --force`"
        )
    return advice


async def end_restore(raft: Ref, term: int) -> None:
    """Have the cluster serve its clients.  Raises AskError."""
    while True:
        if (await _ask(raft, EndRestore(term)))["ok"]:
            return
        await asyncio.sleep(_RETRY_S)  # another change of the configuration is under way


def _check(
    found: ReplayedBackup, app: str, shown: str, backups: Sequence[Backup], on_progress: OnProgress, is_whole: bool
) -> tuple[BackupReader | Overlaid, BackupSummary | None]:
    """Verify that founders may restore this state.  Returns its reader, and a summary if it is a backup of keys."""

    def on_step() -> None:
        if found.file and found.base:
            on_progress(RestoreStage.CHECK, found.file.tell(), found.base.entry.size)

    on_progress(RestoreStage.CHECK, 0, 0)
    try:
        checked = found.read()
        survey = None if checked.head.app else BackupSummary(checked, on_step, lacks_writes=not is_whole)
        if survey is None and isinstance(checked, BackupReader):
            checked.check()
    except BackupError as error:
        raise BackupError(f"{error}; {how_to_skip(backups)}") from None
    head = checked.head
    if (head.app or STORE) != app:
        raise BackupError(
            f"{shown} is a backup of the app {shortened(head.app or STORE)}, but this cluster runs {app}. Use a "
            "different --backup-to, or start that app on empty data directories"
        )
    if head.doubt or head.stale:
        raise BackupError(f"{shown} is {'of a copy in doubt' if head.doubt else 'stale'}: {how_to_skip(backups)}")
    return checked, survey


async def _earlier_upload(raft: Ref, term: int) -> UploadProgress | None:
    """How far earlier attempts have got, or None if no upload is under way.

    Every step answers with the progress, so this sends a step that does nothing. It goes through the log, and so is
    applied after any steps of an earlier leader that are still on their way.
    """
    progress = (await _take_step(raft, term, AbortUpload(_NO_UPLOAD)))["progress"]
    return convert(progress, UploadProgress) if progress else None


def _upload(
    found: ReplayedBackup,
    checked: BackupReader | Overlaid,
    survey: BackupSummary | None,
    store: dict[str, Any] | None,
    level: int,
    earlier: UploadProgress | None,
) -> tuple[UploadProgress, Iterator[bytes]]:
    """Return how far the upload has come already, and all of its parts from the first.

    store: Raft's figures about the key-value store; None if the server runs a state machine without keys.
    level: the cluster's level, which decides the format of the parts.
    earlier: the progress of an earlier attempt. Only an upload of keys can be resumed.
    """
    if survey is None or store is None:
        assert found.file is not None
        assert isinstance(checked, BackupReader), "a program's own state has no log"
        begin, parts = upload_of_state(found.file, checked, has_keys=store is not None)
        return UploadProgress(begin), parts
    upload = partial(upload_of_keys, found.read(), survey, STORE, level=level, alive={*store["leases"]})
    # An upload's id follows from its content and its plan, so an equal id means that the same parts would be sent.
    if earlier and earlier.begin.plan and earlier.begin.upload == survey.upload_id(earlier.begin.plan):
        _log.info("resuming the restore after part %d of %d", earlier.parts, earlier.begin.parts)
        return earlier, upload(earlier.begin.plan)[1]
    # The restored store jumps to a new epoch, whose range of revisions is derived from the clock. The plan fixes that
    # range, so an attempt that resumes with the same plan makes the same parts. `survey.ranks` counts the new revisions
    # that are needed.
    now_us, first = next_epoch(checked.head, store["revision"])
    plan = StorePlan("replace", now_us, first, first + len(survey.ranks))
    begin, parts = upload(plan)
    return UploadProgress(replace(begin, upload=survey.upload_id(plan))), parts


async def _send(
    raft: Ref, term: int, done: UploadProgress, parts: Iterator[bytes], on_progress: OnProgress, *, builds: bool
) -> str:
    """Send the rest of an upload, and commit it. Returns why the state machine refuses it, or "".

    builds: have the indexes built before the commit, which only the key-value store does.
    """
    begin = done.begin

    async def outcome_of(step: Step) -> str:
        return str((await _take_step(raft, term, step))["outcome"])

    # The outcome of a step is "" if it was taken, a number if it has a result, and otherwise the reason for a refusal.
    outcome = await outcome_of(begin)
    if outcome:
        return "" if outcome.isdigit() else outcome  # A number says that the upload is committed already.
    if done.parts < begin.parts:
        for number in range(begin.parts):
            on_progress(RestoreStage.SEND, number, begin.parts)
            data = await in_thread(lambda: next(parts, b""))
            if number < done.parts:
                continue  # An earlier attempt has sent this part, but it had to be read to get to the next.
            if why := await outcome_of(UploadPart(begin.upload, number, data)):
                return why
    if builds:
        # Each step builds a piece of the indexes, and answers how many steps are needed in all.
        for sent in count(done.builds + 1):
            outcome = await outcome_of(BuildUpload(begin.upload))
            if not outcome.isdigit():
                return outcome
            needed = int(outcome)
            on_progress(RestoreStage.BUILD, sent, needed)
            if sent >= needed:
                break
    outcome = await outcome_of(CommitUpload(begin.upload, replace=True))
    return "" if outcome.isdigit() else outcome


async def _take_step(raft: Ref, term: int, step: Step) -> dict[str, Any]:
    answer = await _ask(raft, FoundingStep(term, encode_payload(step)))
    if not answer["ok"]:
        raise InterruptedRestoreError(answer["reason"])
    return answer


async def _ask(raft: Ref, message: FoundingStep | EndRestore) -> dict[str, Any]:
    answer: dict[str, Any] | None = (await raft.ask(message, timeout_s=STEP_TIMEOUT_S)).value
    if answer is None:
        raise InterruptedRestoreError("this server is not the leader of a cluster that is being restored")
    return answer


def _takeover(
    me: Claimant, found: ReplayedBackup, revision: int, at: float, jumps: dict[bytes, bytes]
) -> Segment | None:
    """The segment with which this cluster takes over the target's log, or None for a program's own state machine.

    revision: the new store's revision right after the restore.
    jumps: the stored values of the counters that give out keys for `Table.add`. If writes may be lost, the founders
        raise these counters, so that no key is given out twice. The segment carries them, so that a later restore does
        not lower them again.
    """
    if me.app != STORE:
        return None
    head, base = found.head, found.base.name if found.base else ""
    change_set = ChangeSet(at, head.revision, revision, {**jumps}, kind="takeover", parent=head.cluster_id, base=base)
    return Segment(found.last_number + 1, me.cluster_id, me.term, [change_set])


def _was_shipped(found: ReplayedBackup) -> bool:
    """Whether the old cluster shipped its changes, so that the target may have writes beyond its last base."""
    return found.is_replayed or bool(found.base and found.base.log_from)


def _status(found: ReplayedBackup, checked: BackupReader | Overlaid, shown: str, *, is_whole: bool) -> OwnershipStatus:
    """The line that tells operators what was restored, and whether writes were lost."""
    head = checked.head
    content = f"the state of {head.app}" if head.app else counted(checked.keys, "key")
    if found.lacks:
        worth = f"later writes are lost: {found.lacks}"
    elif is_whole:
        # Servers that lift their seal without the target leave no trace in the ownership lease.
        worth = "it was a final backup, so no writes are lost, unless its servers later ran without this target"
    elif head.final:
        worth = "it was a final backup, but a cluster may have accepted writes since then"
    elif _was_shipped(found):
        worth = "it was not a final backup, so any writes that had not been shipped are lost"
    else:
        worth = "it was not a final backup, so any later writes are lost"
    made = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(head.made_at))
    when = f"{'last changed' if found.is_replayed else 'made'} {_age(head.made_at)} ({made})"
    line = f"restored {content}, {amount(checked.bytes)}, from {shown}, {when}; {worth}"
    return OwnershipStatus(restored=line, is_whole=is_whole, had_backup=True)


def _age(made_at: float) -> str:
    age_s = time.time() - made_at
    if age_s < -1:
        return "in the future, by this machine's clock"
    # The unit is the largest that fits at least twice, so that rounding down hides little: "90 minutes", not "1 hour".
    unit, length_s = next(((unit, length_s) for unit, length_s in _UNITS if age_s >= 2 * length_s), ("second", 1))
    return f"{counted(int(age_s / length_s), unit)} ago"
