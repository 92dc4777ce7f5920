"""A clock that goes on while the machine sleeps, which time.monotonic does not.

What is measured by it, and what is not:

- Guarantees are: a lease that a client holds, the age of a stale read, the time in which a server may carry out a
  request. The others have not slept.
- Timeouts are not, before a member is taken for dead, a leader for gone or an answer for lost: a process that has slept
  has heard from nobody, and that proves nothing.
- The log's time, by which leases end, is not: a server that leads again after a sleep gives their holders time to
  renew.

The timers of an event loop stand still in sleep. So the next callback that runs checks what is due by this clock.
"""

from __future__ import annotations

from typing import Final

from transport.system.threads import boot_clock

boot_time: Final = boot_clock()
"""Seconds since the machine was started."""
