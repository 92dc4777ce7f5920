"""Separating a forked child's copy of an event loop from its parent's.

After a fork both copies share one selector, and one socket pair that wakes the loop. A child that leaves a coroutine by
an exception runs its copy once more, since asyncio.run cancels the remaining tasks. That run would take events that are
meant for the parent, and unregister the parent's sockets. So the child gets a selector and a socket pair of its own.
asyncio has no public way to do that, hence the private attributes.

The new descriptors take over the old numbers, because the signal module writes to the wake-up socket by its number.
"""

import asyncio
import os
import selectors
from contextlib import suppress
from socket import socketpair
from typing import Any

from transport.system.descriptors import is_null, may_be_zmq_signal
from transport.system.forks import keep_for_ever
from transport.system.loops import portable_selector, renew_epoll


def part(loop: Any) -> None:
    """Detach the child's loop from its parent's.  A closed loop, or another library's, is left alone."""
    selector = getattr(loop, "_selector", None)
    if loop.is_closed() or not isinstance(selector, selectors.BaseSelector) or _is_gevents(selector):
        return
    keys = list(selector.get_map().values())
    if renew_epoll(selector):
        for key in keys:
            selector.unregister(key.fileobj)
    else:
        # A kqueue is not inherited.  A new one would not help, because Python disables every kqueue in a hook that runs
        # after this one.
        keep_for_ever(selector)
        selector = loop._selector = portable_selector()()
    # The selector is empty now. Replace the wake-up sockets, and then register again what the child may watch.
    for end, shared in zip(socketpair(), (loop._ssock, loop._csock), strict=True):
        with end:
            end.setblocking(False)
            os.dup2(end.fileno(), shared.fileno(), inheritable=False)
    for key in keys:
        with suppress(OSError):  # closed
            is_loops_own = key.fd == loop._ssock.fileno() or key.fd in loop._transports
            # Skip what forks.py has redirected to /dev/null, which would be ready for ever. Also skip ZeroMQ's wake-up
            # descriptors, because its threads run in the parent only.
            if not is_null(key.fd) and (is_loops_own or not may_be_zmq_signal(key.fd)):
                selector.register(key.fileobj, key.events, key.data)


def _is_gevents(selector: object) -> bool:
    return type(selector).__module__.startswith("gevent.")


def drop_tasks(loop: Any) -> None:
    """Keep only the task that has forked, as a child keeps only the thread that has forked.

    The others would repeat the parent's work, or wait for ever for threads that exist only there.
    """
    others = asyncio.all_tasks(loop) - {asyncio.current_task(loop)}
    keep_for_ever(others)  # a task that is freed would run its `finally` blocks
    for task in others:
        asyncio._unregister_task(task)
    for handle in (*getattr(loop, "_ready", ()), *getattr(loop, "_scheduled", ())):
        handle.cancel()
