"""The real persistence actor over a simulated disk, with a mailbox and a thread that work in virtual time.

What lives here: how late commits reach the disk, and what of them is there after a crash.  What does not: their order,
which writes are refused, and which incarnation may write: those are the actor's (actors/persistence.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from attrs import frozen

from actors.persistence import PersistenceActor
from actors.runtime.actor import Sender
from storage.disk.disk_thread import Call, Done
from storage.disk.raft_messages import RaftLoad, RaftLoaded, RaftWrite, RaftWritten, SnapshotPiece, SnapshotRead
from storage.errors import StorageError, SyncError
from tests.simulation.disk import SimDisk

if TYPE_CHECKING:
    from actors.runtime.actor import Context
    from storage.disk.data_dir import DataDir

_RAFT = Sender("", "", "raft", 0)


@frozen
class ChunkRead:
    """An ask for a chunk of a snapshot."""

    wanted: SnapshotRead
    answer: Callable[[bytes | None], None]


Mail = RaftWrite | RaftLoad | ChunkRead


class SimPersistence:
    """One process's persistence actor.

    soon(action): let an action happen after the running turn.  wait(action): once a sync is over.  is_slow: whether
    syncs take time, and so are made in the thread.  written, loaded: the raft actor hears an answer.  failed: the actor
    has ended.
    """

    def __init__(
        self,
        disk: SimDisk,
        clock: Callable[[], float],
        *,
        soon: Callable[[Callable[[], None]], None],
        wait: Callable[[Callable[[], None]], None],
        is_slow: Callable[[], bool],
        written: Callable[[RaftWritten], None],
        loaded: Callable[[RaftLoad, RaftLoaded], None],
        failed: Callable[[], None],
        count: Callable[[str], None],
    ) -> None:
        self._disk = disk
        self._count = count
        self._clock = clock
        self._soon = soon
        self._is_slow = is_slow
        self._written = written
        self._loaded = loaded
        self._failed = failed
        self._thread = _Thread(soon, wait)
        self._mailbox: deque[Mail] = deque()
        self._context: _Context
        self._actor: PersistenceActor | None = None
        self._start()

    def tell(self, message: Mail) -> bool:
        """Put a message into the mailbox."""
        self._mailbox.append(message)
        self._soon(self._take_turn)
        return True

    def crash(self, kept: int) -> bool:
        """The process dies; the first ``kept`` writes have reached the disk.  Returns whether one was lost."""
        for _ in range(kept):
            self._take_turn()
            if not self._thread.is_busy:
                break
            self._thread.end_call()
        is_lost = self._thread.has_commit or any(isinstance(message, RaftWrite) for message in self._mailbox)
        self._mailbox.clear()
        self._disk.reopen()
        return is_lost

    def kill_actor(self) -> None:
        """The actor ends. Its mailbox is kept, and its successor starts once the thread has done."""
        if self._actor is not None:
            if self._thread.has_commit:
                self._count("persistence ended in a commit")
            self._actor, self._context.has_ended = None, True
            self._failed()

    def _start(self) -> None:
        self._context = _Context(self._clock, self._written, self._called_back)
        files = _Files(self._disk, self._clock, self._thread)
        self._actor = PersistenceActor(cast("Context", self._context), cast("DataDir", files))
        self._actor._latency.needs_thread = lambda now: self._is_slow()
        # It awaits nothing.
        for _ in self._actor.on_start().__await__():
            raise AssertionError("the persistence actor waits at its start")
        self._disk.reopen()

    def _called_back(self, context: _Context, action: Callable[[], None]) -> None:
        if context.has_ended:
            self._soon(self._take_turn)
        else:
            self._as_actor(action)

    def _take_turn(self) -> None:
        if self._actor is None and not self._thread.is_busy:
            self._start()
        while self._mailbox and self._actor is not None:
            self._as_actor(partial(self._handle, self._actor, self._mailbox.popleft()))

    def _as_actor(self, action: Callable[[], None]) -> None:
        try:
            action()
        except SyncError:
            self._count("sync failed")
            self.kill_actor()

    def _handle(self, actor: PersistenceActor, message: Mail) -> None:
        if isinstance(message, ChunkRead):
            actor.read_chunk(message.wanted, _asker(lambda piece: message.answer(cast("SnapshotPiece", piece).data)))
        elif isinstance(message, RaftLoad):
            actor.load_raft(message, _asker(partial(self._loaded, message)))
        else:
            actor.write_raft(message, _RAFT)


def _asker(hear: Callable[[Any], None]) -> Sender:
    """The actor only hands a sender back to its context."""
    return cast("Sender", hear)


class _Thread:
    """In place of the disk's thread. A commit takes a sync's time, and a read none."""

    def __init__(self, soon: Callable[[Callable[[], None]], None], wait: Callable[[Callable[[], None]], None]) -> None:
        self._soon = soon
        self._wait = wait
        self._work: tuple[Call, Done] | None = None
        self.has_commit = False

    @property
    def is_busy(self) -> bool:
        """Whether a call has not ended yet."""
        return self._work is not None

    def start(self, call: Call, done: Done) -> None:
        """Begin a call."""
        assert self._work is None, "the thread is busy"
        self._work = work = call, done
        (self._wait if self.has_commit else self._soon)(lambda: self.end_call() if self._work is work else None)

    def end_call(self) -> None:
        """The call takes effect, and ends."""
        assert self._work is not None
        (call, done), self._work = self._work, None
        try:
            call()
        except StorageError as error:
            done(error)
        else:
            done(None)


class _Context:
    """The part of a context that the actor uses."""

    def __init__(
        self,
        clock: Callable[[], float],
        written: Callable[[RaftWritten], None],
        called_back: Callable[[_Context, Callable[[], None]], None],
    ) -> None:
        self.now = clock
        self.has_ended = False
        self._written = written
        self._called_back = called_back

    def every(self, period_s: float, message: object) -> None:
        """Nobody touches the files of a simulated disk, so nobody has to look at them."""

    def was_starved(self, _stall_s: float) -> bool:
        """A simulated server has all the time that it wants."""
        return False

    def excuse(self) -> None:
        """No runtime times the handlers here."""

    def from_thread(self, callback: Callable[[Any], None]) -> Callable[[Any], None]:
        """What the thread calls."""
        return lambda value: self._called_back(self, partial(callback, value))

    def reply(self, hear: Callable[[object], None], message: object) -> None:
        """The answer to an ask."""
        hear(message)

    def ref(self, actor: str) -> _Context:
        """The raft actor is the only one it tells anything."""
        assert actor == "raft"
        return self

    def tell(self, message: RaftWritten) -> bool:
        """The answer to a write."""
        self._written(message)
        return True


class _Files:
    """In place of a data directory: the disk as raft.db, and no serf.db."""

    def __init__(self, disk: SimDisk, clock: Callable[[], float], thread: _Thread) -> None:
        self.thread = thread
        self._disk = disk
        self._clock = clock
        self._is_open = False

    def open_raft(self) -> Any:
        """What RaftDb is to the actor."""
        self._is_open = True
        return self

    def open_serf(self) -> None:
        """Nothing is written to it here."""

    def quarantine(self) -> str:
        """Why the store is not served. The actor hears it only once the disk is open, since it would copy files."""
        return self._disk.quarantine if self._is_open else ""

    def evidence(self) -> list[str]:
        """No files are copied here."""
        return []

    def close_files(self) -> None:
        """After a failed sync."""

    def load(self) -> RaftLoaded:
        """Everything on the disk."""
        return self._disk.load()

    def chunk(self, index: int, number: int) -> bytes | None:
        """A chunk of a snapshot that is there."""
        chunks = self._disk.chunks(index)
        return chunks[number] if number < len(chunks) else None

    def hold(self, indexes: list[int]) -> None:
        """See SimDisk."""
        self._disk.hold(indexes)

    def prepare_write(self, write: RaftWrite) -> Callable[[], None]:
        """The commit does all of it."""
        self.thread.has_commit = True
        return partial(self._commit, write)

    def _commit(self, write: RaftWrite) -> None:
        self.thread.has_commit = False
        self._disk.write(write, self._clock())

    def has_long_log(self) -> bool:
        """There is no write-ahead log."""
        return False
