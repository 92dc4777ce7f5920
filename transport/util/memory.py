"""How much memory this process takes, and may take."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def resident_bytes() -> int:
    """The resident size of this process; 0 if it cannot be read, as when no file descriptor is free."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit that a container, a systemd unit or `ulimit` sets for this process; None if there is none."""
    limits = [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS)]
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
