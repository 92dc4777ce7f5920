"""Frees a large structure without holding the event loop up, and returns its memory to the system."""

import asyncio
import gc
import sys
from contextlib import suppress
from typing import Final

OBJECTS_PER_STEP: Final = 8_192


async def free_in_steps(dropped: list[object]) -> None:
    """Empty a list that has the last references to some objects. Shared parts and cycles stay as they are."""
    one = object()
    unshared, count = sys.getrefcount(one), 0
    while dropped:
        one = dropped.pop()
        if sys.getrefcount(one) == unshared:
            dropped += gc.get_referents(one)  # They outlive it, and so are not freed with it.
        count += 1
        if count % OBJECTS_PER_STEP == 0:
            await asyncio.sleep(0)
    await asyncio.to_thread(_trim)


def _trim() -> None:
    """Glibc keeps freed memory for the thread that has allocated it, and another thread loads the next store."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).malloc_trim(0)
