"""`ClassBatchers`: decides whether a call joins its own instance's batcher, or the mixed batcher of its class.

Suppose that a class has an instance for each tenant. While only a few tenants have calls waiting, each call joins its
own tenant's batcher. When hundreds have one call each, those batchers would send hundreds of commits, so the calls join
the *mixed* batcher instead, and share their requests (mixed_batches.py).

The runner asks `batcher_for` for each new call, and `own` for a call that a mixed batch must not take, or that has been
handed back or moved. After an instance has caused trouble, `keep_apart` sends its calls to its own batcher for a while.

An instance is named by its *scope*, which is the prefix of its keys.
"""

from time import monotonic
from typing import Any, Final

from quorate.replicated.calls.loop_batcher import LoopBatcher
from quorate.replicated.calls.mixed_batches import APART_S, MixedLoopBatcher, MixedThreadBatcher, drop_oldest
from quorate.replicated.calls.obstacles import Obstacles
from quorate.replicated.calls.thread_batcher import SHARING_S, ThreadBatcher

_MIXED_KINDS: Final[dict[type, Any]] = {ThreadBatcher: MixedThreadBatcher, LoopBatcher: MixedLoopBatcher}


class ClassBatchers[B: (ThreadBatcher, LoopBatcher)]:
    """The batchers of one class: one for each instance, and the mixed one. Threads share it without a lock.

    It keeps track of the last BUSY_INSTANCES_MAX instances that were called. An instance is *busy* while its batcher
    has `open_calls`, whose callers are waiting. If a call comes for yet another instance while all of those are busy,
    the class counts as *crowded* for SHARING_S, and its calls go to the mixed batcher.

    prefix: The prefix of the keys of all the class's instances.
    home: The event loop of the tasks, the gevent hub of the greenlets, or None for plain threads.
    """

    def __init__(self, kind: type[B], prefix: str, timeout_s: float, obstacles: Obstacles, home: Any) -> None:
        self._kind: type[B] = kind
        self._timeout_s, self.obstacles, self._home = timeout_s, obstacles, home
        self._own: dict[str, B] = {}
        """The batchers of single instances, by scope. One that is dropped from here finishes its calls all the same."""
        self._latest: dict[str, B] = {}
        """The batchers of the last few instances that were called. If all have open calls, the class is crowded."""
        self._crowded_until = 0.0
        """Until when calls go to the mixed batcher, or 0 if they do not."""
        self._apart_until: dict[str, float] = {}
        """By scope, until when an instance's calls go to its own batcher even in a crowd."""
        mixed = _MIXED_KINDS[kind](prefix, timeout_s, obstacles, home)
        mixed.keep_apart = self.keep_apart
        self._mixed: B = mixed

    def batcher_for(self, scope: str) -> B:
        """Where the next call to an instance goes."""
        if self._crowded_until:
            now = monotonic()
            if len(self._mixed.open_calls) >= self._kind.BUSY_INSTANCES_MAX:
                # The mixed batcher is still busy, so the crowd goes on.
                self._crowded_until = now + SHARING_S
            if now < self._crowded_until:
                return self.own(scope) if now < self._apart_until.get(scope, 0.0) else self._mixed
            self._crowded_until = 0.0
        return self._latest.get(scope) or self._add_to_latest(scope)

    def _add_to_latest(self, scope: str) -> B:
        """Make an instance one of the latest, or begin a crowd if all of those are busy. Returns the call's batcher."""
        latest = self._latest.copy()  # Another thread may change the original during the search.
        if len(latest) >= self._kind.BUSY_INSTANCES_MAX:
            idle = next((other for other, batcher in latest.items() if not batcher.open_calls), None)
            if idle is None:
                self._crowded_until = monotonic() + SHARING_S
                return self.batcher_for(scope)
            self._latest.pop(idle, None)
        batcher = self._latest[scope] = self.own(scope)
        return batcher

    def own(self, scope: str) -> B:
        """The batcher that has only this instance's calls."""
        # Taking it out and putting it back makes it the newest, so that the least recently used one is dropped.
        # `batcher_for` does not renew the latest ones in this way, so one of those may be missing from `_own`.
        batcher = self._own.pop(scope, None) or self._latest.get(scope)
        if batcher is None:
            batcher = self._kind(scope, self._timeout_s, self.obstacles, self._home)
        self._own[scope] = batcher
        drop_oldest(self._own)
        return batcher

    def keep_apart(self, scope: str, seconds: float = APART_S) -> None:
        """Keep an instance out of mixed batches for a while."""
        self._apart_until[scope] = max(self._apart_until.pop(scope, 0.0), monotonic() + seconds)
        drop_oldest(self._apart_until)
