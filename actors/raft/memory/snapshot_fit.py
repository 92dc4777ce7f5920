"""Ends the load of a snapshot that does not fit under the memory limit, before the kernel ends the process.

The size on disk proves nothing: older formats are not compressed, and a load packs hot pairs and drops the values that
they have replaced. So a large size only causes a warning. The server refuses a snapshot when the load has taken nearly
all memory, and the rest would take more than is left. Free swap counts as left, because it may prevent the kill.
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
"""The kernel's own memory counts towards a limit too, so the kill comes a little before the measured use reaches it."""
_MEMORY_PER_BYTE_MAX: Final = 32
"""No part of a snapshot grows by more as it is loaded. A server with much room therefore measures seldom."""
_LIMIT_STEP_BYTES: Final = 32 << 20

_log = logger("quorate.raft")


class SnapshotTooLargeError(QuorateError):
    """A snapshot does not fit under this server's memory limit."""

    is_final = True


def while_they_fit(chunks: Iterable[bytes], size: int) -> Iterator[bytes]:
    """The chunks of a snapshot of this size, for the thread that loads them. Raises SnapshotTooLargeError."""
    before, own_before = memory_use(), anonymous_bytes()
    if before is None:
        yield from chunks
        return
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
            measure_at = loaded + (use.limit - use.used - NEAR_BYTES) // _MEMORY_PER_BYTE_MAX
            _check(use, anonymous_bytes() - own_before, loaded, size)
        yield chunk
        loaded += len(chunk)


def _check(use: MemoryUse, taken: int, loaded: int, size: int) -> None:
    """Raise SnapshotTooLargeError if the rest of the snapshot cannot fit.

    `loaded` of its `size` bytes have been read, and have `taken` so much memory. `whole` extrapolates that to the end.
    """
    left, whole = use.limit - use.used, taken * size // loaded
    # If other programs have taken the memory, refusing a small store would save nothing.
    if left >= NEAR_BYTES or whole < SMALL_SHARE * use.limit or whole - taken <= left + free_swap_bytes():
        return
    # The rest may compress less than the part that is loaded.
    needed = _limit_for(use.used - taken + max(PEAK_FACTOR * whole, taken + size - loaded))
    what = "the machine's memory" if use.is_machine else "the memory limit"
    raise SnapshotTooLargeError(
        f"cannot load the snapshot of {amount(size)}, because {what} of {amount(use.limit)} is used up after "
        f"{loaded / size:.0%} of it. The data on disk is intact. Start this server again with at least "
        f"{needed >> 20} MiB of memory, or with --no-memory-guard to try it under this limit"
    )


def _limit_for(held: float) -> int:
    """The lowest round limit that has room for so many bytes beside the reserve, hot pairs, the history and the log."""
    limit = _LIMIT_STEP_BYTES
    while True:
        if held + sum(WorkingMemory.under(limit)) <= usable_bytes(limit):
            return limit
        limit += _LIMIT_STEP_BYTES
