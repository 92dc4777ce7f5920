"""`StateMachine`, to which every server applies the committed commands, and the optional interfaces that it may have.

The server looks for `Levelled`, `Timed`, `Weighing` and `Remembering` with `isinstance`, so a class only needs their
members. The functions here help the server take a snapshot, and judge an exception that a state machine has raised.
"""

import errno
from collections.abc import Callable, Iterable
from inspect import isasyncgenfunction, isgeneratorfunction
from typing import Final, Protocol, runtime_checkable

from storage.errors import DamagedPageError
from transport.frozen_texts import MACHINE_RAISED
from transport.util.public import public
from transport.util.text import text_of

SNAPSHOT_CHUNK_BYTES_MAX = 256 << 10
_ERROR_CHARS_MAX = 500
_FROZEN_VIEW: Final = "quorate_frozen_view"
_SHORTAGES: Final = frozenset(
    {errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN, errno.EMFILE, errno.ENFILE}
    | {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO}
)


@public
class StateMachine(Protocol):
    """The methods of a state machine. Pass a class with them to `Node`, or to `start --app`.

    Every server applies the same commands in the same order, and must reach the same state and results. So your class
    must be deterministic, and cannot use a clock, random numbers or files. Commands, queries and results are bytes, in
    a format that you choose.

    The servers compare their results and snapshots to detect a difference. If equal states can give different
    snapshots, add a method `compared_state()`. It works like `snapshot`, but its bytes are only used for comparing.

    The server never calls the methods from two threads at the same time.
    """

    def apply(self, command: bytes) -> bytes:
        """Apply a committed command, and return its result.

        This method must not raise. Return an error as a result instead.
        """

    def read(self, query: bytes) -> bytes:
        """Answer a query. This method must change nothing, and must not raise."""

    def snapshot(self) -> Iterable[bytes]:
        """Return the whole state as a list or a generator of chunks, each of at most 256 KiB.

        The server takes all chunks before it applies the next command. For a large state, see `frozen_view`.
        """

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with the state in a snapshot. Raise an exception if the chunks are invalid."""


@public
def frozen_view[Method: Callable[..., Iterable[bytes]]](snapshot: Method) -> Method:
    """Decorate the `snapshot` of a large state, so that the server can apply commands while it reads the chunks.

    The chunks must still show the state at the time of the call, so return a copy, or parts that no command changes.
    In return, the server does not pause for the snapshot, and does not hold all chunks in memory.
    """
    if isgeneratorfunction(snapshot) or isasyncgenfunction(snapshot):
        raise TypeError(
            f"{snapshot.__qualname__} is a generator, so its body does not run until the first chunk is read. Either "
            "freeze the state in the method and return a generator that reads the frozen state, or leave out "
            "@frozen_view"
        )
    # On the method and not on the class: a subclass that overrides the method has promised nothing.
    setattr(snapshot, _FROZEN_VIEW, True)
    return snapshot


def is_frozen_view(method: object) -> bool:
    """Whether a method has the decorator `frozen_view`."""
    return bool(getattr(method, _FROZEN_VIEW, False))


def snapshot_of(machine: StateMachine) -> Iterable[bytes]:
    """The state as of now, even if commands are applied before its chunks are taken.

    Only a frozen view promises that. The chunks of any other snapshot are therefore all taken here.
    """
    snapshot = machine.snapshot
    chunks = snapshot()
    return chunks if is_frozen_view(snapshot) else tuple(chunks)


def machine_error_text(error: Exception) -> str:
    """The client's answer if a state machine has raised an exception: one line, with its type and text."""
    return MACHINE_RAISED + text_of(error)[:_ERROR_CHARS_MAX]


def depends_on_machine(error: BaseException) -> bool:
    """Whether an error, or one that led to it, is this host's: a lack of memory or descriptors, or a bad disk or page.

    Other servers may have applied the same command without that error, so it must not become the command's result.
    Other errors of the system and RecursionError do not count, because a client can cause them on every server at once,
    and could then stop the whole cluster.
    """
    waiting, seen = [error], set()
    while waiting:
        one = waiting.pop()
        # Extension modules raise SystemError where they mishandle a failed allocation.
        if isinstance(one, MemoryError | SystemError | DamagedPageError):
            return True
        if isinstance(one, OSError) and isinstance(one.errno, int) and one.errno in _SHORTAGES:
            return True
        seen.add(id(one))
        parts = one.exceptions if isinstance(one, BaseExceptionGroup) else ()
        causes = (one.__cause__, one.__context__, *parts)
        waiting += [cause for cause in causes if cause is not None and id(cause) not in seen]
    return False


@runtime_checkable
class Levelled(Protocol):
    """A state machine of which later releases know more commands (levels.py)."""

    def at_cluster_level(self, level: int) -> None:
        """From now on behave as every release does at this level.  Before the first call the level is 1."""


@public
@runtime_checkable
class Timed(Protocol):
    """The base class of a state machine that needs a clock. It gets the log's time, which is the same on every server.

    The clock counts milliseconds from the cluster's beginning. It never goes back, and stops while there is no leader.
    The clock moves only when a log entry is applied, so `read` sees the time of the last entry.
    """

    time_ms: int = 0
    """The log's time. The server sets it, also after `restore`."""

    def advance(self, time_ms: int) -> None:
        """Expire whatever is due. The server calls this before it applies the commands of a new time. Do not raise."""
        return

    @property
    def next_end_ms(self) -> int | None:
        """The time at which `advance` is due even without a command, or None. Keep it quick: it is read often."""
        return None


@runtime_checkable
class Weighing(Protocol):
    """A state machine that knows how large an answer will be before it makes it."""

    def answer_bytes(self, query: bytes) -> int:
        """About how many bytes the answer to a query has, 0 if that is not known. Must not raise, and is quick."""


@runtime_checkable
class Remembering(Protocol):
    """A state machine that remembers the answers to commands of sessions."""

    def recall(self, session: bytes, first: int, end: int) -> bytes | None:
        """The answer to the commands first to end - 1 of a session; None unless all of them were applied."""
