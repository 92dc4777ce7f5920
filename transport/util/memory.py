"""How much memory this process takes."""

import os
from pathlib import Path


def resident_bytes() -> int:
    """The resident size of this process; 0 if it cannot be read, as when no file descriptor is free."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0
