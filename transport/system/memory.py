"""How much memory this process takes, and may take."""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from transport.system import IS_LINUX, IS_WINDOWS

resource: Any = None
with suppress(ImportError):  # A statement, so that tools which freeze a program find it.
    import resource


def resident_bytes() -> int:
    """The resident size of this process; 0 if it cannot be read, as when no file descriptor is free."""
    with suppress(OSError):
        if IS_LINUX and hasattr(os, "sysconf"):
            return int(Path("/proc/self/statm").read_bytes().split()[1]) * int(os.sysconf("SC_PAGE_SIZE"))
        if process := _process(os.getpid()):
            return int(process.memory_info().rss)
    return 0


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
    # Without a limit, version 1 of cgroups reports almost 2**63.
    return min((limit for limit in limits if 0 < limit < 1 << 62), default=None)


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
