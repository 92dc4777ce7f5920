"""`restore` by ordinary writes, which is not atomic.

This is the fallback for a key file that is limited to some prefixes, and for a program's subclass of the key-value
store, which may refuse etcd's commands. `_restore` has these steps:

1. Raise the store's revision, so that the restored keys get revisions above those of the backup.
2. Suspend the unique indexes, because an old and a restored row may share a value while the batches arrive. So we
   delete their flags, and also write a pause into each instance.
3. Write the keys without a lease. With --replace, compare the backup with a copy of the store, and write or delete only
   what differs.
4. Write the keys that had a lease. They get a new lease of the same length, which nobody renews, because a lock in a
   backup would otherwise be held for ever.
5. Write the backup's flags of unique indexes, and end the pauses.

A put can neither set nor remove a deadline, so if the backup or the store has deadlines, we write with commits, as
replicated classes do. A large delete may still be under way, because a mistaken delete is a usual reason for a restore.

`Table.add` must never give out a key twice. So its counters are only ever raised, and its key ranges are left out. The
`survey` is what a first pass has learned about the backup. Its `jumps` are the counters that must be raised further,
because writes after the backup may be lost.

Throughout, `wanted` is the backup, and `present` is the copy of the store, which is in a backup's format too.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple, Protocol

from commands.backups.backup_source import ProgressLine, SourceCluster
from commands.backups.restore_upload import ClusterConnection
from commands.common.remote import Remote
from commands.restore.keys import HAS_KEYS, check_cluster, holds_only_locks, new_epoch
from quorate.errors import Conflict, StoreFull
from quorate.replicated.calls.links import decoded
from storage.backup.file_format import BackupError, BackupReader, Head
from storage.backup.upload import BackupSummary
from storage.kv.messages.commit_protocol import CommitConflict, TimedCommit
from storage.kv.messages.etcd_protocol import (
    DeadlinesRequest,
    DeadlinesResponse,
    EtcdError,
    LeaseGrantRequest,
    LoadRequest,
    RaiseRevision,
)
from storage.kv.messages.key_counters import is_ahead
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.layout import (
    ROOT,
    UNIQUE_PAUSE,
    is_counter,
    is_key_range,
    is_locator,
    is_unique_flag,
    is_unique_pause,
    key_path_of,
)
from storage.kv.messages.protocol import TXN_OPS_MAX, Changed, Compare, Delete, Put, encode, etcd_result
from storage.kv.state.deadlines import EXPIRY_MAX_MS, TIME_LEFT_MAX_MS, is_claim, is_waiting_item
from storage.kv.state.leases import TTL_MAX_MS
from storage.kv.state.stored_values import value_of
from transport.client.errors import BadRequest, ClientError, NotFound, Refused, RequestFailed
from transport.protocol import ForStore
from transport.system.clock import boot_time
from transport.system.disk import temporary_file

if TYPE_CHECKING:
    from quorate.client import Client
    from storage.kv.messages.protocol import Found

BATCH_BYTES_MAX: Final = 256 << 10
"""The size limit of a batch's keys and values.  A larger pair is a batch by itself."""
_DELETE_POLL_S: Final = 1.0
_PAUSE_MS: Final = 3_600_000
"""After so long the unique indexes hold again, even if this process has been killed."""


class _RestoredRow(NamedTuple):
    key: str
    value: bytes
    deadline: int = 0
    """When the key expires, in milliseconds since 1970, or 0 for never. For a claim it may be the time that is left."""


class _PutBatch(Protocol):
    """Writes one batch. Without `force`, it raises BackupError if one of the keys exists."""

    def __call__(self, batch: list[_RestoredRow], *, force: bool) -> Coroutine[Any, Any, None]: ...


def restore_batches(
    remote: Remote, file: BinaryIO, survey: BackupSummary, *, force: bool, replace: bool, owner: str
) -> int:
    """Write the keys of a backup that was checked; returns how many keys were deleted."""
    cluster_id = survey.head.cluster_id
    try:
        with _copy_of_store(remote, cluster_id, owner, force=force) if replace else nullcontext() as present:
            return asyncio.run(_restore(remote, file, survey, present, force=force))
    except StoreFull:
        raise StoreFull(
            "the store became full before all keys were restored. Raise --quota or the servers' memory limit, then "
            "run the command again with --force"
        ) from None


@contextmanager
def _copy_of_store(remote: Remote, cluster_id: str, owner: str, *, force: bool) -> Iterator[BinaryIO]:
    """Copy the present store into a temporary backup. Without `force`, refuse a store of another cluster."""
    source = SourceCluster(remote)
    with temporary_file() as copy:
        store = source.write(copy)
        if not force:
            check_cluster(cluster_id, store.head.cluster_id, store.keys, owner)
        yield copy


async def _restore(
    remote: Remote, wanted: BinaryIO, survey: BackupSummary, present: BinaryIO | None, *, force: bool
) -> int:
    """Carry out the steps, and return how many keys were deleted. present: the copy of the store, for --replace."""
    async with remote.cluster_client() as client, AsyncExitStack() as stack:
        details = {"revision": _reader(wanted).head.revision, "force": force, "replace": present is not None}
        if not force and present is None and (await client.kv.list(limit=1)).items:
            await asyncio.to_thread(_check_only_locks, remote)
        remote.audit("restore", "begun", **details)  # this process may not live to report the end
        stack.enter_context(remote.audited("restore", **details))
        with suppress(Refused):  # A key file for some prefixes may not do this, and the restore goes on without it.
            await _raise_revision(client, _reader(wanted).head)
        # Reading the backup fills this with the keys that had a lease, by its length in milliseconds.
        leased: defaultdict[int, list[_RestoredRow]] = defaultdict(list)
        deleted = 0
        put = partial(_put_but_higher_counters, client, await _choose_put(client, survey))
        # Even an empty store needs the pause, because the backup itself may have duplicates in a unique index.
        await stack.enter_async_context(_unique_indexes_paused(client, wanted))
        # `unique_flags` has the flag's key for each index of the backup, and says whether the backup has that flag. We
        # delete all of them here, and write those that the backup has at the end. Without --force or --replace, the
        # store has only locks, and so no flags.
        if force or present:
            await _send("deleted", (_RestoredRow(key, b"") for key in survey.unique_flags), partial(_delete, client))
        if present is None:
            await _write(survey, partial(_to_restore, wanted, survey, leased), partial(put, force=force))
        else:
            deleted = await _replace(client, put, survey, wanted, present, leased)
        for ttl_ms, rows in leased.items():
            await _send("restored", rows, partial(_put_leased, client, put, ttl_ms))
        unique_flags = (_RestoredRow(key, b"") for key, is_unique in survey.unique_flags.items() if is_unique)
        await _send("restored", unique_flags, partial(put, force=True))
    return deleted


@asynccontextmanager
async def _unique_indexes_paused(client: Client, file: BinaryIO) -> AsyncIterator[None]:
    """Let each instance of the backup have duplicates in its unique indexes during the `with` block.

    Deleting the flags is not enough. A class may have a rule that makes an index unique in all its instances. That rule
    is stored outside the instances, where a limited key file can neither see nor delete it.
    """

    async def pause(batch: list[_RestoredRow]) -> None:
        keys = [row.key for row in batch]
        commit = TimedCommit(writes=dict.fromkeys(keys, b""), expiries=dict.fromkeys(keys, _PAUSE_MS))
        # Without the pause, the restore still succeeds unless it meets a duplicate.
        with suppress(Refused, StoreFull):
            await client.propose(ForStore(encode(commit)))

    pauses = [_RestoredRow(instance + UNIQUE_PAUSE, b"") for instance in await asyncio.to_thread(_instances_in, file)]
    for batch in _batches(pauses):
        await pause(batch)
    try:
        yield
    finally:
        with suppress(ClientError):  # The pauses expire, and an error of the restore matters more.
            for batch in _batches(pauses):
                await _delete(client, batch)


def _instances_in(file: BinaryIO) -> list[str]:
    instances: list[str] = []
    for pairs in _reader(file).pairs():
        for key, _ in pairs:
            # The keys are sorted, so we can skip the rest of the instance that was found last.
            if key.startswith(ROOT) and not (instances and key.startswith(instances[-1])):
                path = key_path_of(key)
                if path and path.is_row:
                    instances.append(path.folder)
    return instances


def _check_only_locks(remote: Remote) -> None:
    with closing(ClusterConnection(remote)) as cluster:
        if not holds_only_locks(lambda query: cluster.ask(lambda client: client.read(query))):
            raise BackupError(HAS_KEYS)


async def _raise_revision(client: Client, head: Head) -> None:
    """Raise the store's revision above every one that the backup's cluster can have used, and drop the history."""
    raised = await client.propose(ForStore(encode(RaiseRevision(head.revision))))
    # The answer tells the store's present revision. `new_epoch` needs that to choose the revision at which the store
    # goes on, which is normally the time in microseconds. A program's own store may refuse these commands, and then
    # keeps its revisions.
    with suppress(EtcdError):
        _, first = new_epoch(head, etcd_result(raised).revision)
        # Loading no keys drops the history, but only if the store is exactly at `after`. So we send both steps at once,
        # which makes the client put them into one request, and no write comes between them.
        steps = RaiseRevision(first), LoadRequest(after=first, revision=first + 1, kvs=[])
        await asyncio.gather(*(client.propose(ForStore(encode(step))) for step in steps))


async def _replace(
    client: Client,
    put: _PutBatch,
    survey: BackupSummary,
    wanted: BinaryIO,
    present: BinaryIO,
    leased: defaultdict[int, list[_RestoredRow]],
) -> int:
    """Make the keys without a lease equal those of the backup.  Returns how many were deleted.

    For each key, `then` is its row in the backup, and `now` is its row in the copy of the store.
    """

    async def delete(should_go: Callable[[_RestoredRow, _RestoredRow | None], bool]) -> int:
        # A counter is never deleted, and the flags of the backup's indexes have been deleted already.
        deletable = (
            row for row in _permanent(present) if not (is_counter(key_bytes(row.key)) or row.key in survey.unique_flags)
        )
        pairs = _merge_join(deletable, _to_restore(wanted, survey))
        doomed = (_RestoredRow(now.key, b"") for now, then in pairs if should_go(now, then))
        return await _send("deleted", doomed, partial(_delete, client))

    def changed() -> Iterator[_RestoredRow]:
        rows = _merge_join(_to_restore(wanted, survey, leased), _permanent(present))
        return (then for then, now in rows if now != then and not _is_counter_ahead(now, then))

    write = partial(_write, survey, changed, partial(put, force=True))
    # The keys that the backup lacks are deleted first, because that makes room below a quota.
    # The second `delete` below is not counted, because its keys come back.
    deleted = await delete(lambda _, then: then is None)
    try:
        await write()
    except StoreFull:
        # A full store takes no put, not even one that would shrink it. So we make room by deleting the keys that have
        # grown since the backup, and then write them anew.
        await delete(lambda now, then: then is not None and len(now.value) > len(then.value))
        await write()
    return deleted


def _is_counter_ahead(now: _RestoredRow | None, then: _RestoredRow) -> bool:
    """Whether the store's counter is already higher than the backup's, and so needs no write.

    `_raise_counters` writes even such a counter, to save it from a large delete. That is not needed here, because `now`
    comes from the copy of the store, which has no keys that a large delete will remove.
    """
    return now is not None and is_counter(key_bytes(now.key)) and is_ahead(now.value, then.value)


async def _write(
    survey: BackupSummary,
    read: Callable[[], Iterator[_RestoredRow]],
    put: Callable[[list[_RestoredRow]], Coroutine[Any, Any, None]],
) -> None:
    """Write the rows that `read` yields. Each call of `read` must begin again, because we may need three passes."""
    if not survey.has_keyed_jobs:
        await _send("restored", read(), put)
        return
    for number in range(3):
        await _send("restored", (row for row in read() if _pass_of(row.key) == number), put)


def _pass_of(key: str) -> int:
    """In which of three passes a key is written, if the backup has jobs with keys.

    A job's key is the name by which a queue recognises the same job, and a locator is the row that says where the jobs
    with one key are. Locators go first, because the store updates a locator as soon as a restored job is due. Claims go
    last, because a claim that expires gives way to a newer job with its key, which must be there by then.
    """
    if is_locator(key):
        return 0
    return 2 if is_claim(key_bytes(key)) else 1


def _reader(file: BinaryIO) -> BackupReader:
    file.seek(0)
    return BackupReader(file, "the backup")


def _permanent(file: BinaryIO, leased: defaultdict[int, list[_RestoredRow]] | None = None) -> Iterator[_RestoredRow]:
    """Yield a file's rows that have no lease. The others are added to `leased`, under their lease's length.

    A pause is left out, because it belongs to a restore that was under way when the file was made.
    """
    # The backup may be read several times, and each pass collects the leased keys anew.
    if leased:
        leased.clear()
    backup = _reader(file)
    for pairs in backup.pairs():
        for key, value in pairs:
            row = _RestoredRow(key, value, backup.deadlines.get(key, 0))
            if row.deadline and is_unique_pause(key):
                continue
            if key not in backup.ttls_ms:
                yield row
            elif leased is not None:
                leased[backup.ttls_ms[key]].append(row)


def _to_restore(
    file: BinaryIO, survey: BackupSummary, leased: defaultdict[int, list[_RestoredRow]] | None = None
) -> Iterator[_RestoredRow]:
    """Yield the rows to write, with the counters that jump already raised.

    The key ranges of `Table.add` are left out, and so are the flags of unique indexes, which are written last.
    """
    for row in _permanent(file, leased):
        key = key_bytes(row.key)
        if key in survey.jumps:
            yield row._replace(value=value_of(survey.jumps[key]))
        elif not (is_key_range(key) or is_unique_flag(row.key)):
            yield row


async def _put_but_higher_counters(client: Client, put: _PutBatch, batch: list[_RestoredRow], *, force: bool) -> None:
    """Write a batch, but never lower a counter of `Table.add`. Programs may be raising the counters too."""
    # Without `force`, `put` writes only keys that do not exist, so it cannot lower anything.
    counters = [row for row in batch if force and is_counter(key_bytes(row.key))]
    if counters:
        await _raise_counters(client, counters)
    if others := [row for row in batch if row not in counters]:
        await put(others, force=force)


async def _raise_counters(client: Client, rows: list[_RestoredRow]) -> None:
    """Write the counters in one transaction, or one by one if a program has changed any of them meanwhile.

    An unchanged counter is written too, because a large delete in progress would otherwise remove it.
    """
    # We read one counter after the other, because a thousand calls at once would time out under --rate-limit.
    pairs = [(row, await client.kv.get(row.key)) for row in rows]
    unchanged = [Compare(row.key, "revision", "==", found.revision if found else 0) for row, found in pairs]
    if not (await client.kv.txn(unchanged, [Put(row.key, _highest(row, found)) for row, found in pairs])).succeeded:
        for row, found in pairs:
            await _raise_counter(client, row, found)


async def _raise_counter(client: Client, row: _RestoredRow, found: Found | None) -> None:
    """Write one counter by compare-and-swap, until it succeeds. found: the counter as it was last read."""
    while True:
        with suppress(Conflict):
            await client.kv.put(row.key, _highest(row, found), revision=found.revision if found else 0)
            return
        found = await client.kv.get(row.key)
        if found and not is_ahead(row.value, found.value):
            return  # A program has just written a value that is high enough, which saves it from a large delete too.


def _highest(row: _RestoredRow, found: Found | None) -> bytes:
    return row.value if found is None or is_ahead(row.value, found.value) else found.value


def _merge_join(
    pairs: Iterator[_RestoredRow], others: Iterator[_RestoredRow]
) -> Iterator[tuple[_RestoredRow, _RestoredRow | None]]:
    """Yield each row of `pairs` with the row of `others` that has its key, or None. Both are sorted by key."""
    other = next(others, None)
    for row in pairs:
        while other is not None and other.key != row.key and key_bytes(other.key) < key_bytes(row.key):
            other = next(others, None)
        yield row, other if other is not None and other.key == row.key else None


async def _send(
    verb: str, pairs: Iterable[_RestoredRow], send: Callable[[list[_RestoredRow]], Coroutine[Any, Any, None]]
) -> int:
    """Send rows in batches, and return how many there were. verb: what the progress line says, such as "restored"."""
    progress, keys, size = ProgressLine(verb), 0, 0
    in_flight: set[asyncio.Task[None]] = set()
    try:
        batches = _batches(pairs)
        # Eight batches are sent at a time. The next ones are read in a thread, because the next difference may be a
        # million keys away with --replace, and the calls under way would time out if the loop were blocked.
        while ready := await asyncio.to_thread(lambda: [*islice(batches, 8)]):
            await asyncio.gather(*in_flight)
            in_flight = {asyncio.create_task(send(batch)) for batch in ready}
            keys += sum(map(len, ready))
            size += sum(len(key) + len(value) for batch in ready for key, value, _ in batch)
            progress.show(keys, size)
        await asyncio.gather(*in_flight)
    finally:
        progress.close()
        for task in in_flight:
            task.cancel()
    return keys


async def _delete(client: Client, batch: list[_RestoredRow]) -> None:
    await client.kv.txn([], [Delete(row.key) for row in batch])


async def _put_leased(client: Client, put: _PutBatch, ttl_ms: int, batch: list[_RestoredRow]) -> None:
    """Write leased keys.  An existing key is left alone: a running program may hold it."""

    async def write(row: _RestoredRow) -> None:
        absent = Compare(row.key, "revision", "==", 0)
        if not row.deadline:
            await client.kv.txn([absent], [Put(row.key, row.value, lease)])
            return
        # No command gives a key both a deadline and a lease. So we write it with its deadline, and then put it again
        # with the lease, which keeps the deadline.
        with suppress(BackupError):  # it exists
            await put([row], force=False)
            if found := await client.kv.get(row.key):
                is_same = Compare(row.key, "revision", "==", found.revision)
                await client.kv.txn([is_same], [Put(row.key, found.value, lease)])

    lease = await _grant(client, ttl_ms)
    with suppress(NotFound):  # the lease is over already
        await asyncio.gather(*map(write, batch))


async def _grant(client: Client, ttl_ms: int) -> int:
    """Grant a lease of this length, or the longest that the store allows, and return its id."""
    if ttl_ms > TTL_MAX_MS:
        with suppress(EtcdError):  # Only etcd's API grants so long a lease, and a program's own store may lack it.
            command = ForStore(encode(LeaseGrantRequest(TTL=ttl_ms // 1000)))
            return int(etcd_result(await client.propose(command)).ID)
    return await client.kv.grant(min(ttl_ms, TTL_MAX_MS) / 1000)


async def _choose_put(client: Client, survey: BackupSummary) -> _PutBatch:
    """Return `_put`, or `_commit` if the backup or the store has any key with a deadline."""
    if not survey.has_deadlines:
        try:
            has_deadlines = (await _deadlines(client)).count > 0
        except EtcdError, BadRequest, Refused, RequestFailed:  # A program's own store may not know this query.
            has_deadlines = False
        if not has_deadlines:
            return partial(_put, client)
    # Deadlines go by the cluster's clock, because this machine's may be wrong. The store knows the time only as of its
    # last entry, so we first send an empty commit.
    asked_at = boot_time()
    await client.propose(ForStore(encode(TimedCommit())))
    if not (wall_ms := (await _deadlines(client)).wall_ms):
        raise BackupError(
            "the store does not report its time, which is needed to restore keys that expire; nothing was restored"
        )
    # From here on, the cluster's time is that reading plus what has passed on this machine.
    return partial(_commit, client, lambda: wall_ms + round((boot_time() - asked_at) * 1000))


async def _deadlines(client: Client) -> DeadlinesResponse:
    found: DeadlinesResponse = etcd_result(await client.read(ForStore(encode(DeadlinesRequest()))))
    return found


async def _commit(client: Client, wall_ms: Callable[[], int], batch: list[_RestoredRow], *, force: bool) -> None:
    """Write a batch as `_put` does, and give each key what is left of its time. An expired key is absent afterwards."""
    while isinstance(answer := await _try_commit(client, wall_ms, batch, force=force), CommitConflict):
        if not answer.is_blocked:
            raise _written_meanwhile(batch)
        # Other clients' reservations do not hold up this kind of commit, so a large delete is in the way.
        await asyncio.sleep(_DELETE_POLL_S)


async def _try_commit(client: Client, wall_ms: Callable[[], int], batch: list[_RestoredRow], *, force: bool) -> object:
    """Send a batch as one commit, and return `Changed` or `CommitConflict`. wall_ms: reads the cluster's clock."""
    commit = TimedCommit()
    if not force:
        # This commit loses if any of the keys exists. A commit names the revision at which its caller has read, so we
        # ask for the present one.
        commit = TimedCommit((await _deadlines(client)).header.revision, absent=[row.key for row in batch])
    for key, value, deadline in batch:
        # A backup may give a claim's deadline as the time that it has left, which is at most a year. Any other deadline
        # is a time since 1970.
        is_time_left = deadline <= TIME_LEFT_MAX_MS and is_claim(key_bytes(key))
        left_ms = deadline if is_time_left else deadline - wall_ms()
        # A key whose time is over is deleted. But a delayed or claimed job joins its queue then, so we give it 1 ms.
        if deadline and left_ms <= 0 and not is_waiting_item(key_bytes(key)):
            commit.writes[key] = None
        else:
            commit.writes[key] = value
            # An expiry of 0 removes the deadline that the key may have in the store.
            commit.expiries[key] = min(max(left_ms, 1), EXPIRY_MAX_MS) if deadline else 0
    return decoded(await client.propose(ForStore(encode(commit))), Changed | CommitConflict)


async def _put(client: Client, batch: list[_RestoredRow], *, force: bool) -> None:
    """Write one batch; without `force`, only if none of its keys exists."""
    if force:
        await client.kv.put_many({key: value for key, value, _ in batch})
        return
    absent = [Compare(row.key, "revision", "==", 0) for row in batch]
    if not (await client.kv.txn(absent, [Put(key, value) for key, value, _ in batch])).succeeded:
        raise _written_meanwhile(batch)


def _written_meanwhile(batch: list[_RestoredRow]) -> BackupError:
    return BackupError(
        f"another client is writing to this store: a key between {batch[0].key!r} and {batch[-1].key!r} already "
        "exists. The keys restored so far are kept. Run the command again with --force to overwrite existing keys"
    )


def _batches(pairs: Iterable[_RestoredRow]) -> Iterator[list[_RestoredRow]]:
    """The keys in batches, each for one command."""
    batch: list[_RestoredRow] = []
    size = 0
    for row in pairs:
        # The command has each key twice: in its comparison and in its put.
        cost = 2 * len(row.key.encode()) + len(row.value)
        if batch and (len(batch) >= TXN_OPS_MAX or size + cost > BATCH_BYTES_MAX):
            yield batch
            batch, size = [], 0
        batch.append(row)
        size += cost
    if batch:
        yield batch
