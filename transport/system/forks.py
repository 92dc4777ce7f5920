"""Keeps a forked child off the files and connections that its parent goes on using.

A program forks workers beside a server or a client (multiprocessing, gunicorn), and each worker has a copy of every
open descriptor. A lock, a port and a connection last until the last copy is closed. So objects that own one are told
that they are in a child (`tell_forks`), and let go of it. For the child's copy of an event loop see forked_loop.py.

A descriptor is not closed but covered: it stands for /dev/null from then on. If it were closed, the next file that the
child opens would get its number, and an object that still has the old number would write to that file or close it.

Quorate's TCP sockets are found by a label, since neither ZeroMQ nor aiomonitor tells their descriptors.

uWSGI forks in C, without Python's preparations and hooks. If another thread of its master has the GIL at that moment,
the worker waits for it for ever. So Quorate leaves no thread there (`is_uwsgi_master`), and `notice_fork` makes up for
the hooks.
"""

import os
import sys
import weakref
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_TCP, SO_TYPE, SOCK_STREAM, SOL_SOCKET, TCP_KEEPCNT, SocketType
from typing import TYPE_CHECKING, Any, Final, Protocol

from transport.system.descriptors import descriptors_of, is_socket, open_descriptors, socket_of
from transport.system.greenlets import original

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

OWN_KEEPCNT: Final = 113
"""The label is this unusual value of the option TCP_KEEPCNT, whose default is 9.

It does not delay the end of a dead connection, because Linux ignores the option where TCP_USER_TIMEOUT is set.

Accepted connections inherit it from the socket that listens; ZeroMQ's get it from `notice_silence`
(transport/liveness.py).
"""


class Owner(Protocol):
    """An object with something that a child must not use: a lock, a file, a connection."""

    def forked(self) -> None:
        """Release the inherited resource.  Called in the child after a fork."""


_owners: weakref.WeakSet[Owner] = weakref.WeakSet()
_pid = os.getpid()
"""The process in which the owners were last told. If the real pid differs, there has been a fork since."""
_noticing = original("_thread", "RLock")()


def tell_forks(owner: Owner) -> None:
    """Have `owner.forked()` called in every child and grandchild, as long as the owner exists."""
    notice_fork()
    _owners.add(owner)


def notice_fork() -> None:
    """Tell the owners now, if a program in C has forked this process without telling Python."""
    with _noticing:
        if _pid != os.getpid():
            _tell_owners()


def is_uwsgi_master() -> bool:
    """Whether uWSGI may fork this process.  Without --master that is its first worker, while it loads the program."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return False
    return uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def in_uwsgi_workers(action: Callable[[], None]) -> None:
    """Have each worker of uWSGI call `action` before its first request. Call this in the master.

    It has no effect if the program replaces uWSGI's `post_fork_hook` afterwards.
    """
    uwsgi: Any = sys.modules["uwsgi"]
    if not isinstance(hook := getattr(uwsgi, "post_fork_hook", None), _PostForkHook):
        uwsgi.post_fork_hook = _PostForkHook([hook] if hook else [])
    uwsgi.post_fork_hook.actions.insert(0, action)


class _PostForkHook:
    """uWSGI has only one hook, so this one runs Quorate's actions and then the hook that it has replaced."""

    def __init__(self, actions: list[Callable[[], None]]) -> None:
        self.actions = actions

    def __call__(self) -> None:
        notice_fork()
        for action in self.actions:
            action()


def keep_for_ever(thing: object) -> None:
    """Keep Python from ever freeing an object, even at the end of the process."""
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


def cover(descriptors: Iterable[int]) -> None:
    """Redirect these descriptors to /dev/null."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in descriptors:
        os.dup2(null, descriptor, inheritable=False)
    os.close(null)


def cover_files(path: Path) -> None:
    """Redirect the descriptors of a file to /dev/null, and those of files whose paths start with its path."""
    cover(descriptors_of(path))


def label_socket(listening: SocketType | TransportSocket) -> None:
    """Label a listening socket, and so every connection that it accepts from now on."""
    listening.setsockopt(IPPROTO_TCP, TCP_KEEPCNT, OWN_KEEPCNT)


def label_ports(host: str, ports: Container[int]) -> None:
    """Label the sockets of this process on these ports, for a library that does not hand them out."""
    for descriptor in open_descriptors():
        with suppress(OSError), _tcp(descriptor) as found:
            if found:
                at, port = found.getsockname()[:2]
                if at == host and port in ports:
                    label_socket(found)


def _cover_marked() -> None:
    """Cover every socket that has Quorate's label, whether it is a port or a connection."""
    marked = []
    for descriptor in open_descriptors():
        # macOS refuses to tell the options of a connection that was reset.
        with suppress(OSError), _tcp(descriptor) as found:
            if found and found.getsockopt(IPPROTO_TCP, TCP_KEEPCNT) == OWN_KEEPCNT:
                marked.append(descriptor)
    cover(marked)


@contextmanager
def _tcp(descriptor: int) -> Iterator[SocketType | None]:
    """The TCP socket behind a descriptor, or None if it is something else."""
    if not is_socket(descriptor):
        yield None
        return
    found = socket_of(descriptor)
    try:
        is_tcp = found.family in (AF_INET, AF_INET6) and found.getsockopt(SOL_SOCKET, SO_TYPE) == SOCK_STREAM
        yield found if is_tcp else None
    finally:
        found.detach()


def _in_child() -> None:
    global _noticing  # noqa: PLW0603 - another thread of the parent may have held it
    _noticing = original("_thread", "RLock")()
    notice_fork()


def _tell_owners() -> None:
    global _pid  # noqa: PLW0603 - one for the process
    _pid = os.getpid()
    owners = list(_owners)  # they stay registered: a child may open them anew, and fork too
    if owners:
        _cover_marked()
    for owner in owners:
        owner.forked()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_in_child)
