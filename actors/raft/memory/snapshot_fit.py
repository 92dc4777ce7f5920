"""Ends the load of a snapshot that does not fit under the memory limit, before the kernel ends the process.

The size on disk does not tell whether a snapshot fits. Parts of it may be uncompressed, or may hold both the old
and the new value of a key, and such data shrinks as it is loaded. So a large size only causes a warning, and
`while_they_fit` measures the memory during the load. The server refuses a snapshot when the load has taken nearly all
memory, and the rest would take more than is left. Free swap counts as left, because it may prevent the kill.

The warning and the refusal both suggest a limit. It allows for `PEAK_FACTOR` times the data, because snapshots and
backups need that much later.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from actors.raft.memory.budget import PEAK_FACTOR, SMALL_SHARE, usable_bytes
from actors.raft.memory.gauge import WorkingMemory
from transport.errors import QuorateError
from transport.system.memory import MemoryUse, anonymous_bytes, free_swap_bytes, memory_use
from transport.telemetry.logs import logger
from transport.util.text import amount

NEAR_BYTES: Final = 8 << 20
"""With less free memory than this, the limit counts as reached. The kernel's own memory counts towards a limit too, so
the kill comes a little before the measured use reaches the limit."""
_MEMORY_PER_BYTE_MAX: Final = 32
"""A byte of a snapshot takes at most this many bytes of memory once it is loaded."""
_LIMIT_STEP_BYTES: Final = 32 << 20

_log = logger("quorate.raft")


class SnapshotTooLargeError(QuorateError):
    """A snapshot does not fit under this server's memory limit."""

    is_final = True


def while_they_fit(chunks: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Pass on the chunks of a snapshot of `size` bytes to the thread that loads them. Raises SnapshotTooLargeError."""
    before, own_before = memory_use(), anonymous_bytes()
    if before is None:  # No limit is known, because this is not Linux.
        yield from chunks
        return
    # A snapshot below `SMALL_SHARE` of the limit gets no warning, because other programs are then to blame.
    if size > max(before.limit - before.used, SMALL_SHARE * before.limit):
        _log.warning(
            "the snapshot of %s may not fit under the memory limit of %s: a snapshot of this size usually needs %d MiB",
            amount(size),
            amount(before.limit),
            _limit_for(before.used + PEAK_FACTOR * size) >> 20,
        )
    loaded = measure_at = 0
    for chunk in chunks:
        if loaded > measure_at and (use := memory_use()):
            # Measuring reads several files, so the next measurement waits until the free memory could be used up.
            measure_at = loaded + (use.limit - use.used - NEAR_BYTES) // _MEMORY_PER_BYTE_MAX
            _check(use, anonymous_bytes() - own_before, loaded, size)
        yield chunk
        loaded += len(chunk)


def _check(use: MemoryUse, taken: int, loaded: int, size: int) -> None:
    """Raise SnapshotTooLargeError if the rest of the snapshot cannot fit.

    `loaded` of its `size` bytes have been read, and this process has grown by `taken` bytes meanwhile.
    """
    left = use.limit - use.used
    whole = taken * size // loaded  # The memory of the whole snapshot, if the rest is like the loaded part.
    if left >= NEAR_BYTES:
        return
    if whole < SMALL_SHARE * use.limit:
        return  # Other programs have taken the memory, so refusing this small store would save nothing.
    if whole - taken <= left + free_swap_bytes():
        return
    # The suggested limit covers what was in use before the load, and the data at its peak. The rest of the snapshot may
    # compress less than the loaded part, so it is assumed to take at least its size on disk.
    needed = _limit_for(use.used - taken + max(PEAK_FACTOR * whole, taken + size - loaded))
    what = "the machine's memory" if use.is_machine else "the memory limit"
    raise SnapshotTooLargeError(
        f"cannot load the snapshot of {amount(size)}, because {what} of {amount(use.limit)} is used up after "
        f"{loaded / size:.0%} of it. The data on disk is intact. Start this server again with at least "
        f"{needed >> 20} MiB of memory, or with --no-memory-guard to try it under this limit"
    )


def _limit_for(held: float) -> int:
    """The lowest round limit with room for `held` bytes beside the reserve for requests and the working memory.

    The working memory is the cache, the history and the log. It grows with the limit, so each limit is tried in turn.
    """
    limit = _LIMIT_STEP_BYTES
    while True:
        if held + sum(WorkingMemory.under(limit)) <= usable_bytes(limit):
            return limit
        limit += _LIMIT_STEP_BYTES
