"""How late everybody is told: from the moment at which something is certain to the moment at which it is heard.

What lives here: what each watcher is owed, how late everything was, and the first thing that came too late or never.
What does not: who writes, watches and waits (crowd.py), and whether what is told is right (tests/histories).

A change is certain when its writer has its revision; a lease has ended when its time has passed since its holder last
heard that it was renewed; a lock is free when its holder was told that it is released, or its lease has ended. A client
that comes later is owed what there is from then on.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

import aiohttp
from attrs import define, field

from quorate import ClientError, LeaseLost
from tests.histories.watch_history import BOOKMARK, UPDATE, WATCH, WRITE
from tests.linearizability.operation import Operation, Outcome
from tests.linearizability.recorder import Recorder

REMEMBERED: Final = 2_000
"""So many writes are known to be owed to who comes anew; nobody stays away for longer."""
SHARES: Final = (("p50", 0.5), ("p99", 0.99), ("max", 1.0))


class Kind(StrEnum):
    """What is late."""

    LIBRARY = "change told, by the library"
    EVENTS = "change told, by server-sent events"
    AUDIENCE = "change told to the last of an audience"
    LEASE = "ended lease told"
    LOCK = "lock handed over"
    ORPHANED = "lock of a dead holder handed over"
    WRITE = "write acknowledged"
    OURSELVES = "event loop of the soak itself"


FREE: Final = frozenset({Kind.WRITE, Kind.OURSELVES})
"""What is measured and has no limit here."""


class Failed(Exception):  # noqa: N818 - it is no error of the program's
    """A promise is broken; the text is one line."""


@define(eq=False)
class _Stream:
    """What one watcher hears at present. until: told up to here; owed: since when, by revision."""

    name: str
    key: str
    is_prefix: bool
    until: int
    owed: dict[int, float] = field(factory=dict)

    def covers(self, keys: Iterable[str]) -> bool:
        """Whether it is told of a change of one of these."""
        return any(key.startswith(self.key) if self.is_prefix else key == self.key for key in keys)


class Lateness:
    """Listens to a recorder. late_s: nobody may be told later."""

    def __init__(self, late_s: float) -> None:
        self.late_s = late_s
        self.recorder = Recorder(time.monotonic, noted=self._noted)
        self.seconds: dict[Kind, list[float]] = {kind: [] for kind in Kind}
        self.failure = ""
        self._streams: dict[str, _Stream] = {}
        self._writes: deque[tuple[int, tuple[str, ...]]] = deque(maxlen=REMEMBERED)
        self._debts: dict[str, tuple[Kind, float]] = {}
        """What else is owed, by name, with its kind and since when."""

    # --- anything ---------------------------------------------------------------------------------------------------

    def note(self, kind: Kind, seconds: float, what: str) -> None:
        """Something was told so long after it was certain."""
        self.seconds[kind].append(max(0.0, seconds))
        if seconds > self.late_s and kind not in FREE:
            self.fail(f"{kind}: {what} after {seconds:.2f} s")

    def fail(self, why: str) -> None:
        """A promise is broken; the first one counts."""
        self.failure = self.failure or why

    @contextmanager
    def has_to_work(self, what: str) -> Iterator[None]:
        """A refusal, or no answer, breaks a promise: nothing goes wrong with the cluster."""
        try:
            yield
        except (ClientError, LeaseLost, aiohttp.ClientError, TimeoutError) as error:
            self.fail(f"{what} came to nothing: {type(error).__name__}: {error}")

    def owe(self, name: str, kind: Kind, since: float) -> None:
        """From then on somebody waits for this."""
        self._debts[name] = kind, since

    def pay(self, name: str) -> None:
        """It was told."""
        kind, since = self._debts.pop(name)
        self.note(kind, time.monotonic() - since, name)

    def forget(self, name: str) -> None:
        """Nobody waits for it any more."""
        self._debts.pop(name, None)

    def look(self) -> None:
        """Find out what should have been told by now. Raises Failed when a promise was broken."""
        now = time.monotonic()
        for stream in self._streams.values():
            for revision, since in stream.owed.items():
                if now > since + self.late_s:
                    self.fail(f"{stream.name} has not been told of revision {revision} for {now - since:.2f} s")
        for name, (kind, since) in self._debts.items():
            if now > since + self.late_s:
                self.fail(f"{kind}: {name} is due for {now - since:.2f} s")
        if self.failure:
            raise Failed(self.failure)

    def table(self) -> str:
        """What was how late, in milliseconds."""
        rows = ["| in ms | count | " + " | ".join(name for name, _ in SHARES) + " |", "|---|---" + "|---" * 3 + "|"]
        for kind, seconds in self.seconds.items():
            ordered = sorted(seconds) or [0.0]
            figures = [f"{ordered[round(share * (len(ordered) - 1))] * 1000:.1f}" for _, share in SHARES]
            rows.append(f"| {kind} | {len(seconds):,} | {' | '.join(figures)} |")
        return "\n".join(rows)

    # --- watches ----------------------------------------------------------------------------------------------------

    def _noted(self, operation: Operation) -> None:
        """The recorder has an operation that began or ended."""
        is_under_way = operation.returned_s == float("inf")
        if operation.function == WATCH:
            if is_under_way:
                self._begun(operation)
            else:
                self._streams.pop(operation.client, None)
        elif operation.outcome is not Outcome.OK:
            return
        elif operation.function == WRITE and isinstance(operation.result, int):
            self._written(operation, operation.result)
        elif operation.function in (UPDATE, BOOKMARK):
            self._told(operation)

    def _begun(self, operation: Operation) -> None:
        is_prefix, after = operation.arguments
        assert isinstance(after, int)
        stream = _Stream(operation.client, operation.key, bool(is_prefix), after)
        owed = (revision for revision, keys in self._writes if revision > after and stream.covers(keys))
        stream.owed = dict.fromkeys(sorted(owed), operation.invoked_s)
        self._streams[operation.client] = stream

    def _written(self, operation: Operation, revision: int) -> None:
        keys = tuple(map(str, operation.arguments[::2]))
        self._writes.append((revision, keys))
        self.note(Kind.WRITE, operation.returned_s - operation.invoked_s, operation.client)
        for stream in self._streams.values():
            if stream.covers(keys):
                if stream.until >= revision:
                    self.note(_kind(stream.name), 0.0, stream.name)  # it was told before the writer was
                else:
                    stream.owed[revision] = operation.returned_s

    def _told(self, operation: Operation) -> None:
        stream = self._streams[operation.client]
        revision = operation.arguments[0]
        assert isinstance(revision, int)
        since = stream.owed.pop(revision, None)
        if since is not None:
            self.note(
                _kind(stream.name), operation.returned_s - since, f"{stream.name} was told of revision {revision}"
            )
        stream.until = revision


def _kind(watcher: str) -> Kind:
    return Kind.EVENTS if watcher.startswith("events") else Kind.LIBRARY
