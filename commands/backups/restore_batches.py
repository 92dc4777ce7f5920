"""`restore` by ordinary writes: below level 3, with a key file for some prefixes, or into a program's own store.

Restored keys get new revisions, above that of the backup.  Keys that had a lease get a new one of the same length,
which nobody renews: otherwise a lock in a backup would be held for ever.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from actors.etcd.store_client import result_of
from commands.backups.backup_source import Progress, Source
from commands.backups.restore_keys import HAS_KEYS, check_cluster, holds_only_locks, new_epoch
from commands.backups.restore_upload import Cluster
from commands.common.remote import Remote
from quorate.errors import Conflict, StoreFull
from storage.backup.file_format import BackupError, BackupReader, Head, Pair
from storage.backup.staging import STAGING_LEVEL
from storage.backup.upload import Survey
from storage.kv.etcd_protocol import EtcdError, LeaseGrantRequest, LoadRequest, RaiseRevision
from storage.kv.keys import key_bytes
from storage.kv.leases import TTL_MAX_MS
from storage.kv.protocol import OLD_VALUE_BYTES_MAX, TXN_OPS_MAX, Compare, Delete, Put, encode, shown
from transport.client.errors import NotFound, Refused
from transport.protocol import ForStore

if TYPE_CHECKING:
    from quorate.client import Client

BATCH_BYTES_MAX: Final = 256 << 10
"""The size limit of a batch's keys and values.  A larger pair is a batch by itself."""


def restore_batches(remote: Remote, file: BinaryIO, survey: Survey, *, force: bool, replace: bool) -> int:
    """Write the keys of a backup that was checked; returns how many keys were deleted."""
    cluster_id = survey.head.cluster_id
    if survey.large_key and remote.ask("status").get("level", 1) < STAGING_LEVEL:
        raise BackupError(
            f"the value of {shown(survey.large_key)} is over {OLD_VALUE_BYTES_MAX >> 10:,} KiB, which needs a cluster "
            "at level 3: upgrade every server; nothing was restored"
        )
    try:
        with _copy_of_store(remote, cluster_id, force=force) if replace else nullcontext() as present:
            return asyncio.run(_restore(remote, file, present, force=force))
    except StoreFull:
        raise StoreFull("the store is full before all keys are restored: raise --quota, and add --force") from None


@contextmanager
def _copy_of_store(remote: Remote, cluster_id: str, *, force: bool) -> Iterator[BinaryIO]:
    source = Source(remote)
    with tempfile.TemporaryFile() as copy:
        store = source.write(copy)
        if not force:
            check_cluster(cluster_id, store.head.cluster_id, store.keys)
        if not source.knows_leases:
            raise BackupError("--replace cannot tell locks from other keys at a server of an earlier release")
        yield copy


async def _restore(remote: Remote, wanted: BinaryIO, present: BinaryIO | None, *, force: bool) -> int:
    """Returns how many keys were deleted."""
    async with remote.cluster_client() as client, AsyncExitStack() as stack:
        details = {"revision": _reader(wanted).head.revision, "force": force, "replace": present is not None}
        if not force and present is None and (await client.kv.list(limit=1)).items:
            await asyncio.to_thread(_check_only_locks, remote)
        remote.audit("restore", "begun", **details)  # this process may not live to report the end
        stack.enter_context(remote.audited("restore", **details))
        with suppress(Refused):  # by a key file for some prefixes
            await _raise_revision(client, _reader(wanted).head)
        leased: defaultdict[int, list[Pair]] = defaultdict(list)
        deleted = 0
        if present is None:
            await _send("restored", _permanent(wanted, leased), partial(_put, client, force=force))
        else:
            deleted = await _replace(client, wanted, present, leased)
        for ttl_ms, some in leased.items():
            await _send("restored", some, partial(_put_leased, client, ttl_ms))
    return deleted


def _check_only_locks(remote: Remote) -> None:
    with closing(Cluster(remote)) as cluster:
        if not holds_only_locks(lambda query: cluster.ask(lambda client: client.read(query))):
            raise BackupError(HAS_KEYS)


async def _raise_revision(client: Client, head: Head) -> None:
    """Go on above the backup.  From level 3 on, also above all that its epoch can have reached, and compact."""
    raised = await client.propose(ForStore(encode(RaiseRevision(head.revision))))
    if (await client.call("status")).get("level", 1) < STAGING_LEVEL:
        return
    with suppress(EtcdError):  # a program may keep these commands from its store
        _, first = new_epoch(head, result_of(raised).revision)
        # In one request, so that no write comes between them.  Loading no keys drops the past.
        steps = RaiseRevision(first), LoadRequest(after=first, revision=first + 1, kvs=[])
        await asyncio.gather(*(client.propose(ForStore(encode(step))) for step in steps))


async def _replace(client: Client, wanted: BinaryIO, present: BinaryIO, leased: defaultdict[int, list[Pair]]) -> int:
    """Make the keys without a lease equal those of the backup.  Returns how many were deleted."""

    async def delete(goes: Callable[[bytes, bytes | None], bool]) -> int:
        rows = _merge_join(_permanent(present), _permanent(wanted))
        return await _send(
            "deleted", ((key, b"") for key, now, then in rows if goes(now, then)), partial(_delete, client)
        )

    async def write() -> None:
        leased.clear()
        rows = _merge_join(_permanent(wanted, leased), _permanent(present))
        await _send(
            "restored", ((key, then) for key, then, now in rows if now != then), partial(_put, client, force=True)
        )

    # First, since it makes room below a quota.
    deleted = await delete(lambda _, then: then is None)
    try:
        await write()
    except StoreFull:
        # A full store takes no put, not even one that would shrink it.
        await delete(lambda now, then: then is not None and len(now) > len(then))
        await write()
    return deleted


def _reader(file: BinaryIO) -> BackupReader:
    file.seek(0)
    return BackupReader(file, "the backup")


def _permanent(file: BinaryIO, leased: defaultdict[int, list[Pair]] | None = None) -> Iterator[Pair]:
    """The pairs without a lease.  The others are added to `leased`, by TTL."""
    backup = _reader(file)
    for pairs in backup.pairs():
        for pair in pairs:
            if pair[0] not in backup.ttls_ms:
                yield pair
            elif leased is not None:
                leased[backup.ttls_ms[pair[0]]].append(pair)


def _merge_join(pairs: Iterator[Pair], others: Iterator[Pair]) -> Iterator[tuple[str, bytes, bytes | None]]:
    """Each pair, with its key's value among the others.  Both are in the order of the store."""
    other = next(others, None)
    for key, value in pairs:
        while other is not None and other[0] != key and key_bytes(other[0]) < key_bytes(key):
            other = next(others, None)
        yield key, value, other[1] if other is not None and other[0] == key else None


async def _send(verb: str, pairs: Iterable[Pair], send: Callable[[list[Pair]], Coroutine[Any, Any, None]]) -> int:
    """Send pairs in batches; returns how many there were."""
    progress, keys, size = Progress(verb), 0, 0
    on_way: set[asyncio.Task[None]] = set()
    try:
        batches = _batches(pairs)
        # The next difference may be a million keys away, and the calls under way have deadlines.
        while some := await asyncio.to_thread(lambda: [*islice(batches, 8)]):
            await asyncio.gather(*on_way)
            on_way = {asyncio.create_task(send(batch)) for batch in some}
            keys += sum(map(len, some))
            size += sum(len(key) + len(value) for batch in some for key, value in batch)
            progress.show(keys, size)
        await asyncio.gather(*on_way)
    finally:
        progress.close()
        for task in on_way:
            task.cancel()
    return keys


async def _delete(client: Client, batch: list[Pair]) -> None:
    await client.kv.txn([], [Delete(key) for key, _ in batch])


async def _put_leased(client: Client, ttl_ms: int, batch: list[Pair]) -> None:
    """Write leased keys.  An existing key is left alone: a running program may hold it."""
    lease = await _grant(client, ttl_ms)
    with suppress(NotFound):  # the lease is over already
        await asyncio.gather(
            *(client.kv.txn([Compare(key, "revision", "==", 0)], [Put(key, value, lease)]) for key, value in batch)
        )


async def _grant(client: Client, ttl_ms: int) -> int:
    if ttl_ms > TTL_MAX_MS:
        with suppress(EtcdError):  # only etcd's leases last so long, and level 1 has none
            command = ForStore(encode(LeaseGrantRequest(TTL=ttl_ms // 1000)))
            return int(result_of(await client.propose(command)).ID)
    return await client.kv.grant(min(ttl_ms, TTL_MAX_MS) / 1000)


async def _put(client: Client, batch: list[Pair], *, force: bool) -> None:
    """Write one batch; without `force`, only if none of its keys exists."""
    if force:
        await client.kv.put_many(dict(batch))
        return
    if len(batch) == 1:
        # Not as a transaction: below level 3 there is no room for a comparison beside the largest value.
        key, value = batch[0]
        try:
            await client.kv.put(key, value, revision=0)
            return
        except Conflict:
            is_done = False
    else:
        absent = [Compare(key, "revision", "==", 0) for key, _ in batch]
        is_done = (await client.kv.txn(absent, [Put(key, value) for key, value in batch])).succeeded
    if not is_done:
        raise BackupError(
            f"another client writes to this store: a key from {batch[0][0]!r} to {batch[-1][0]!r} exists already. "
            "The keys restored so far stay; --force overwrites them"
        )


def _batches(pairs: Iterable[Pair]) -> Iterator[list[Pair]]:
    """The keys in batches, each for one command."""
    batch: list[Pair] = []
    size = 0
    for key, value in pairs:
        # The command has each key twice: in its comparison and in its put.
        cost = 2 * len(key.encode()) + len(value)
        if batch and (len(batch) >= TXN_OPS_MAX or size + cost > BATCH_BYTES_MAX):
            yield batch
            batch, size = [], 0
        batch.append((key, value))
        size += cost
    if batch:
        yield batch
