"""Makes Python on Linux lack what it lacks on macOS or Windows.  The kernel and the compiled libraries stay Linux's.

Put this folder on PYTHONPATH, and set PRETENDED_SYSTEM to darwin or win32.  Child processes inherit both.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, NoReturn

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
POSIX_ONLY = {
    "os": (
        "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK WNOHANG fchmod fork geteuid getloadavg getpgid getuid killpg "
        "posix_spawn pread pwrite register_at_fork sched_yield setsid sysconf uname wait"
    ),
    "select": "POLLIN POLLOUT poll",
    "selectors": "PollSelector",
    "signal": (
        "SIGALRM SIGCHLD SIGCONT SIGHUP SIGIO SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTSTP SIGUSR1 SIGUSR2 SIGWINCH alarm "
        "pthread_kill pthread_sigmask setitimer"
    ),
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
    "time": "CLOCK_MONOTONIC clock_gettime tzset",
}
POSIX_MODULES = ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty")
CHOOSE_AT_IMPORT = "asyncio ctypes.util multiprocessing shutil ssl subprocess tempfile urllib.request uuid"
"""These would load the other system's compiled modules, so they are imported before anything is hidden."""


def remove(table: dict[str, str]) -> None:
    for module, names in table.items():
        for name in names.split():
            vars(import_module(module)).pop(name, None)


def hide_proc() -> None:
    """Only psutil still finds it, as it finds the same facts on the real systems."""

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


def be_windows() -> None:
    """`sys.platform` stays, since libraries would load Windows' DLLs by it."""
    import asyncio
    import select
    import selectors
    import socket
    from functools import partial

    def refuse(*_: object) -> NoReturn:
        raise NotImplementedError

    class Proactor(asyncio.SelectorEventLoop):
        add_reader = remove_reader = add_writer = remove_writer = refuse

    def select_sockets(readers: Any, writers: Any, others: Any, timeout: Any = None, real: Any = select.select) -> Any:
        files = [*readers, *writers, *others]
        kinds = {stat.S_IFMT(os.fstat(one if isinstance(one, int) else one.fileno()).st_mode) for one in files}
        # An eventfd has no kind, and libzmq has a socket in its place there.
        if not kinds or kinds - {stat.S_IFSOCK, 0}:
            raise OSError(errno.ENOTSOCK, "select() takes only sockets, and at least one")
        return real(readers, writers, others, timeout)

    def open_file(path: Any, *more: int, real: Any = os.open, **options: Any) -> Any:
        if os.path.isdir(path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return real(path, *more, **options)

    asyncio.SelectorEventLoop.add_signal_handler = refuse
    asyncio.unix_events._UnixDefaultEventLoopPolicy._loop_factory = Proactor
    selectors.DefaultSelector = selectors.SelectSelector
    select.select = select_sockets
    selectors.SelectSelector._select = staticmethod(select_sockets)
    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)
    os.open = open_file
    import_module("shutil")._use_fd_functions = False  # it cannot open a folder there
    remove(POSIX_ONLY)
    sys.modules.update(dict.fromkeys(POSIX_MODULES))


def pretend(system: str) -> None:
    for module in CHOOSE_AT_IMPORT.split():
        import_module(module)
    import_module("sysconfig").get_config_vars()
    if "pytest" in sys.orig_argv:
        import_module("tests.ports")  # It keeps test runs apart by fcntl.
        os.environ["HYPOTHESIS_NO_PLUGINS"] = "1"  # Selenium brings trio, whose plugin needs a real epoll or kqueue.
    hide_proc()
    remove(LINUX_ONLY)
    import_module("tempfile")._O_TMPFILE_WORKS = False
    {"darwin": be_macos, "win32": be_windows}[system]()


if __name__ == "sitecustomize" and (name := os.environ.get("PRETENDED_SYSTEM")):
    try:
        pretend(name)
    except Exception as error:  # Python would only warn, and the tests would pass as on Linux.
        sys.stderr.write(f"cannot pretend to be {name}: {error!r}\n")
        os._exit(1)
