"""Writes this server's state into a temporary backup file, from which it is then uploaded.

Raft freezes a view of the state and hands it out one page at a time, so clients can go on writing. A thread encodes and
writes each page. The file has no name, so a crash leaves nothing behind. It is in the data directory, because /tmp may
be kept in memory.

`LocalReplica` is how the backups' actors reach the state: it waits until the state is up to date, and reads it from
Raft. A `SpooledBackup` is the resulting file. Its digest shows whether an existing backup has the same content. The
key-value store comes in `BackupPage`s of keys, and a program's own state in `StatePage`s of opaque chunks.
"""

import asyncio
import os
import secrets
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO, Final

from attrs import frozen
from msgspec.msgpack import encode

from actors.edge.gateway.admission.calls import READ
from actors.edge.gateway.data.embedded_client import EmbeddedClient
from actors.raft.core.messages import BackupRequest, RaftStatusRequest
from actors.raft.status import RaftStatus
from actors.runtime.actor import Context
from actors.shared.app import STORE
from actors.shared.identity import Identity
from storage.backup.catalog import DIGEST_CHARS
from storage.backup.file_format import BackupError, BackupPage, BackupReader, BackupWriter, Head, StatePage
from storage.backup.replay import Scratch
from storage.backup.target import in_thread
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.protocol import Page, decode_result, list_keys
from storage.kv.state.stored_values import is_lock, key_value
from transport.protocol import LINEARIZABLE, STALE
from transport.version import __version__

ASK_TIMEOUT_S: Final = 10.0
RESERVE_BYTES: Final = 128 << 20
"""Spooling fails rather than take this last free space from Raft's log. A small disk keeps a twentieth instead."""


@frozen
class StatePosition:
    """How far the state has come. It has not changed while this stays the same.

    revision: the store's revision or, for a program's own state machine, an index of Raft's log.
    doubt: why this server's copy may be wrong, for example because it differs from other copies; "" if it is trusted.
    """

    revision: int
    doubt: str


class SpooledBackup:
    """A backup in a file on this server."""

    def __init__(self, file: BinaryIO, head: Head) -> None:
        self.file, self.head = file, head
        self.size = 0
        self._writer = BackupWriter(file, head, compress=True)
        self._hash = sha256(head.app.encode())

    @property
    def digest(self) -> str:
        """A hash of the content without the locks, which would otherwise cause backups of a store that is idle."""
        return self._hash.hexdigest()[:DIGEST_CHARS]

    def add(self, page: BackupPage | StatePage) -> None:
        """Write a page, and after the last one the end. It blocks."""
        disk = os.fstatvfs(self.file.fileno())
        if disk.f_bavail * disk.f_frsize < min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 20):
            raise OSError("the disk is nearly full, and the remaining space is reserved for the Raft log")
        if isinstance(page, StatePage):
            self._writer.add_chunks(page.chunks)
            self._hash.update(b"".join(map(encode, page.chunks)))
        else:
            self._writer.add(page.pairs, page.ttls_ms, page.heads)
            # Each row is ((key, value), head), where the head has the key's revisions and lease. `ttls_ms` has the keys
            # that have a lease, and only those can be locks. Locks are written to the file, but left out of the digest.
            rows = zip(page.pairs, page.heads, strict=True)
            kept = (row for row in rows if not (row[0][0] in page.ttls_ms and _is_lock(row[0][0], row[1])))
            self._hash.update(b"".join(map(encode, kept)))
        if not page.next:
            self._writer.end()
            self.file.flush()
            self.size = self.file.tell()

    def check(self) -> None:
        """Read the file back. It blocks, and raises BackupError."""
        self.file.seek(0)
        BackupReader(self.file, "the backup that was just written").check()


def _is_lock(key: str, head: bytes) -> bool:
    """Whether a key that has a lease is a lock, which shows in a name that ends with the lease's id."""
    fields = key_value(key_bytes(key), head)
    # The head does not name a lease that has ended. Such a key is about to be deleted, and counts as a lock.
    return not fields.lease or is_lock(fields.key, fields.lease)


class LocalReplica:
    """This server's copy of the state. Its methods raise BackupError, ClientError or AskError."""

    def __init__(self, context: Context, identity: Identity, folder: Path) -> None:
        self._identity, self._folder = identity, folder
        self._raft = context.ref("raft")
        self._requests = EmbeddedClient(lambda: context.ref("gateway"))

    async def is_held_back(self) -> bool:
        """Whether scheduled backups must wait, because the cluster is being restored or is sealed against writes.

        A new backup would then take the place of the latest one: the one that is being restored, or the final one.
        """
        status = await self._status()
        return status.restoring or status.sealed

    async def is_in_doubt(self) -> bool:
        """Whether this copy may be wrong, for example because it differs from the other servers' copies."""
        return bool((await self._status()).doubt)

    async def catch_up(self, *, final: bool) -> StatePosition:
        """Wait until the copy has every write that was acknowledged before this call.

        That normally takes a linearizable read, and so a quorum. A final backup only waits until the seal is applied,
        because the log has no write after the seal.
        """
        if final:
            await self._await_seal()
        # The read brings the index that this server has to reach, and the smallest possible query adds the store's
        # revision. A sealed leader confirms no reads, so for a final backup it is a stale read.
        queries = [list_keys(limit=1)] if self._identity.app == STORE else []
        answers, index, _ = await self._requests.send(READ, [queries, STALE if final else LINEARIZABLE], ASK_TIMEOUT_S)
        deadline = time.monotonic() + ASK_TIMEOUT_S
        while (status := await self._status()).applied_index < index:
            if time.monotonic() > deadline:
                raise BackupError("this server did not catch up with its cluster in time")
            await asyncio.sleep(0.02)
        page = decode_result(answers[0]) if queries else None
        return StatePosition(page.revision if isinstance(page, Page) else index, status.doubt)

    @asynccontextmanager
    async def spooled(self, position: StatePosition, *, final: bool) -> AsyncIterator[SpooledBackup]:
        """Spool the copy as it is now, which may be later than `position`. The file is gone after the `with` block.

        Only the plain key-value store is saved as keys. Even a subclass of it counts as a program's own state machine.
        """
        # Raft freezes the state at the first request with this id, and serves all further pages from that view.
        view = secrets.randbits(63)
        page = await self._page(view, "")
        if isinstance(page, StatePage):
            # A head with an app marks a program's own state, and its revision is an index of Raft's log.
            revision, app, time_ms = page.index, self._identity.app, page.time_ms
        else:
            revision, app, time_ms = page.revision, "", 0
        cluster_id, made_at = self._identity.cluster_id, self._identity.time_of_day()
        head = Head(revision, cluster_id, made_at, __version__, app, time_ms, None, position.doubt, final)
        async with self.scratch_file() as file:
            spool = SpooledBackup(file, head)
            await in_thread(partial(spool.add, page))
            while page.next:
                page = await self._page(view, page.next)
                await in_thread(partial(spool.add, page))
            # The head was written without the flag of doubt, so the file would pass for a good backup.
            if not head.doubt and (await self._status()).doubt:
                raise BackupError("this server's copy of the store came into doubt while it was being read")
            yield spool

    @asynccontextmanager
    async def scratch_file(self) -> AsyncIterator[BinaryIO]:
        """An empty file in the data directory."""
        try:
            with _closing_in_thread(await in_thread(lambda: tempfile.TemporaryFile(dir=self._folder))) as file:
                yield file
        except OSError as error:
            raise BackupError(
                f"cannot write a temporary backup file in {self._folder.absolute()}: {error.strerror or error}"
            ) from None

    async def _await_seal(self) -> None:
        """Wait until the configuration with the seal is applied. Raises unless this server leads under that seal."""
        while (status := await self._status()).sealed and status.established:
            if status.applied_index >= status.configuration_index:
                return
            await asyncio.sleep(0.02)
        raise BackupError("this server is not the leader of a sealed cluster")

    async def _status(self) -> RaftStatus:
        status: RaftStatus = await self._raft.ask(RaftStatusRequest(), timeout_s=ASK_TIMEOUT_S)
        return status

    async def _page(self, view: int, start: str) -> BackupPage | StatePage:
        of_keys = self._identity.app == STORE
        request = BackupRequest(view, start, "keys" if of_keys else "state")
        page = (await self._raft.ask(request, timeout_s=ASK_TIMEOUT_S)).value
        if page is None:
            raise BackupError(
                "this server's copy of the store is being repaired, or too many other backups are reading it"
            )
        if not isinstance(page, BackupPage | StatePage):
            raise BackupError(page["reason"])
        return page


def scratch_in(folder: Path) -> Scratch:
    """Temporary files for a server's restores and rehearsals."""
    return lambda: _closing_in_thread(tempfile.TemporaryFile(dir=folder))


@contextmanager
def _closing_in_thread(file: BinaryIO) -> Iterator[BinaryIO]:
    """Close a temporary file in a thread afterwards, without waiting for that.

    Freeing gigabytes takes longer than an election timeout, and another thread may still be using the file.
    """
    try:
        yield file
    finally:
        in_thread(partial(_close, file))


def _close(file: BinaryIO) -> None:
    with suppress(OSError):
        file.close()
