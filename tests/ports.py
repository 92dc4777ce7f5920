"""Ports for the servers of tests and benchmarks, kept for one run at a time.

A port that is free now may be taken by another test run while a server of ours is down and about to come back. So each
run holds its ports in blocks, by a lock on a file, which ends with the run however it ends.
"""

from __future__ import annotations

import atexit
import random
import socket
import sys
import tempfile
from collections import deque
from pathlib import Path
from typing import TextIO

if sys.platform == "win32":
    import msvcrt

    def _lock_file(descriptor: int) -> None:
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
else:
    import fcntl

    def _lock_file(descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


HOST = "127.0.0.1"
# Below the ports that the examples choose from, and those that the kernel takes for outgoing connections.
FIRST, LAST, SIZE = 10_000, 20_000, 100
KEPT = 3


class PortBlock:
    """`first` and the 99 ports after it on loopback: free at the start, and kept from other runs until `close`."""

    def __init__(self) -> None:
        while True:
            self.first = random.randrange(FIRST, LAST, SIZE)
            lock = _lock(self.first)
            if lock is None:
                continue
            # Connections of an earlier story's server there may not have been forgotten yet.
            if all(_is_free(self.first + offset, used_before=True) for offset in range(SIZE)):
                self._lock = lock
                return
            lock.close()

    def close(self) -> None:
        """Let others have the ports."""
        self._lock.close()


class _OwnPorts:
    """This process's ports for servers outside a `Cluster`: each is kept until some hundred others were given out."""

    def __init__(self) -> None:
        self._blocks: deque[PortBlock] = deque()
        self._given = SIZE

    def take(self, count: int) -> int:
        """The first of so many in a row."""
        while True:
            if self._given + count > SIZE:
                self._blocks.append(PortBlock())
                self._given = 0
                if len(self._blocks) > KEPT:
                    self._blocks.popleft().close()
            first = self._blocks[-1].first + self._given
            self._given += count
            if all(_is_free(first + offset, used_before=False) for offset in range(count)):
                return first

    def close(self) -> None:
        """Let other runs have the ports."""
        while self._blocks:
            self._blocks.pop().close()


_own = _OwnPorts()
atexit.register(_own.close)


def free_ports(count: int) -> int:
    """The first of `count` free ports in a row on loopback, which no other test run takes meanwhile."""
    return _own.take(count)


def _lock(first: int) -> TextIO | None:
    path = Path(tempfile.gettempdir()) / f"quorate-test-ports-{first}.lock"
    try:
        # Another user's runs may have left every one of these files.  Reading is enough to lock one.
        lock = path.open("r" if path.exists() else "a")
    except OSError:
        return None
    try:
        _lock_file(lock.fileno())
    except OSError:
        lock.close()
        return None
    return lock


def _is_free(port: int, *, used_before: bool) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, int(used_before))
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True
