"""Separating a forked child's copy of an event loop from its parent's.

After a fork both copies share one epoll, and one socket pair that wakes the loop. A child that leaves a coroutine by an
exception runs its copy once more, since asyncio.run cancels the remaining tasks. That run would take events that are
meant for the parent, and unregister the parent's sockets. So the child gets an epoll and a socket pair of its own.
asyncio has no public way to do that, hence the private attributes.

The new ones take over the old numbers: the signal module writes to the wake-up socket by its number.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from socket import socketpair
from typing import Any

from transport.util.forks import keep_for_ever
from transport.util.greenlets import original


def part(loop: Any) -> None:
    """Detach the child's loop from its parent's.  A closed loop, or another library's, is left alone."""
    selector = getattr(loop, "_selector", None)
    if loop.is_closed() or not isinstance(selector, original("selectors", "EpollSelector")):
        return
    with original("select", "epoll")() as own:
        os.dup2(own.fileno(), selector.fileno(), inheritable=False)
    for end, shared in zip(socketpair(), (loop._ssock, loop._csock), strict=True):
        with end:
            end.setblocking(False)
            os.dup2(end.fileno(), shared.fileno(), inheritable=False)
    for key in list(selector.get_map().values()):
        selector.unregister(key.fileobj)
        # ZeroMQ's threads signal by an eventfd, and they run in the parent only.
        if os.readlink(f"/proc/self/fd/{key.fd}") != "anon_inode:[eventfd]":
            with suppress(OSError):  # covered
                selector.register(key.fileobj, key.events, key.data)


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
