"""The server's side of a backup: a frozen view of the store or of a program's own state, read page by page.

A view shares its memory with the store (storage/kv/state/sorted_map.py), and stays the same however much is written
meanwhile.

The client chooses a random number for its backup, and asks for one page after another. The first request, with an empty
`start`, makes the view, and `Views` keeps it between the requests.

A `BackupView` gives pages of keys, and can start at any key. A `StateView` gives the chunks of a program's own
snapshot, which can be read only once and in order. The `next` of a page is the `start` of the following one, or "" at
the end.
"""

from collections.abc import Callable
from typing import Final

from actors.raft.apply.applier import Applier
from actors.raft.core.messages import BackupRequest
from storage.backup.file_format import BackupPage, Pair, StatePage
from storage.backup.restorable_machine import RestorableMachine
from storage.kv.messages.keys import ALL_KEYS, key_bytes, key_text
from storage.kv.messages.protocol import LIST_BYTES_MAX
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import deadline_of, key_value, stored_of, value_of
from storage.state_machine import machine_error_text
from transport.telemetry.logs import logger

PAGE_KEYS: Final = 4_096
"""The most keys or chunks that one page looks at."""
PAGE_BYTES: Final = 512 << 10
"""A page of chunks ends once it has passed this, so that it fits into one command of a restore."""
VIEWS_MAX: Final = 4
"""The limit on views, each of which may pin a whole old store.  One more evicts the least recently read."""
UNREAD_S: Final = 60.0
"""A view that is not read for this long is dropped."""

_log = logger("quorate.raft")


class BackupView:
    """A frozen view of the keys.

    It leaves out the keys that a sweep has yet to remove, because a restore would not continue that delete. It does
    include keys that are past their deadline, because a delayed item of a queue must still become ready.
    """

    def __init__(self, keys: Keyspace) -> None:
        self._revision, self._time_ms = keys.revision, keys.time_ms
        # In this copy, a job's claim has the time that it has left, because another cluster's log has another time.
        self._stored_values = keys.stored_values.for_backup(keys.time_ms)
        self._leases = keys.leases.of_key.copy()
        self._sweeps = [*keys.sweeps]

    def page(self, start: str) -> BackupPage:
        """The keys from `start` on, with their values, their heads in the same order, and the TTLs of their leases."""
        pairs: list[Pair] = []
        ttls_ms: dict[str, int] = {}
        heads: list[bytes] = []
        size = 0
        # `ALL_KEYS[1]` lies after every key. Skipped keys count as `passed` too, so that a page is never much work.
        for passed, (key, stored) in enumerate(self._stored_values.pairs(key_bytes(start), ALL_KEYS[1])):
            text = key_text(key)
            if passed >= PAGE_KEYS or size >= LIST_BYTES_MAX:
                return BackupPage(self._revision, pairs, ttls_ms, text, heads)
            if self._sweeps and any(sweep.takes(key, stored) for sweep in self._sweeps):
                continue
            value = value_of(stored)
            pairs.append((text, value))
            size += len(text) + len(stored)
            if key in self._leases:
                ttls_ms[text] = self._leases[key].ttl_ms
                size += len(text)
                heads.append(self._leased_head(key, stored))
            else:
                heads.append(stored[: len(stored) - len(value)])
        return BackupPage(self._revision, pairs, ttls_ms, "", heads)

    def _leased_head(self, key: bytes, stored: bytes) -> bytes:
        """The head of a key with a lease, which is a stored value without the value.

        It is made anew, because a stored value that was written at the cluster's level 1 does not name its lease.

        A lease that has ended is not named, so that a restore does not bring it back.
        """
        lease, fields = self._leases[key], key_value(key, stored, with_value=False)
        fields.lease = lease.id if lease.ends_ms > self._time_ms else 0
        return stored_of(fields, deadline_of(stored))


class StateView:
    """A program's own state as it is now, at this index of the log."""

    def __init__(self, machine: RestorableMachine, index: int) -> None:
        self._index, self._time_ms = index, machine.time_ms
        self._chunks = iter(machine.backup())
        self._next = ""
        """The `start` that the next request must have: "" at first, and then the number of pages so far."""

    def page(self, start: str) -> StatePage | None:
        """The next chunks; None if `start` asks for others, since a snapshot can be read only once."""
        if start != self._next:
            return None
        chunks: list[bytes] = []
        size = 0
        for chunk in self._chunks:
            chunks.append(chunk)
            size += len(chunk)
            if len(chunks) >= PAGE_KEYS or size >= PAGE_BYTES:
                self._next = str(int(start or 0) + 1)
                return StatePage(self._index, self._time_ms, chunks, self._next)
        return StatePage(self._index, self._time_ms, chunks)


class Views:
    """The views of the backups in progress."""

    def __init__(self) -> None:
        self.open: dict[int, tuple[BackupView | StateView, float]] = {}
        """By the backup's number, each view with the time of its last page. The least recently read comes first."""

    def page(
        self, now: float, number: int, start: str, keys: Keyspace, *, keep: bool = False
    ) -> BackupPage | StatePage | None:
        """A page of the keys for the backup with this number, or None if its view was dropped.

        With `keep`, the view stays after its last page. etcd's snapshot needs that, because it reads all keys once to
        learn their size. Its second reading starts at the lowest key, since an empty `start` would make a new view.
        """
        return self._page(now, number, start, lambda: BackupView(keys), keep=keep)

    def state_page(self, now: float, asked: BackupRequest, applier: Applier) -> object:
        """A page of a program's own state, or a refusal if its `snapshot` fails.

        The result is None if this server runs no such state machine, or no longer has that page. A request for
        "emptiness" asks only whether the state is empty, and makes no view.
        """
        machine = applier.machine
        if not isinstance(machine, RestorableMachine):
            return None
        try:
            if asked.of == "emptiness":
                return StatePage(applier.applied, machine.time_ms, is_empty=machine.is_empty())
            return self._page(now, asked.view, asked.start, lambda: StateView(machine, applier.applied))
        except Exception as error:
            _log.exception("the state machine cannot make a snapshot for a backup")
            return {"ok": False, "reason": f"{machine.app}.snapshot fails: {machine_error_text(error)}"}

    def _page(
        self, now: float, number: int, start: str, begin: Callable[[], BackupView | StateView], *, keep: bool = False
    ) -> BackupPage | StatePage | None:
        if start and number not in self.open:
            return None
        # The view is taken out, and is put back at the end if it is still needed. That keeps `open` in order.
        view = self.open.pop(number)[0] if start else begin()
        page = view.page(start)
        if page is not None and (page.next or keep):
            self.open[number] = view, now
            self.expire(now)
        return page

    def expire(self, now: float) -> None:
        """Drop the views that are too many, or were not read for long."""
        latest = [*self.open.items()][-VIEWS_MAX:]
        self.open = {number: (view, read_at) for number, (view, read_at) in latest if now < read_at + UNREAD_S}
