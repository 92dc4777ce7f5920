"""Frees a large structure, and returns its memory to the system."""

import asyncio
import gc
import sys
from typing import Final

from transport.system.memory import trim_heap

OBJECTS_PER_STEP: Final = 1_024
"""How many objects `free_in_steps` drops before it yields to the event loop. An object whose parts the garbage
collector cannot list counts as one, however large it is.
"""


def free_cycles() -> None:
    """Run a full garbage collection, to free the key-value store of a stopped actor.

    A store refers to itself, so only the collector can free it. `gc.freeze` may have hidden it from the collector.
    """
    was_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()
    gc.collect()
    if was_frozen:
        gc.freeze()
    trim_heap()  # Another thread loads the next store, and cannot reuse what this thread has freed.


async def free_in_steps(dropped: list[object]) -> None:
    """Empty a list that has the last references to some objects. Shared parts and cycles stay as they are.

    Python would free a large structure in one go, which blocks the event loop. So before this drops an object, it puts
    the object's parts on the list, and it yields to the loop now and then.
    """
    one = object()
    # This is the reference count of an object to which only `one` refers.
    unshared, count = sys.getrefcount(one), 0
    while dropped:
        one = dropped.pop()
        if sys.getrefcount(one) == unshared:
            dropped += gc.get_referents(one)  # They outlive it, and so are not freed with it.
        count += 1
        if count % OBJECTS_PER_STEP == 0:
            await asyncio.sleep(0)
    # Freed memory stays with the thread that has allocated it, and another thread may load the next store.
    await asyncio.to_thread(trim_heap)
