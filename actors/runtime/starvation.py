"""`Starvation`: tells whether a stall came from a lack of processor time, so that neither code nor disk is blamed.

Little processor time alone proves nothing, because a handler that waits for a lock or a disk uses little too. So we
count the time in which the event loop's thread could have run but was not allowed to. Linux reports how long a thread
has waited for a processor, also under a container's limit. A process that was suspended shows by its late samples.
"""

from collections import deque
from math import inf
from time import monotonic, process_time
from typing import Final, NamedTuple

from transport.system.threads import waits_of_this_thread
from transport.telemetry.logs import logger

_log = logger("quorate.watch")

WARN_EVERY_S: Final = 60.0
_WINDOW_MIN_S: Final = 2.0
"""A container's limit takes the processor away in bursts, so a short stall is judged together with the time before."""
_SAMPLES: Final = 240
_STARVED_SHARE: Final = 0.4
"""A process that gets at most this share of the time that it wants is starved."""


class _Sample(NamedTuple):
    """A moment, with the totals up to it in seconds."""

    at: float
    ran_s: float
    waited_s: float
    suspended_s: float


class Starvation:
    """Has to be created in the event loop's thread. Another thread calls `sample` every `period_s`."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._waited_s = waits_of_this_thread()
        self._samples = deque([_Sample(monotonic(), process_time(), self._waited_s() or 0.0, 0.0)], _SAMPLES)
        self._warned_at = -inf

    def sample(self) -> None:
        """Note the totals so far."""
        self._samples.append(self._now())

    def explains(self, stall_s: float) -> bool:
        """Whether the process was starved during a stall that lasts until now. If so, this warns once a minute."""
        now, samples = self._now(), self._samples.copy()
        began = now.at - max(stall_s, _WINDOW_MIN_S)
        before = next((one for one in reversed(samples) if one.at <= began), samples[0])
        ran_s = now.ran_s - before.ran_s
        denied_s = max(now.waited_s - before.waited_s, now.suspended_s - before.suspended_s)
        if denied_s < stall_s / 2 or ran_s > _STARVED_SHARE * (ran_s + denied_s):
            return False
        if now.at - self._warned_at >= WARN_EVERY_S:
            self._warned_at = now.at
            _log.warning(
                "this server stalls because it gets too little processor time: in the last %.1f s it ran for %.2f s, "
                "and was kept waiting for %.1f s. Raise its container's CPU limit, or move other work off this "
                "machine. Further stalls with this cause are logged at most once a minute",
                now.at - before.at,
                ran_s,
                denied_s,
            )
        return True

    def _now(self) -> _Sample:
        last, at, ran_s = self._samples[-1], monotonic(), process_time()
        # A sample is also late if a long call in C has kept the GIL, but the process has then been running.
        late_s = at - last.at - self._period_s - (ran_s - last.ran_s)
        return _Sample(at, ran_s, self._waited_s() or last.waited_s, last.suspended_s + max(0.0, late_s))
