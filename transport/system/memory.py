"""Reads how much memory this process takes, and how much it may take.

A server has to stop its store from growing before the kernel kills it (actors/raft/memory/). In a container or under
systemd, the limit is that of a cgroup, and counts all processes in the group. Cgroups nest, so there may be several
limits. Without one, the limit is the machine's memory. Memory that the kernel can take back, such as caches of files,
never counts as used.

On Linux all figures come from /proc and /sys. The functions take a `root` so that tests can give them other files.
"""

import ctypes
import mmap
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from time import thread_time
from typing import Any, Final, NamedTuple

from transport.system import IS_LINUX, IS_WINDOWS

resource: Any = None
with suppress(ImportError):  # A statement, so that tools which freeze a program find it.
    import resource

_NO_LIMIT: Final = 1 << 62
"""Without a limit, version 1 of cgroups reports almost 2**63."""
_LIMITS_V1: Final = ("memory.limit_in_bytes",)
_LIMITS_V2: Final = ("memory.max", "memory.high")
"""Above `memory.high` the kernel kills nothing, but it slows the process until it no longer answers."""
_MEMINFO_ROW: Final = re.compile(rb"^(MemTotal|MemAvailable): *(\d+) kB", re.MULTILINE)
# The ARC is the cache of ZFS.
_ARC_ROW: Final = re.compile(rb"^(size|c_min|memory_all_bytes) +\d+ +(\d+)", re.MULTILINE)
_HELD_V1: Final = ("total_rss", "total_shmem")
_HELD_V2: Final = ("anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable")
"""The rows of memory.stat that the kernel cannot drop.  It drops caches before it kills, but no files of a tmpfs."""


def resident_bytes() -> int:
    """The resident size of this process; 0 if it cannot be read, as when no file descriptor is free.

    psutil finds a process by its id, which names another process if /proc belongs to another PID namespace.
    """
    with suppress(OSError):
        if IS_LINUX and hasattr(os, "sysconf"):
            return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
        import psutil

        return int(psutil.Process().memory_info().rss)
    return 0


def anonymous_bytes() -> int:
    """The resident size of this process on Linux, without mapped files; 0 if it cannot be read."""
    with suppress(OSError):
        resident, shared = map(int, Path("/proc/self/statm").read_bytes().split()[1:3])
        return (resident - shared) * mmap.PAGESIZE
    return 0


def free_swap_bytes() -> int:
    """The free swap on Linux; 0 if it cannot be read."""
    with suppress(OSError):
        if row := re.search(rb"^SwapFree: *(\d+) kB", Path("/proc/meminfo").read_bytes(), re.MULTILINE):
            return int(row[1]) << 10
    return 0


def trim_heap() -> float:
    """Have glibc return freed memory to the kernel.  By itself it returns only the end of its heap.

    The result is the processor time that this took, in seconds.
    """
    started = thread_time()
    if IS_LINUX and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(ctypes.c_size_t(0))
    return thread_time() - started


class MemoryUse(NamedTuple):
    """A limit on memory, and the bytes that all processes under it hold, without caches."""

    used: int
    limit: int
    is_machine: bool = False
    """Whether the limit is the machine's memory, so that `used` includes unrelated programs."""

    @property
    def share(self) -> float:
        """The fraction of the limit that is in use. At 1 the kernel throttles, swaps or kills."""
        return self.used / self.limit


class MemoryReading(NamedTuple):
    """The use of each limit around this process, and the bytes that this process holds. Only Linux has limits."""

    uses: tuple[MemoryUse, ...] = ()
    own: int = 0

    @property
    def fullest(self) -> MemoryUse | None:
        """The limit with the highest share in use. Another limit may have fewer bytes left."""
        return max(self.uses, key=lambda use: use.share, default=None)


class MemoryMeter:
    """Reads the memory, and keeps the latest reading, so that the parts of one server can share it."""

    def __init__(self) -> None:
        self._latest: MemoryReading | None = None

    def read(self) -> MemoryReading:
        """A new reading."""
        uses = tuple(_limits(Path("/")))
        self._latest = MemoryReading(uses, anonymous_bytes() if uses else 0)
        return self._latest

    def newer_than(self, seen: MemoryReading | None) -> MemoryReading:
        """The latest reading, or a new one if the caller has seen the latest."""
        return self.read() if self._latest is None or self._latest is seen else self._latest


def memory_use(root: Path = Path("/")) -> MemoryUse | None:
    """The limit with the fewest bytes left; None on other systems than Linux."""
    return min(_limits(root), key=lambda use: use.limit - use.used, default=None)


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit of this process, by which default sizes are chosen. `ulimit` counts here too."""
    if IS_WINDOWS:
        return None
    limits: list[int] = [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS)]
    limits += [use.limit for use in _limits(root)]
    return min((limit for limit in limits if 0 < limit < _NO_LIMIT), default=None)


def _limits(root: Path) -> list[MemoryUse]:
    """The limits of the cgroups around this process, or else the machine's memory.

    The machine does not count beside a lower limit, because a busy host says little about one container.
    """
    machine = _machine(root)
    ceiling = machine.limit if machine else _NO_LIMIT
    uses = []
    for group, names, held_rows in _cgroups(root):
        limits = [*_numbers_in(group / name for name in names)]
        if not limits:
            continue
        stat = _memory_stat(group)
        # Version 1 also tells the limit of a cgroup above that the container cannot see, as on Fargate.
        limit = min(*limits, stat.get("hierarchical_memory_limit", _NO_LIMIT))
        if 0 < limit < ceiling:
            held = [stat[row] for row in held_rows if row in stat]
            uses.append(MemoryUse(sum(held) if held else resident_bytes(), limit))
    return uses or ([machine] if machine else [])


def _machine(root: Path) -> MemoryUse | None:
    try:
        rows = dict(_MEMINFO_ROW.findall((root / "proc/meminfo").read_bytes()))
        total, available = int(rows[b"MemTotal"]) << 10, int(rows[b"MemAvailable"]) << 10
    except OSError, KeyError:
        return None
    used = max(0, total - available - _zfs_cache_bytes(root, total))
    return MemoryUse(used, total, is_machine=True) if total else None


def _zfs_cache_bytes(root: Path, total: int) -> int:
    """How much of its cache ZFS frees on demand. The kernel does not count that as available.

    In an LXC container, meminfo describes the container but ZFS describes the host, so its cache is left out there.
    """
    try:
        rows = dict(_ARC_ROW.findall((root / "proc/spl/kstat/zfs/arcstats").read_bytes()))
        size, least = int(rows[b"size"]), int(rows[b"c_min"])
    except OSError, KeyError:
        return 0
    is_of_host = max(size, int(rows.get(b"memory_all_bytes", 0))) > total or _has_lxcfs(root)
    return 0 if is_of_host else max(0, size - least)


@cache
def _has_lxcfs(root: Path) -> bool:
    with suppress(OSError):
        return bool(re.search(rb" /proc/meminfo .*lxcfs", (root / "proc/self/mountinfo").read_bytes()))
    return False


def _numbers_in(files: Iterable[Path]) -> Iterator[int]:
    for file in files:
        with suppress(OSError, ValueError):  # "max" is no limit
            yield int(file.read_bytes())


def _memory_stat(group: Path) -> dict[str, int]:
    """A cgroup's counters; none in a sandbox that shows only the limit."""
    try:
        lines = (group / "memory.stat").read_text(encoding="ascii").splitlines()
        return {name: int(value) for name, value in map(str.split, lines)}
    except OSError, ValueError:
        return {}


def _cgroups(root: Path) -> Iterator[tuple[Path, tuple[str, ...], tuple[str, ...]]]:
    """This process's cgroup and those above it, each with its files of limits and the rows of what it holds.

    A container sees its own cgroup as the top one.
    """
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    for line in lines:
        # A line is "4:memory:/PATH" for version 1, and "0::/PATH" for version 2.
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers in ("", "memory"):
            names, rows = (_LIMITS_V1, _HELD_V1) if controllers else (_LIMITS_V2, _HELD_V2)
            own = Path(path.lstrip("/"))
            yield from ((root / "sys/fs/cgroup" / controllers / group, names, rows) for group in (own, *own.parents))
