"""How much swap the machine has free."""

import re
from contextlib import suppress
from pathlib import Path


def free_swap_bytes() -> int:
    """The free swap on Linux; 0 if it cannot be read."""
    with suppress(OSError):
        if row := re.search(rb"^SwapFree: *(\d+) kB", Path("/proc/meminfo").read_bytes(), re.MULTILINE):
            return int(row[1]) << 10
    return 0
