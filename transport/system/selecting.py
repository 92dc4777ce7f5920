"""Waiting for sockets without an event loop.  Under gevent it blocks the real thread."""

import select
from collections.abc import Collection
from typing import Any

from transport.system.greenlets import original


def find_original(module: str, name: str) -> Any:
    """An attribute of the standard library as it was before gevent's monkey-patching; None if the system lacks it."""
    try:
        return original(module, name)
    except AttributeError:
        return None


def wait_for_sockets(readers: Collection[int], writers: Collection[int], timeout_s: float) -> list[int]:
    """The sockets that are ready or have failed; none if the time is over."""
    # select() takes no descriptor above 1,023, except on Windows, which has nothing else.
    if make_poll := find_original("select", "poll"):
        poll = make_poll()
        for sockets, event in ((readers, "POLLIN"), (writers, "POLLOUT")):
            for socket in sockets:
                poll.register(socket, getattr(select, event))
        return [one for one, _ in poll.poll(1000 * timeout_s)]
    # Windows reports a failed connect in the third list.
    readable, writable, failed = original("select", "select")(list(readers), list(writers), list(writers), timeout_s)
    return list(dict.fromkeys([*readable, *writable, *failed]))
