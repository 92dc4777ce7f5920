"""`boot_time` is a clock that goes on while the machine sleeps, which time.monotonic does not.

Only some times are measured by it:

- Guarantees use this clock, because the other machines have not slept. Examples are a lease that a client holds, the
  age of a stale read, and the time in which a server may carry out a request.
- The timeouts for a dead member, a lost leader or a lost answer do not use it. A process that has slept
  has heard from nobody, and that proves nothing.
- The time in Raft's log, by which leases end, does not use it either. So a server that leads again after a sleep gives
  their holders time to renew.

The timers of an event loop stand still in sleep. So the next callback that runs checks what is due by this clock.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final


def _boot_clock() -> Callable[[], float]:
    # Sleep is counted by CLOCK_BOOTTIME on Linux, by CLOCK_MONOTONIC on macOS, and by time.monotonic on Windows.
    for name in ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC"):
        if hasattr(time, "clock_gettime") and hasattr(time, name):
            return partial(time.clock_gettime, getattr(time, name))
    return time.monotonic


boot_time: Final = _boot_clock()
"""Seconds since the machine was started."""

real_monotonic: Final[Callable[[], float]] = partial(
    getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)
)
"""`time.monotonic`, even in a test that uses freezegun. The `partial` keeps freezegun from replacing this variable."""
