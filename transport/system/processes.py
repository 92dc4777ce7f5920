"""Asks the operating system about processes, for servers and their commands.

The four sections give facts about one process, find the process that holds a port or a file lock, find all descendants
of this process, and wait for blocked signals.

Linux's /proc gives facts that no library does, such as a start time that a step of the clock cannot change.  Elsewhere
psutil answers.  The helper processes of `quorate run` and `quorate lock` import this module without site-packages.
Every import costs them memory, so keep the imports at the top few.
"""

import ctypes
import os
import signal
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from math import inf
from typing import Any, Final, NamedTuple

from transport.system import IS_LINUX

LEAN_PYTHON: Final = ("-S", "-P") if IS_LINUX else ("-P",)
"""The options of an interpreter that needs only this module. -S leaves out site-packages, which is possible only on
Linux, because other systems need psutil from there.
"""
ISOLATED_PYTHON: Final = ("-I", "-S") if IS_LINUX else ("-P",)
"""The same, and on Linux it ignores the user's PYTHON… variables."""
DESCRIPTORS: Final = "/proc/self/fd" if IS_LINUX else "/dev/fd"
"""The folder that lists this process's descriptors."""
IS_FORK_SAFE: Final = IS_LINUX
"""Whether a forked child may use all libraries.  Those of macOS may abort it, unless it runs a program anew."""


def _psutil() -> Any:
    import psutil

    return psutil


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


# --- one process ------------------------------------------------------------------------------------------------------

_STATE, _PARENT, _FLAGS, _THREADS, _START_TIME = 0, 1, 6, 17, 19
"""Fields of /proc/PID/stat, counted from the one after the command."""
_PF_FORKNOEXEC: Final = 0x40
_PROC_PIDTBSDINFO, _BSDINFO_BYTES, _PROC_FLAG_EXEC = 3, 136, 0x4000
"""From <sys/proc_info.h> of macOS.  The flags are the first field."""
_HOST_NAMESPACE: Final = "pid:[4026531836]"
"""Linux gives its first PID namespace this fixed number."""
_SHELLS: Final = ("sh", "ash", "bash", "dash", "ksh", "mksh", "zsh")


class ProcessInfo(NamedTuple):
    """A process.

    started: its start time, which tells it from a later process with the same id.
    has_threads: whether it has threads beside its first.  A zombie keeps its ports and files until those have ended.
    """

    started: str
    is_zombie: bool
    is_paused: bool
    has_threads: bool


def facts_of(pid: int) -> ProcessInfo | None:
    """The process that has this id; None if there is none.  Raises PermissionError if this user may not see it."""
    if IS_LINUX:
        try:
            fields = _stat(pid)
        except FileNotFoundError, ProcessLookupError:
            return None
        return ProcessInfo(
            fields[_START_TIME], fields[_STATE] in "ZX", fields[_STATE] in "Tt", int(fields[_THREADS]) > 1
        )
    psutil = _psutil()
    try:
        process = psutil.Process(pid)
        status = process.status()
        return ProcessInfo(f"{process.create_time():.6f}", status == psutil.STATUS_ZOMBIE, status == "stopped", False)
    except psutil.NoSuchProcess:
        return None
    except psutil.AccessDenied as error:
        raise PermissionError(str(error)) from None


def boot_id() -> str:
    """The id of this boot of Linux, whose start times count from the boot. Elsewhere they are dates, and this is ""."""
    return _read("/proc/sys/kernel/random/boot_id").decode().strip() if IS_LINUX else ""


def _stat(pid: int | str) -> list[str]:
    """The fields of /proc/PID/stat that follow the command."""
    # The command is in parentheses, and may itself hold parentheses and blanks.
    return _read(f"/proc/{pid}/stat").rpartition(b")")[2].decode().split()


def is_forked(pid: int = 0) -> bool:
    """Whether a process, by default this one, was forked, and has run no other program since.  Raises OSError."""
    if IS_LINUX:
        return bool(int(_stat(pid or "self")[_FLAGS]) & _PF_FORKNOEXEC)
    info = (ctypes.c_uint32 * (_BSDINFO_BYTES // 4))()
    ask = getattr(ctypes.CDLL(None), "proc_pidinfo", None)
    if ask is None or ask(pid or os.getpid(), _PROC_PIDTBSDINFO, ctypes.c_uint64(0), info, _BSDINFO_BYTES) <= 0:
        raise OSError("the system does not say whether the process was forked")
    return not info[0] & _PROC_FLAG_EXEC


def is_unhandled_in_container(number: int) -> bool:
    """Whether this process is in a container, and neither handles nor ignores a signal, not even in C."""
    try:
        return _is_in_container() and not _is_in_masks("self", number, b"SigIgn:", b"SigCgt:")
    except OSError:
        return False


def shell_that_drops_sigterm() -> str:
    """The name of the container's process 1, if it is a shell above this process that never gets SIGTERM; else "".

    The kernel discards a SIGTERM for process 1 unless that process handles or blocks it. Only shells are judged,
    because an init such as tini seems to do neither while it waits in sigwait().
    """
    with suppress(OSError):
        # The name in `status` would be that of the script.  A login shell has a dash before its name.
        words = [os.path.basename(word).lstrip("-") for word in os.fsdecode(_read("/proc/1/cmdline")).split("\0")]
        name = next((word for word in words if word != "busybox"), "")
        if name in _SHELLS and _is_in_container() and _is_below_process_one():
            return "" if _is_in_masks(1, signal.SIGTERM, b"SigCgt:", b"SigBlk:") else name
    return ""


def _is_in_container() -> bool:
    return os.readlink("/proc/self/ns/pid") != _HOST_NAMESPACE


def _is_below_process_one() -> bool:
    """False under `docker exec`, whose processes have their parent outside the container."""
    pid = os.getppid()
    while pid > 1:
        pid = int(_stat(pid)[_PARENT])
    return pid == 1


def _is_in_masks(pid: int | str, number: int, *masks: bytes) -> bool:
    """Whether a signal is in one of a process's masks: SigIgn (ignored), SigCgt (handled) or SigBlk (blocked)."""
    lines = _read(f"/proc/{pid}/status").splitlines()
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in lines if line.startswith(masks))


def container_variable(name: str) -> str:
    """A variable of process 1, which is a container's command; "" if it has none, or does not show it."""
    with suppress(OSError):
        for entry in _read("/proc/1/environ").split(b"\0"):
            found, _, value = os.fsdecode(entry).partition("=")
            if found == name:
                return value
    return ""


def close_from(first: int) -> None:
    """Close all descriptors from `first` up to the highest open one, since the limit can be a billion."""
    end = 1024
    with suppress(OSError):
        end = max(map(int, os.listdir(DESCRIPTORS))) + 1
    os.closerange(first, end)


# --- what processes have open -----------------------------------------------------------------------------------------


class PortHolder(NamedTuple):
    """A process that listens, with the paths of its open files.  `pid` is 0 for another user's process."""

    pid: int = 0
    files: Collection[str] = ()


def port_holder(port: int) -> PortHolder | None:
    """The process that listens on a TCP port, or None.  macOS shows only this user's."""
    psutil = _psutil()

    def listens(owner: Any) -> bool:
        return any(
            connection.status == "LISTEN" and connection.laddr.port == port
            for connection in owner.net_connections("tcp")
        )

    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if listens(process):
                return PortHolder(process.pid, {file.path for file in process.open_files()})
    with suppress(psutil.Error, OSError):
        return PortHolder() if listens(psutil) else None
    return None


def sockets_of(pid: int) -> set[str]:
    """Names for a process's sockets, at least for those that listen.  Those of another user cannot be seen.

    On Linux psutil would read the table of all the host's sockets. That is slow on a busy host, and can miss a socket
    while others come and go, so that a process such as gunicorn's master would seem to have closed its port.
    """
    if IS_LINUX:
        return {name for name in _open_files(pid) if name.startswith("socket:")}
    psutil = _psutil()
    with suppress(psutil.Error, OSError):
        found = psutil.Process(pid).net_connections("all")
        # A Unix socket has no status, and a path for its address.
        return {str(one.laddr) for one in found if one.status == "LISTEN" or (one.laddr and isinstance(one.laddr, str))}
    return set()


def own_listeners() -> set[str]:
    """Those of `sockets_of` this process that listen."""
    if not IS_LINUX:
        return sockets_of(os.getpid())
    from socket import SO_ACCEPTCONN, SOL_SOCKET

    from transport.system.descriptors import socket_of

    found = set()
    for name, descriptor in _open_files(os.getpid()).items():
        if name.startswith("socket:"):
            with suppress(OSError):  # Another thread has closed it.
                socket = socket_of(descriptor)
                try:
                    if socket.getsockopt(SOL_SOCKET, SO_ACCEPTCONN):
                        found.add(name)
                finally:
                    socket.detach()
    return found


def lock_holders(wanted: os.stat_result) -> dict[int, str]:
    """The processes that have a file's flock, with their names, as far as this user may see them.

    psutil does not say which opening has a lock, so on macOS they are the other processes that have the file open.
    """
    found = {}
    if not IS_LINUX:
        psutil = _psutil()
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.pid != os.getpid() and any(_is_file(file.path, wanted) for file in process.open_files()):
                    found[process.pid] = process.name()
        return found
    for pid in _pids():
        with suppress(OSError):  # It has ended, or is another user's.
            if any(_is_lock(pid, name, wanted) for name in os.listdir(f"/proc/{pid}/fd")):
                found[pid] = os.fsdecode(_read(f"/proc/{pid}/comm")).strip()
    return found


def _is_lock(pid: int, descriptor: str, wanted: os.stat_result) -> bool:
    with suppress(OSError):  # It was closed meanwhile.
        is_file = _is_file(f"/proc/{pid}/fd/{descriptor}", wanted)
        return is_file and b"FLOCK" in _read(f"/proc/{pid}/fdinfo/{descriptor}")
    return False


def _is_file(path: str, wanted: os.stat_result) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.stat(path), wanted)
    return False


def is_another_users(pid: int) -> bool:
    """Whether there is such a process, and this user may not see its open files."""
    try:
        if IS_LINUX:
            os.listdir(f"/proc/{pid}/fd")
        else:
            os.kill(pid, 0)
    except (OSError, OverflowError) as error:
        return isinstance(error, PermissionError)
    return False


def _pids() -> list[int]:
    with suppress(OSError):
        return [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return []


def _open_files(pid: int) -> dict[str, int]:
    """The descriptors of a process by their paths, and those of sockets by the kernel's names."""
    found = {}
    with suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                found[os.readlink(f"/proc/{pid}/fd/{name}")] = int(name)
    return found


# --- descendants ------------------------------------------------------------------------------------------------------

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


class Descendants:
    """Finds all processes below this one, also those whose parents have ended.

    On Linux this process becomes a subreaper, so the kernel makes it the parent of such an orphan, and none escapes.
    macOS gives an orphan to process 1, so there it is found only if it was seen before its parent ended. For that, the
    caller has to call `look` every `look_s` seconds. `find` returns the descendants on both systems.
    """

    look_s: Final = inf if IS_LINUX else 0.5

    def __init__(self) -> None:
        self.are_children = IS_LINUX and _control(_PR_SET_CHILD_SUBREAPER, 1)
        """Whether orphans become children of this process. If so, having no child means having no descendant."""
        self._seen: dict[int, Any] = {}
        """Outside Linux: the descendants that the last search has found, as psutil's processes by their ids."""

    def look(self) -> None:
        """Note the present descendants, where that is needed."""
        if not IS_LINUX:
            self.find()

    def find(self, but: int = 0) -> list[int]:
        """The ids of all descendants, except the process `but` and its own descendants."""
        children = _children_by_proc() if IS_LINUX else self._children_by_psutil()
        found = [os.getpid()]
        for process in found:
            found += (child for child in children.get(process, ()) if child != but)
        return found[1:]

    def _children_by_psutil(self) -> dict[int, list[int]]:
        """The children of this process and of its descendants.  Orphans count as its own."""
        psutil = _psutil()
        # First, list all live processes by the id of their parent.
        every: dict[int, list[Any]] = {}
        for pid in psutil.pids():
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                if process.status() != psutil.STATUS_ZOMBIE:
                    every.setdefault(process.ppid(), []).append(process)
        # Start from this process's children, and from the descendants of the last search that still live. Two of
        # psutil's processes are equal if their ids and start times are, so a reused id does not count.
        known = (member for family in every.values() for member in family if self._seen.get(member.pid) == member)
        found = {child.pid: child for child in (*every.get(os.getpid(), ()), *known)}
        # Add everything below those. The list grows while the loop runs.
        for pid in (pids := list(found)):
            new = {child.pid: child for child in every.get(pid, ()) if child.pid not in found}
            found |= new
            pids += new
        self._seen = found
        # Finally, group the descendants by parent. One whose parent is no descendant counts as this process's child.
        children: dict[int, list[int]] = {}
        for parent, family in every.items():
            owner = parent if parent in found else os.getpid()
            children.setdefault(owner, []).extend(member.pid for member in family if member.pid in found)
        return children


def _children_by_proc() -> dict[int, list[int]]:
    """The ids of all visible processes, by the id of their parent."""
    children: dict[int, list[int]] = {}
    with suppress(OSError):
        # The /proc of another PID namespace has other numbers.
        for pid in _pids() if os.readlink("/proc/self") == str(os.getpid()) else []:
            with suppress(OSError, IndexError):
                children.setdefault(int(_stat(pid)[_PARENT]), []).append(pid)
    return children


@cache
def _warn_once(line: str) -> None:
    print(f"warning: {line}", file=sys.stderr)


def signal_at_parents_end(number: int) -> bool:
    """Have the kernel send this process a signal when its parent ends; returns whether it will.  macOS cannot."""
    return IS_LINUX and _control(_PR_SET_PDEATHSIG, number)


def _control(option: int, value: int) -> bool:
    """Set an option of this process with Linux's prctl(2), and return whether that has worked."""
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0) != 0:
        _warn_once(f"prctl has failed ({os.strerror(ctypes.get_errno())}), so a command's processes may outlive it")
        return False
    return True


# --- blocked signals --------------------------------------------------------------------------------------------------

_SI_KERNEL: Final = 0x80
_PENDING_POLL_S: Final = 0.02


class ReceivedSignal(NamedTuple):
    """A signal.  sender: the id of its process; 0 for the kernel, and if it is unknown."""

    number: int
    sender: int
    is_from_terminal: bool


def keep_blocked_signals(numbers: Collection[int]) -> None:
    """Prepare for `next_signal`.  macOS discards a signal whose default is to do nothing, even if it is blocked."""
    if not IS_LINUX:
        for number in {signal.SIGCHLD, signal.SIGIO, signal.SIGWINCH, signal.SIGCONT}.intersection(numbers):
            signal.signal(number, lambda *_: None)


def next_signal(numbers: Collection[int], timeout_s: float = inf) -> ReceivedSignal | None:
    """Wait for one of these blocked signals; None if the time is over.

    This also works in a container's process 1. The kernel discards its unhandled signals, but not its blocked ones.
    """
    if sys.platform == "linux":
        got = signal.sigwaitinfo(numbers) if timeout_s == inf else signal.sigtimedwait(numbers, timeout_s)
        return None if got is None else ReceivedSignal(got.si_signo, got.si_pid, got.si_code == _SI_KERNEL)
    else:  # noqa: RET505 - for type checkers
        until = time.monotonic() + timeout_s
        while until < inf and signal.sigpending().isdisjoint(numbers):
            if (left_s := until - time.monotonic()) <= 0:
                return None
            time.sleep(min(left_s, _PENDING_POLL_S))
        number = signal.sigwait(numbers)
        return ReceivedSignal(number, 0, _could_terminal_send(number))


def _could_terminal_send(number: int) -> bool:
    """macOS does not name the sender.  A terminal sends some signals to the job in front, and some to the others."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
        try:
            is_in_front = os.tcgetpgrp(terminal) == os.getpgrp()
        finally:
            os.close(terminal)
    except OSError:
        return False
    keys = (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP)
    return number in (keys if is_in_front else (signal.SIGTTIN, signal.SIGTTOU))
