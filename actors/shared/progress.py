"""How far a long wait has come and how long it will still take, for the log, `status`, `health` and the status page.

An actor gives its `ProgressTracker` a `WorkDone` about once a second. If 400 of 1,000 units are done, and the last 100
took five seconds, the tracker shows "40% done, about 30 s left". It puts that `Progress` into `shown`, from where the
reports take it, and logs it now and then.
"""

from collections import deque
from collections.abc import Callable
from math import ceil
from typing import Final, NamedTuple

from msgspec import Struct

from transport.util.text import duration, escaped

_SAMPLE_EVERY_S: Final = 1.0
_SAMPLES: Final = 30
"""An estimate uses only the latest samples, because the speed changes with the load."""
_FIRST_LINE_S: Final = 2.0
"""A task is first logged after this time, and then at most every `_NEXT_LINE_S`."""
_NEXT_LINE_S: Final = 10.0


class WorkDone(NamedTuple):
    """How much of a task is done, in any unit. The total is 0 if it is not known."""

    what: str
    done: int = 0
    total: int = 0


class Progress(Struct, frozen=True):
    """An item of `progress` in `status` and `health`. A figure is None while it is not known."""

    what: str
    percent: int | None = None
    left_s: int | None = None

    def __str__(self) -> str:
        share = "under way" if self.percent is None else f"{self.percent}% done"
        estimate = "" if self.left_s is None else f", about {duration(self.left_s)} left"
        return f"{escaped(self.what)}: {share}{estimate}"


class ProgressTracker:
    """Follows one task at a time, and logs its progress unless it ends quickly."""

    def __init__(self, log: Callable[[str, object], None]) -> None:
        self.shown: list[Progress] = []
        """The progress of the task as the only item, or empty if there is no task.  The reports want a list."""
        self.due_at = 0.0
        """When `measure` should be called again."""
        self._log = log
        self._samples: deque[tuple[float, int]] = deque(maxlen=_SAMPLES)
        """Pairs of a time and the work that was left then."""
        self._total = 0
        """The highest total that the task has had."""
        self._began_at = self._logs_at = 0.0
        """When a task was first shown after a time without one, and when the next line is due in the log."""

    def measure(self, now: float, work: WorkDone | None) -> None:
        """Show how far a task is, with an estimate from its recent speed. None means that there is no task."""
        self.due_at = now + _SAMPLE_EVERY_S
        self.show(now, self._estimate(now, work) if work else None)

    def show(self, now: float, progress: Progress | None) -> None:
        """Show figures that need no estimate, such as those of a countdown or of another server."""
        if progress and not self.shown:
            self._began_at, self._logs_at = now, now + _FIRST_LINE_S
        self.shown = [progress] if progress else []
        if progress and now >= self._logs_at:
            self._log("%s", str(progress))
            # The lines become rarer, so that a task that is stuck does not fill the log.
            self._logs_at = now + max(_NEXT_LINE_S, (now - self._began_at) / 10)

    def _estimate(self, now: float, work: WorkDone) -> Progress:
        """Take a sample, and work out the figures.  A different `what` means that a new task has begun."""
        if not self.shown or self.shown[0].what != work.what:
            self._samples.clear()
            self._total = 0
        if work.total <= 0:
            return Progress(work.what)
        # A finished part may drop out of both figures. For example, 100 of 300 becomes 0 of 200 when the first of three
        # indexes is built. Measuring what is left against the highest total keeps that at 33%.
        self._total = max(self._total, work.total)
        left = max(0, work.total - work.done)
        if self._samples and left > self._samples[0][1]:
            self._samples.clear()  # More work has come, so the samples no longer show the speed.
        if not self._samples or now >= self._samples[-1][0] + _SAMPLE_EVERY_S:
            self._samples.append((now, left))
        # The speed is the average since the oldest sample. There is no estimate if nothing has moved or is left.
        since, left_then = self._samples[0]
        has_speed = len(self._samples) > 1 and 0 < left < left_then
        left_s = ceil(left * (now - since) / (left_then - left)) if has_speed else None
        return Progress(work.what, 100 * (self._total - left) // self._total, left_s)
