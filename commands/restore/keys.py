"""`restore` for the key-value store, all at once.

`restore_keys` checks that the store may be overwritten, and uploads the backup in parts, which the servers collect in a
draft. Then one entry of the log commits the draft, so the store has all of the backup or none of it. Where that is not
possible, the command falls back to ordinary writes (batches.py).

Keys keep their revisions and leases, except that locks get new revisions (storage/backup/upload.py). The store then
begins a new epoch, far above every revision that the backup's cluster can have used. The commit has to wait for the end
of any large delete.
"""

import time
from collections.abc import Callable
from contextlib import closing
from typing import BinaryIO, Final

from actors.shared.app import STORE
from commands.backups.moment import CLOCK_SKEW_S
from commands.backups.restore_upload import ClusterConnection, current_status
from commands.common.printing import say
from commands.common.remote import Remote
from quorate.errors import StoreFull
from quorate.results import result_of
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.staging import BeginUpload, Mode, StorePlan
from storage.backup.store_draft import PART_KEYS_MAX
from storage.backup.upload import BackupSummary, next_epoch, upload_of_keys
from storage.kv.messages.commit_protocol import BEING_DELETED, Fetch
from storage.kv.messages.etcd_protocol import (
    EtcdError,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    RangeRequest,
    ResponseHeader,
)
from storage.kv.messages.keys import key_bytes, key_text
from storage.kv.messages.protocol import Failed, Page, decode_result, encode, etcd_result, list_keys
from storage.kv.state.stored_values import is_lock
from transport.client.errors import BadRequest, Refused
from transport.frozen_texts import RESTORE_GIVEN_UP, STORE_FULL
from transport.util.text import counted

HAS_KEYS: Final = (
    "the store already has keys. Use --replace to reset the store to the backup, or --force to add the backup's keys "
    "to it"
)

_LOCKS_AT_ONCE: Final = 32
_DELETES_WAIT_S: Final = 1_800.0
_DELETES_POLL_S: Final = 0.5


def restore_keys(
    remote: Remote, file: BinaryIO, survey: BackupSummary, *, force: bool, replace: bool, owner: str = ""
) -> int | None:
    """Restore a backup atomically, and return how many keys were deleted.

    Returns None, with nothing done, if the cluster or the key file needs batches. survey: what a first pass has learned
    about the backup. owner: the id of the cluster that backs up to the backup's target, or "".

    - With neither option, the mode is "add", and the store must be empty or hold only locks.
    - With `force` alone, it is "overwrite", which keeps the keys that the backup lacks.
    - With `replace`, it is "replace", which deletes those keys unless they have a lease. Another cluster's backup is
      refused, unless `force` is given too.
    """
    with closing(ClusterConnection(remote)) as cluster:
        status = cluster.ask(lambda client: client.call("status"), patience_s=0)
        if status.get("app") != STORE:  # The cluster runs a program's own class, such as a subclass of the store.
            return None
        cluster.find_others()
        # We ask again, of a server that has caught up, because we rely on its level and its number of keys.
        status = cluster.ask(current_status, patience_s=0)
        try:
            # This lists the leases that exist now, and tells the store's revision.
            alive = etcd_result(cluster.ask(lambda client: client.read(encode(LeaseLeasesRequest()))))
        except EtcdError:
            # A store that has never been written is at revision 0. It refuses etcd's queries, because etcd's revisions
            # begin at 1. The empty answer says the same: no leases, and revision 0.
            alive = LeaseLeasesResponse(ResponseHeader())
        except Refused:  # A key file for some prefixes may not list the leases.
            say(
                "your key file is limited to some prefixes, so the keys are restored in batches and get new revisions",
                err=True,
            )
            return None
        store_keys = status["store_keys"]
        if (
            store_keys
            and not force
            and not holds_only_locks(lambda query: cluster.ask(lambda client: client.read(query)))
        ):
            if not replace:
                raise BackupError(HAS_KEYS)
            check_cluster(survey.head.cluster_id, status["cluster_id"], store_keys, owner)
        mode: Mode = "add"
        if replace:
            mode = "replace"
        elif force:
            mode = "overwrite"
        now_us, first_revision = new_epoch(survey.head, alive.header.revision)
        # A lock gets a new revision, so that a write which is guarded by its old token fails. `survey.ranks` numbers
        # the keys that get new revisions, and we set one revision aside for each.
        last_revision = first_revision + len(survey.ranks)
        plan = StorePlan(mode=mode, wall_us=now_us, first_revision=first_revision, last_revision=last_revision)
        parts_min = _parts_needed(mode, survey.parts, store_keys)
        # If a lease of the backup is still alive, its owner has since released the locks that the store lacks. So the
        # upload leaves out the locks of these leases.
        leases = {lease.ID for lease in alive.leases}
        file.seek(0)
        backup = BackupReader(file, "the backup")
        begin, parts = upload_of_keys(
            backup, survey, STORE, plan, level=status["level"], alive=leases, parts_min=parts_min
        )
        try:
            with cluster.uploading(begin, revision=survey.head.revision, force=force, replace=replace):
                cluster.send_parts(begin, parts)
                cluster.build_indexes(begin)
                _wait_for_deletes(cluster, begin)
                return int(cluster.commit(begin, replace=replace))
        except Refused as error:
            # The store may be full already, or the leader may give up a restore that the memory has no room for.
            if STORE_FULL in str(error) or RESTORE_GIVEN_UP in str(error):
                advice = "raise --quota or the servers' memory limit"
                raise StoreFull(f"the store has no room for the backup: {advice}; nothing was restored") from None
            raise


def _parts_needed(mode: Mode, backup_parts: int, store_keys: int) -> int:
    """Return how many parts the upload should have at least. Empty parts are added after the backup's to reach that.

    Some keys of the present store have to survive the restore, so the servers must go through the store too:

    - A replacement's draft begins empty. The store's leased keys are copied into it, because a running program may hold
      them as locks.
    - The store is searched for the counters of `Table.add`. One that is higher than the backup's stays, because no key
      may be given out twice.

    With each empty part, the servers do that for PART_KEYS_MAX keys. Without these parts they would do the rest in
    one entry, and answer nobody meanwhile. The mode "add" needs none, because the store has at most a few locks.
    """
    return 0 if mode == "add" else backup_parts + store_keys // PART_KEYS_MAX


def _wait_for_deletes(cluster: ClusterConnection, begin: BeginUpload) -> None:
    """Wait until no large delete is under way, because the servers would refuse the commit.

    This is not rare, because a mistaken delete is a usual reason for a restore.
    """
    if not _is_deleting(cluster):
        return
    say("waiting for a large delete to finish", err=True)
    deadline = time.monotonic() + _DELETES_WAIT_S
    while _is_deleting(cluster) and time.monotonic() < deadline:
        time.sleep(_DELETES_POLL_S)
        cluster.keep_upload(begin)  # The servers would drop an upload that gets no step for long.


def _is_deleting(cluster: ClusterConnection) -> bool:
    """Whether a large delete is under way. The store then refuses to count its keys."""
    # This fetches no keys and no pages, and only counts the range of all keys.
    count_all = encode(Fetch([], [], [("", key_text(b"\xff\xff"))]))
    answer = decode_result(cluster.ask(lambda client: client.read(count_all)))
    return isinstance(answer, Failed) and (answer.code, answer.revision) == ("compacted", BEING_DELETED)


def holds_only_locks(read: Callable[[bytes], bytes]) -> bool:
    """Whether the store has no other keys than those of locks and elections, which a program takes as it starts."""
    start = ""
    while True:
        page = result_of(read(list_keys(start=start, limit=_LOCKS_AT_ONCE)), Page)
        for found in page.items:
            try:
                # Only etcd's view of a key has its lease.  It is empty if the lock was released just now.
                now = etcd_result(read(encode(RangeRequest(key_bytes(found.key), keys_only=True)))).kvs
            except EtcdError, BadRequest, Refused:
                return False  # A program's own store may not answer etcd's queries, so we cannot tell.
            if not all(item.lease and is_lock(item.key, item.lease) for item in now):
                return False
        if not page.next:
            return True
        start = page.next


def check_cluster(of_backup: str, of_store: str, keys: int, owner: str) -> None:
    """Raise BackupError if --replace would delete the keys of another cluster than the backup's.

    of_backup, of_store: the ids of the two clusters. keys: how many the store has.
    owner: the id of the cluster that now backs up to the backup's target, or "". After the loss of a cluster, its
    successor takes over the target, and may go back to the backups there although they have the old id.
    """
    if keys and of_store not in (of_backup, owner):
        raise BackupError(
            f"the backup is from cluster {of_backup[:8]}, but this is cluster {of_store[:8]}. Check --address, or add "
            f"--force to replace this cluster's {counted(keys, 'key')}"
        )


def new_epoch(head: Head, revision: int) -> tuple[int, int]:
    """Return the present time in microseconds, and the first revision for a store that has restored this backup.

    The revision depends on this machine's clock, so there is a warning if that clock may be slow.
    """
    epoch = next_epoch(head, revision)
    warn_of_clock(head)
    return epoch


def warn_of_clock(head: Head) -> None:
    """Say so if the backup is from the future.  That is no refusal: the wrong clock may be the backup's."""
    if head.made_at > time.time() + CLOCK_SKEW_S:
        say(
            "the backup is dated in the future according to this machine's clock. If the clock is behind, correct it "
            "and restore again",
            err=True,
        )
