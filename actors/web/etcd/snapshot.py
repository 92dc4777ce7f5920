"""etcd's method Maintenance/Snapshot, which streams a backup to `etcdctl snapshot save`.

The file is in Quorate's own format (storage/backup/file_format.py), and ends with a SHA-256 digest, as etcd's do. The
keys come page by page from a frozen view that the server keeps under a random number (actors/raft/apply/backups.py).
The next page is read only when the client has taken the one before.

The first message has to tell the file's size.  So the view is read twice: once to count the bytes, and once to send
them.
"""

import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from msgspec import convert

from actors.edge.gateway.operations.status import ServerStatus
from actors.raft.apply.backups import UNREAD_S, VIEWS_MAX
from actors.web.etcd import errors
from actors.web.etcd import messages as m
from actors.web.etcd.backend import Backend
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.store_client import PAGE_BYTES_MAX
from storage.backup.file_format import BackupPage, BackupWriter, Head
from storage.kv.messages.etcd_protocol import ResponseHeader, RevisionsRequest
from transport.version import __version__

if TYPE_CHECKING:
    from actors.web.etcd.auth import EtcdCaller

PIECE_BYTES: Final = 32 << 10
"""The size of a message, as in etcd.  etcdctl considers a file complete if its size is a multiple of 512 plus the 32
bytes of the digest.  A stream that breaks off must not leave such a size, so this is a multiple of 512, and the digest
is sent last, by itself."""

_LOWEST_KEY: Final = "\0"
"""Where the second reading starts.  It cannot start at "", because that would make a new view."""
_DIGEST_BYTES: Final = sha256().digest_size
_VIEW_LOST: Final = (
    "quorate: this server has no read view of the store for the snapshot, so try saving it again. A server keeps at "
    f"most {VIEWS_MAX} views, drops a view after {UNREAD_S:g} s without a read, and keeps none while it repairs its "
    "copy"
)


class SnapshotService:
    """The method Snapshot of the service Maintenance."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def save(self, requests: AsyncIterator[m.Empty], caller: EtcdCaller) -> AsyncGenerator[m.SnapshotResponse]:
        """Stream a backup for `quorate restore`.  This needs a leader, because it includes every acknowledged write."""
        await anext(requests)
        await self._catch_up()
        # The first reading only counts.  `keep` lets the view outlast its last page.
        view = secrets.randbits(63)
        page = await self._page(caller, view, "", keep=True)
        status = ServerStatus.from_json(await self._backend.ask("status", {}))
        head = Head(page.revision, status.cluster_id, time.time(), __version__, doubt=status.raft.doubt)
        header, count = ResponseHeader(revision=page.revision), _Count()
        writer = BackupWriter(count, head, with_digest=True)
        while True:
            writer.add(page.pairs, page.ttls_ms, page.heads)
            start = page.next
            del page  # a call that waits for room must not keep it
            if not start:
                break
            page = await self._page(caller, view, start, keep=True)
        writer.end()

        # The second reading sends.
        file, start, remaining = _Unsent(), _LOWEST_KEY, count.size
        writer = BackupWriter(file, head, with_digest=True)
        while start:
            page = await self._page(caller, view, start)
            writer.add(page.pairs, page.ttls_ms, page.heads)
            start = page.next
            del page  # a slow reader must not keep it twice
            if not start:
                writer.end()
            # Send only full pieces while more pages follow, and always hold back the digest.
            while len(file) > _DIGEST_BYTES + (PIECE_BYTES if start else 0):
                piece = file.take(min(PIECE_BYTES, len(file) - _DIGEST_BYTES))
                remaining -= len(piece)
                yield m.SnapshotResponse(header, remaining, piece)
        yield m.SnapshotResponse(header, 0, file.take(_DIGEST_BYTES))
        with suppress(EtcdError):  # only a metric depends on it
            await self._backend.ask("backup.done", {})

    async def _catch_up(self) -> None:
        """Wait until this server's copy has all acknowledged writes.  A follower's may be late."""
        await self._backend.catch_up((await self._backend.store.call(RevisionsRequest())).revision)

    async def _page(self, caller: EtcdCaller, view: int, start: str, *, keep: bool = False) -> BackupPage:
        """Read the page that begins at the key `start`, once the server's memory budget has room for it.

        An empty `start` makes the view.  The page's `next` is the following page's `start`, or "" after the last page.
        The server drops the view after its last page, unless you set `keep`.
        """
        caller.answer.release()  # so that the client's other calls can go on
        await caller.answer.wait(PAGE_BYTES_MAX + PIECE_BYTES)
        try:
            return convert(await self._backend.ask("backup", {"view": view, "start": start, "keep": keep}), BackupPage)
        except EtcdError as error:
            # A lost view has no code of its own in etcd's API, so it arrives as UNKNOWN.
            if error.code == errors.UNKNOWN:
                raise EtcdError(errors.UNAVAILABLE, _VIEW_LOST) from None
            raise


class _Count:
    """A file of which only the size is kept."""

    size = 0

    def write(self, data: bytes) -> None:
        self.size += len(data)


class _Unsent(bytearray):
    """The bytes of the file that the client has not got yet."""

    write = bytearray.extend

    def take(self, size: int) -> bytes:
        taken = bytes(self[:size])
        del self[:size]
        return taken
