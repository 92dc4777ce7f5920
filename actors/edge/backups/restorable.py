"""Tests whether a target can be restored, with the same code that founders and `restore` use.

The test has two steps. The plan needs only listings, so a leader makes a plan in each round of compaction. The
*rehearsal* then downloads and verifies every file of the plan, and so costs as much as a restore.

A listing alone cannot show that the newest files are gone. So the ownership lease, which the leader keeps rewriting,
names the latest base (`latest`) and a segment that the log has reached (`shipped`).
"""

from collections.abc import Sequence
from typing import Final

from actors.edge.backups.lease import NAME, LeaseRefusedError, OwnershipLease, decode, is_latest_gone
from storage.backup.catalog import Backup, recent_backups
from storage.backup.chain import last_number, tail_number
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.replay import ReplayedBackup, Scratch, fetched
from storage.backup.retention import Log
from storage.backup.segments import route
from storage.backup.target import Target, TargetError, in_thread
from transport.util.text import escaped

TRIAL_BUFFER_BYTES: Final = 4 << 20
"""A trial runs beside a store that may be full, so it has smaller buffers than a real restore."""


def why_no_plan(lease: OwnershipLease, backups: Sequence[Backup], log: Log) -> str:
    """What a restore of the latest state would miss, or find damaged; "" if the listings show nothing.

    log: the log's files, at least from the latest base on, with the contents of those that were read.

    Trust a reason only if the lease was read before the listings. A later lease may name files that they cannot show.
    """
    if why := _why_no_base(lease, backups):
        return why
    if backups and not (backups[-1].log_from or lease.ships):
        # The owner ships no changes, so any log is left over from an earlier cluster, and a restore does not need it.
        return ""
    # `parts` are the files that a restore would read after the base, and `hole` is the error for the first missing one.
    parts, hole = route(log.chain, tail_number(backups), last_number(log.chain, backups, lease.shipped))
    damages = (log.contents[part.name].damage for part in parts if part.name in log.contents)
    return next(filter(None, damages), str(hole or ""))


async def why_not_restorable(target: Target, scratch: Scratch, state: tuple[str, int] | None = None) -> str:
    """Rehearse a restore of the latest state. Returns why it fails or loses shipped writes, or "".

    scratch: opens a temporary file for the download.
    state: a cluster's id and a revision. The restored state must be that cluster's, and reach that revision.

    Raises TargetError if the target fails, and OSError if a temporary file does. Neither says anything about the
    backups.
    """
    try:
        stored = await target.read(NAME)
        lease = decode(stored.data, str(target)) if stored else None
        if why := _why_no_base(lease, await recent_backups(target)):
            return why
        last_shipped = lease.shipped if lease else 0
        async with fetched(target, scratch, last_shipped=last_shipped, buffer_bytes=TRIAL_BUFFER_BYTES) as found:
            await in_thread(lambda: _read_through(found))
    except TargetError:  # This is a BackupError too, so it has to get past the next clause.
        raise
    except (BackupError, LeaseRefusedError) as error:
        return str(error)
    # `lacks` says which shipped changes could not be restored, for example those after a gap in the log.
    if found.lacks or state is None:
        return found.lacks
    cluster_id, revision = state
    if found.head.cluster_id != cluster_id:
        return "its latest state belongs to another cluster"
    if found.head.revision < revision:
        return f"it has only reached revision {found.head.revision}, not {revision}"
    return ""


def _why_no_base(lease: OwnershipLease | None, backups: Sequence[Backup]) -> str:
    """Why founders would refuse the latest base, or "". They never fall back on an older base by themselves."""
    if lease and is_latest_gone(lease, backups):
        return f"the latest backup, {escaped(lease.latest)}, is missing"
    if backups and not backups[-1].is_good:
        return f"the latest backup, {backups[-1].name}, is {'in doubt' if backups[-1].is_in_doubt else 'stale'}"
    return ""


def _read_through(found: ReplayedBackup) -> None:
    """Read every byte of a backup, which verifies it."""
    state = found.read()
    if isinstance(state, BackupReader):
        # The base is the whole state. In the other branch, the log's changes are laid over it.
        state.check()
    else:
        for _ in state.pairs():
            pass
