"""How much memory this process takes, and may take."""

import ctypes
import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from transport.system import IS_LINUX, IS_WINDOWS

resource: Any = None
with suppress(ImportError):  # A statement, so that tools which freeze a program find it.
    import resource

_NO_LIMIT: Final = 1 << 62
"""Without a limit, version 1 of cgroups reports almost 2**63."""
_HELD_V1: Final = ("total_rss", "total_shmem")
_HELD_V2: Final = ("anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable")
"""The rows of memory.stat that the kernel cannot drop.  It drops caches before it kills, but no files of a tmpfs."""


def resident_bytes() -> int:
    """The resident size of this process; 0 if it cannot be read, as when no file descriptor is free."""
    with suppress(OSError):
        if IS_LINUX and hasattr(os, "sysconf"):
            return int(Path("/proc/self/statm").read_bytes().split()[1]) * int(os.sysconf("SC_PAGE_SIZE"))
        if process := _process(os.getpid()):
            return int(process.memory_info().rss)
    return 0


def anonymous_bytes() -> int:
    """The resident size of this process on Linux, without mapped files; 0 if it cannot be read."""
    with suppress(OSError):
        resident, shared = map(int, Path("/proc/self/statm").read_bytes().split()[1:3])
        return (resident - shared) * mmap.PAGESIZE
    return 0


def trim_heap() -> None:
    """Have glibc return freed memory to the kernel.  By itself it returns only the end of its heap."""
    if IS_LINUX and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(ctypes.c_size_t(0))


@cache
def _process(pid: int) -> Any:
    try:
        import psutil
    except ImportError:
        return None
    return psutil.Process(pid)


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit that a container, a systemd unit or `ulimit` sets for this process; None if there is none."""
    if IS_WINDOWS:
        return None
    limits: list[int] = [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS)]
    for file in _cgroup_files(root):
        with suppress(OSError, ValueError):  # "max" is no limit
            limits.append(int(file.read_bytes()))
    return min((limit for limit in limits if 0 < limit < _NO_LIMIT), default=None)


class MemoryUse(NamedTuple):
    """The bytes that all processes of a cgroup hold, without caches, and its limit."""

    used: int
    limit: int

    @property
    def share(self) -> float:
        """At 1 the kernel swaps or kills."""
        return self.used / self.limit


def memory_use(root: Path = Path("/")) -> MemoryUse | None:
    """The use of the cgroup around this process that is nearest to its limit; None if none has a limit."""
    uses = []
    for file in _cgroup_files(root):
        with suppress(OSError, ValueError):  # "max" is no limit
            limit, stat = int(file.read_bytes()), _memory_stat(file.parent)
            # Version 1 also tells the limit of a cgroup above that the container cannot see.
            limit = min(limit, stat.get("hierarchical_memory_limit", limit))
            if 0 < limit < _NO_LIMIT:
                held = [stat[row] for row in (_HELD_V2 if file.name == "memory.max" else _HELD_V1) if row in stat]
                uses.append(MemoryUse(sum(held) if held else resident_bytes(), limit))
    return max(uses, key=lambda use: use.share, default=None)


def _memory_stat(group: Path) -> dict[str, int]:
    """A cgroup's counters; none in a sandbox that shows only the limit."""
    try:
        lines = (group / "memory.stat").read_text(encoding="ascii").splitlines()
        return {name: int(value) for name, value in map(str.split, lines)}
    except (OSError, ValueError):
        return {}


def _cgroup_files(root: Path) -> Iterator[Path]:
    """Where this process's cgroup and those above it may have a limit.  A container sees its own as the top one."""
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers in ("", "memory"):
            group, name = Path(path.lstrip("/")), "memory.limit_in_bytes" if controllers else "memory.max"
            yield from (root / "sys/fs/cgroup" / controllers / one / name for one in (group, *group.parents))
