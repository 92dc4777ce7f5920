"""Decides when a snapshot is due because a restart would repeat too much work. This is a pure core.

The size of the log says little about that work: a few tiny entries can build an index or delete a million rows. So a
server measures how long it takes to apply the entries, whatever they do. Rules:

1. A snapshot is worth making once repeating the work since the last one would take longer than a whole start from a
   fresh snapshot. That start is estimated low, because a needless snapshot does less harm than a slow restart.
2. The snapshot waits until the rate of work has dropped. So it does not slow a bulk operation down, and steady traffic
   causes no snapshots beyond those that the size of the log causes.
3. A start would load data that has been removed since the last snapshot, so the time of that load counts as work. The
   measured time alone would miss this, because dropping a large index takes almost no time.
4. A snapshot does not hold an unfinished index, and a start builds that index again. So no snapshot is due during a
   build, and a snapshot that was made during a build is replaced afterwards.
5. Traffic that comes in bursts looks like one bulk operation after another, and each snapshot writes the whole store.
   So each of these snapshots uses up one unit of an *allowance*, which refills slowly, as a token bucket does. The
   snapshot after an index build never waits for that allowance.

Only this server's snapshots depend on the measurements. In a simulation, applying takes no time.

The apply loop adds the time of its work to `spent_s`. The maker of snapshots (snapshot_tasks.py) calls `look` every few
seconds, and `saved` after each snapshot. For example, a delete keeps a server busy for 8 s, and a start from a fresh
snapshot would take 2 s. A snapshot is then due at the first look that finds the server mostly idle again.
"""

from typing import Final

PERIOD_S: Final = 3.0
"""The rate of work is measured over this time, which has to span the pauses between the steps of an operation."""
_BUSY_SHARE: Final = 0.01
"""Work whose peak took less than this share of the time is light traffic, so its end makes no snapshot due."""
_DROP_FACTOR: Final = 4
"""The work counts as ended when its rate is this many times lower than at its peak (rule 2)."""
_ALLOWANCE_MAX: Final = 3.0
_ALLOWANCE_PERIOD_S: Final = 600.0
"""A server earns one more snapshot in this time."""


class ReplayCost:
    """One server's account. start_s: how long a start takes at least, without any data."""

    def __init__(self, now: float, start_s: float) -> None:
        self.spent_s = 0.0
        """The time of all work so far. Whoever applies entries adds to it."""
        self.look_at = now + PERIOD_S
        self._start_s = start_s
        self._covered_s = self._seen_s = 0.0
        """`spent_s` at the last snapshot, and at the last look."""
        self._load_s, self._size = 0.0, 0
        """How long it takes to load what remains of the last snapshot's data, and the size of that data."""
        self._peak_share = 0.0
        """The highest share of a period that was spent on work since the last snapshot."""
        self._lacks_index = False
        """Whether the last snapshot was made during the build of an index (rule 4)."""
        self._was_due = False
        """Whether `look` has found a snapshot due since the last one was saved, so that the next one uses up
        allowance."""
        self._allowance = _ALLOWANCE_MAX
        """How many snapshots may follow each other without a wait."""

    def saved(self, covered_s: float, size: int, load_s: float, *, is_building: bool) -> None:
        """Record that a snapshot is in force. The arguments describe the moment at which the snapshot began.

        `covered_s` is what `spent_s` was then, `size` is the size of the store, and `load_s` is an estimate of how long
        loading the snapshot takes.
        """
        self._covered_s, self._size, self._load_s, self._lacks_index = covered_s, size, load_s, is_building
        if self._was_due:
            self._allowance, self._was_due = self._allowance - 1, False
        # The peak is forgotten, unless so much work was done while the snapshot was written that the next one is
        # already worth making. That work may be over, and `look` could then never see its end without the peak.
        if not self._is_costly:
            self._peak_share, self._seen_s = 0.0, max(self._seen_s, covered_s)

    def look(self, now: float, size: int, *, is_building: bool) -> bool:
        """Whether a snapshot is due. Call this from `look_at` on, with the size of the store and its indexes."""
        # Rule 3: a start would load the removed share of the data in vain, so that time moves from the load to the
        # work.
        if size < self._size:
            load_s = self._load_s * size / self._size
            self.spent_s += self._load_s - load_s
            self._load_s, self._size = load_s, size
        # The last look was `PERIOD_S` before `look_at`.
        passed_s = now - self.look_at + PERIOD_S
        self._allowance = min(self._allowance + passed_s / _ALLOWANCE_PERIOD_S, _ALLOWANCE_MAX)
        if is_building:
            # This saves one unit for the snapshot after the build (rule 5).
            self._allowance = max(self._allowance, 1)
        share = (self.spent_s - self._seen_s) / passed_s
        self._seen_s, self.look_at = self.spent_s, now + PERIOD_S
        self._peak_share = max(self._peak_share, share)
        # The peak was real work, and the present rate is far below it (rule 2).
        has_ended = self._peak_share >= max(_BUSY_SHARE, _DROP_FACTOR * share)
        is_due = has_ended and self._is_costly and self._allowance >= 1 and not is_building
        self._was_due |= is_due
        return is_due or (self._lacks_index and not is_building)

    @property
    def _is_costly(self) -> bool:
        """Whether replaying the work since the last snapshot takes longer than a start from a new one."""
        return self.spent_s - self._covered_s > self._start_s + self._load_s
