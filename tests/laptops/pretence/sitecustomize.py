"""Makes Python on Linux lack what it lacks on macOS.  The kernel and the compiled libraries stay Linux's.

Put this folder on PYTHONPATH, and set PRETENDED_SYSTEM to darwin.  Child processes inherit both.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

LINUX_ONLY = {
    "os": (
        "O_PATH O_TMPFILE copy_file_range eventfd fdatasync getxattr memfd_create pidfd_open pipe2 posix_fadvise "
        "posix_fallocate sched_getaffinity sched_setaffinity splice"
    ),
    "resource": "prlimit",
    "select": "epoll",
    "selectors": "EpollSelector",
    "signal": "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "AF_NETLINK SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_INFO TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
CHOOSE_AT_IMPORT = "asyncio ctypes.util multiprocessing shutil ssl subprocess tempfile urllib.request uuid"
"""These would load macOS's compiled modules, so they are imported before anything is hidden."""


def remove(table: dict[str, str]) -> None:
    for module, names in table.items():
        for name in names.split():
            vars(import_module(module)).pop(name, None)


def hide_proc() -> None:
    """Only psutil still finds it, as it finds the same facts on a real Mac."""

    def check(path: object) -> None:
        is_path = isinstance(path, str | bytes | os.PathLike)
        if is_path and os.fsdecode(path).split("/")[:2] in (["", "proc"], ["", "sys"]):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def readlink(path: Any, real: Callable[..., Any] = os.readlink, **options: Any) -> Any:
        check(path)
        if os.fsdecode(path).startswith("/dev/fd/"):
            raise OSError(errno.EINVAL, "macOS has no links there", path)
        return real(path, **options)

    import_module("psutil").PROCFS_PATH = "/./proc"
    sys.addaudithook(lambda event, given: event in ("open", "os.listdir", "os.scandir") and check(given[0]))
    os.readlink = readlink


def be_macos() -> None:
    import selectors
    import socket

    class Kqueue(selectors.PollSelector):
        """A forked child cannot use its parent's."""

        def __init__(self) -> None:
            super().__init__()
            self._pid = os.getpid()

        def select(self, timeout: float | None = None) -> Any:
            if self._pid != os.getpid():
                raise ValueError("I/O operation on closed kqueue object")
            return super().select(timeout)

    def getsockopt(self: Any, level: int, option: int, *more: int, real: Any = socket.socket.getsockopt) -> Any:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
        return real(self, level, option, *more)

    selectors.DefaultSelector = Kqueue
    socket.socket.getsockopt = getsockopt
    socket.TCP_KEEPALIVE = vars(socket).pop("TCP_KEEPIDLE")
    sys.platform = "darwin"


def pretend() -> None:
    for module in CHOOSE_AT_IMPORT.split():
        import_module(module)
    import_module("sysconfig").get_config_vars()
    if "pytest" in sys.orig_argv:
        os.environ["HYPOTHESIS_NO_PLUGINS"] = "1"  # Selenium brings trio, whose plugin needs a real epoll or kqueue.
    hide_proc()
    remove(LINUX_ONLY)
    os.process_cpu_count = os.cpu_count  # As Python defines it where sched_getaffinity is missing.
    import_module("tempfile")._O_TMPFILE_WORKS = False
    be_macos()


if __name__ == "sitecustomize" and os.environ.get("PRETENDED_SYSTEM") == "darwin":
    try:
        pretend()
    except Exception as error:  # Python would only warn, and the tests would pass as on Linux.
        sys.stderr.write(f"cannot pretend to be macOS: {error!r}\n")
        os._exit(1)
