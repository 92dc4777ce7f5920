"""`restore` for the key-value store, all at once: the backup becomes records, which servers gather in a draft.

Keys keep their revisions, version and lease, with these exceptions:

- A lock's key gets a new revision. So it queues behind each live holder, and its old token passes no guard.
- If a lease is alive in the store, its owner has given up the keys that it lacks. A lock's key is then left out, and
  others get a new lease, which that owner does not renew.
- The backup of an earlier release has none of these fields. Its keys get new revisions, and a lease for each TTL.
"""

from __future__ import annotations

import re
import secrets
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import accumulate, chain, islice, repeat
from typing import BinaryIO, Final

from actors.app import STORE
from actors.etcd.store_client import result_of
from commands.backups.restore_upload import Cluster, current_status
from commands.common.printing import say
from commands.common.remote import Remote
from quorate.errors import StoreFull
from storage.backup.file_format import BackupError, BackupReader, Head, Pair
from storage.backup.staging import STAGING_LEVEL, Begin, Mode, StorePlan
from storage.backup.store_draft import PART_KEYS_MAX, Records
from storage.kv.etcd_protocol import EtcdError, KeyValue, LeaseLeasesRequest, LeaseLeasesResponse, ResponseHeader
from storage.kv.keys import all_key_bytes, key_bytes
from storage.kv.keyspace import PLAUSIBLE_US, Keyspace
from storage.kv.protocol import OLD_VALUE_BYTES_MAX, encode
from storage.kv.records import first_head, is_lock, key_value, record_of
from transport.client.errors import Refused
from transport.frozen_texts import STORE_FULL
from transport.protocol import encode_payload
from transport.util.text import counted

PART_BYTES: Final = 900 << 10
"""A part with several keys stays below this, and so fits into one command."""
CLOCK_SKEW_S: Final = 300
HAS_KEYS: Final = "the store has keys: take it back to the backup with --replace, or add it with --force"

_KEY_OVERHEAD_BYTES: Final = 64
"""The longest head, a lease's TTL, and the lengths."""
_QUEUE_ITEM: Final = re.compile(r"replicated/[^/]+/[^/]+/[^/]+/[0-9]{24,}")
_APPENDS_LAST_LEVEL: Final = 4


class Survey:
    """What must be known of a backup before its first part is sent.  Making it reads and checks the whole file."""

    def __init__(self, backup: BackupReader) -> None:
        self.head = backup.head
        self.parts = 0
        self.large_key = ""
        """A key whose value is too large for a cluster below level 3."""
        self.has_queues = False
        renumbered = []
        for pairs in backup.pairs():
            self.large_key = next((key for key, value in pairs if len(value) > OLD_VALUE_BYTES_MAX), self.large_key)
            self.has_queues = self.has_queues or any(_QUEUE_ITEM.fullmatch(key) for key, _ in pairs)
            self.parts += len([*_cuts(pairs)])
            renumbered += [
                (kv.create_revision, kv.key)
                for _, _, kv in _leased(backup, pairs)
                if not kv.lease or is_lock(kv.key, kv.lease)
            ]
        self.places = {key: place for place, (_, key) in enumerate(sorted(renumbered), 1)}
        """The leased keys that get new revisions, in their old order."""


def restore_keys(remote: Remote, file: BinaryIO, survey: Survey, *, force: bool, replace: bool) -> int | None:
    """Returns how many keys were deleted; None, with nothing done, if the cluster or the key file needs batches."""
    with closing(Cluster(remote)) as cluster:
        status = cluster.ask(lambda client: client.call("status"), 0)
        if status.get("app") != STORE:
            return None
        cluster.find_others()
        status = cluster.ask(current_status, 0)
        if status["level"] < STAGING_LEVEL:
            return None
        try:
            alive = result_of(cluster.ask(lambda client: client.read(encode(LeaseLeasesRequest()))))
        except EtcdError:  # etcd's API has no revision 0
            alive = LeaseLeasesResponse(ResponseHeader())
        except Refused:  # by a key file for some prefixes
            say("with a key file for some prefixes, keys arrive in batches and get new revisions", err=True)
            if survey.has_queues and status["level"] < _APPENDS_LAST_LEVEL:
                say(
                    "warning: below level 4, appends can replace the restored items of a queue: upgrade every server "
                    "before programs append, or restore with a key file for all keys",
                    err=True,
                )
            return None
        count = status["store_keys"]
        if count and not force:
            if not replace:
                raise BackupError(HAS_KEYS)
            check_cluster(survey.head.cluster_id, status["cluster_id"], count)
        mode: Mode = "replace" if replace else "overwrite" if force else "add"
        now_us, first = new_epoch(survey.head, alive.header.revision)
        plan = StorePlan(mode, now_us, first, first + len(survey.places))
        # Each part, even an empty one, also takes some of the store's leased keys into the draft.
        total = max(survey.parts, count // PART_KEYS_MAX if replace and alive.leases else 0)
        parts = chain(_parts(file, survey, plan, {lease.ID for lease in alive.leases}), repeat(Records()))
        begin = Begin(secrets.randbits(63), STORE, total, 0, plan)
        try:
            with cluster.uploading(begin, revision=survey.head.revision, force=force, replace=replace):
                cluster.send_parts(begin, map(encode_payload, islice(parts, total)))
                return int(cluster.commit(begin, replace=replace))
        except Refused as error:
            if STORE_FULL in str(error):
                raise StoreFull("the store would be over its quota: raise --quota; nothing was restored") from None
            raise


def check_cluster(of_backup: str, of_store: str, keys: int) -> None:
    """Raise BackupError if --replace would delete the keys of another cluster than the backup's."""
    if keys and of_backup != of_store:
        raise BackupError(
            f"the backup is of cluster {of_backup[:8]}, and this is cluster {of_store[:8]}: check "
            f"--address, or add --force to replace its {counted(keys, 'key')}"
        )


def new_epoch(head: Head, revision: int) -> tuple[int, int]:
    """The wall time in microseconds, and the first revision of a restore into a store that is at `revision`."""
    now_us, trial = time.time_ns() // 1000, Keyspace()
    if now_us not in PLAUSIBLE_US:
        raise BackupError(f"this machine's clock says {time.strftime('%F')}, and revisions go on from it: set it right")
    if head.made_at > now_us / 1e6 + CLOCK_SKEW_S:  # no refusal: the wrong clock may be the backup's
        say("the backup is dated after this machine's clock: if that is slow, set it and restore again", err=True)
    trial.begin_epoch(now_us, max(revision, head.revision))
    return now_us, trial.revision


def _parts(file: BinaryIO, survey: Survey, plan: StorePlan, alive: set[int]) -> Iterator[Records]:
    file.seek(0)
    backup = BackupReader(file, "the backup")
    new_ids: defaultdict[tuple[int, int], int] = defaultdict(lambda: 1 << 51 | secrets.randbits(51))
    for pairs in backup.pairs():
        keys = all_key_bytes([key for key, _ in pairs])
        heads = backup.heads or [first_head(plan.first_revision)] * len(pairs)
        records = [head + value for head, (_, value) in zip(heads, pairs, strict=True)]
        leases, left_out = {}, set()
        for at, ttl_ms, kv in _leased(backup, pairs):
            if kv.lease in alive and is_lock(kv.key, kv.lease):
                left_out.add(at)
                continue
            if kv.key in survey.places:
                kv.create_revision = kv.mod_revision = plan.first_revision + survey.places[kv.key]
            if not kv.lease or kv.lease in alive:
                kv.lease = new_ids[kv.lease, ttl_ms]
            records[at], leases[at] = record_of(kv), (kv.lease, ttl_ms)
        for cut in _cuts(pairs):
            sent = [at for at in cut if at not in left_out]
            ttls_ms = dict(leases[at] for at in sent if at in leases)
            yield Records([keys[at] for at in sent], [records[at] for at in sent], ttls_ms)


def _leased(backup: BackupReader, pairs: list[Pair]) -> Iterator[tuple[int, int, KeyValue]]:
    """The position, the TTL and the fields of each leased key among the pairs that were read last."""
    for at, (key, value) in enumerate(pairs if backup.ttls_ms else ()):
        if key in backup.ttls_ms:
            head = backup.heads[at] if backup.heads else first_head(0)
            yield at, backup.ttls_ms[key], key_value(key_bytes(key), head + value)


def _cuts(pairs: list[Pair]) -> Iterator[range]:
    """The positions of the pairs, divided into parts."""
    sizes = [0, *accumulate([len(key.encode()) + len(value) + _KEY_OVERHEAD_BYTES for key, value in pairs])]
    start = 0
    while start < len(pairs):
        fitting = bisect_right(sizes, sizes[start] + PART_BYTES) - 1
        end = min(max(fitting, start + 1), start + PART_KEYS_MAX)
        yield range(start, end)
        start = end
