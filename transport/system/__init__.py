"""All that differs between Linux, macOS and Windows, and what forks and gevent change.

No other module names `sys.platform`, /proc or a call that only Linux has.  These modules ask for a feature rather than
for a system's name where they can, and fall back on what the standard library has everywhere.

- descriptors.py: which descriptors are open, and what is behind them
- tcp.py: options and counts of TCP connections; unix_sockets.py: sockets within one host
- loops.py: what event loops can wait for; selecting.py: waiting for sockets without one
- threads.py: waiting for locks and for the end of a thread
- clock.py: a clock that runs on while the machine sleeps; log_time.py: the local time in a line of the log
- forks.py, forked_loop.py, greenlets.py: working in programs that fork or use gevent
- grace.py: how long a stopping `run` lets this process live
- interfaces.py: the addresses of this host
- memory.py: how much memory this process takes, and may take; freeing.py: giving much of it back
- open_files.py: the limit of open files
- terminal.py: single keys from a terminal; spool.py: output that never blocks
- disk.py: syncs and locks of files; processes.py: facts about processes, descendants and blocked signals
- resources.py: limits of the process, and a file in memory; filters.py: discarding a connection's packets
- users.py: users, and who may read a file; owners.py: the user at the other end of a loopback connection
"""

import os
import sys
from typing import Final

from transport.errors import QuorateError

IS_LINUX: Final[bool] = sys.platform == "linux"
IS_WINDOWS: Final[bool] = not hasattr(os, "fork")
"""Windows is told by what it lacks.  Clients work there, and servers do not."""


def require_posix(what: str) -> None:
    """Raise QuorateError on Windows.  Call it before importing a server's modules, which fail to load there."""
    if IS_WINDOWS:
        raise QuorateError(f"{what} needs Linux or macOS: on Windows, run it in WSL (`wsl --install`)")
