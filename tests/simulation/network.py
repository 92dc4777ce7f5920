"""A network out of a seed: when a message arrives, how often, and whether at all.

Three kinds: ``reliable`` keeps the order of each lane and loses nothing; ``lanes`` is what links between servers give:
the urgent lane reorders, repeats and loses, the bulk lane loses but keeps its order; ``wild`` does all of it to both.
A cut link loses everything in one direction. A link with a size limit loses a larger message. As in TCP, that blocks
the message's lane, so everything behind it is lost too, until the kernel ends the connection.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from math import inf

from attrs import define, field

from transport.wire import encode_body, is_urgent, kind_of

KINDS = ("reliable", "lanes", "wild")
BREAK_S = 5.3
"""How long a blocked connection lasts (transport/links/sockets.py)."""


@define
class Network:
    """Delays in simulated seconds."""

    rng: random.Random
    kind: str
    loss: float
    repeat: float
    delay_s: float
    late: float
    """The share of messages that take up to a hundred times ``delay_s``."""
    faults: Counter[str]
    bytes_per_s: float = inf
    """What a server's link carries away of what is not urgent; that has a connection of its own, and is small."""
    cuts: set[tuple[str, str]] = field(factory=set)
    size_limits: dict[tuple[str, str], int] = field(factory=dict)
    break_s: float = BREAK_S
    on_blocked: Callable[[str, str], None] = lambda source, target: None
    """Is called when a bulk lane is blocked, and so will break after ``break_s``."""
    _blocked_until: dict[tuple[str, str, bool], float] = field(factory=dict)
    _busy_until: dict[str, float] = field(factory=dict)
    """By server: when its link has carried what was sent so far."""
    _last_arrival: dict[tuple[str, str, bool], float] = field(factory=dict)

    def arrivals(self, now: float, source: str, target: str, message: object, *, at_most_once: bool) -> list[float]:
        """When the message arrives: never, once or twice."""
        if (source, target) in self.cuts:
            self.faults["message: cut off"] += 1
            return []
        lane = (source, target, is_urgent(kind_of(message)))
        if self.size_limits and self._is_blocked(now, lane, message):
            return []
        keeps_order = self.kind == "reliable" or (self.kind == "lanes" and not lane[2])
        if self.kind != "reliable" and self.rng.random() < self.loss:
            self.faults["message: lost"] += 1
            return []
        arrival = now + self._delay()
        if self.bytes_per_s < inf and not lane[2]:
            begins = max(now, self._busy_until.get(source, 0.0))
            self._busy_until[source] = begins + len(encode_body(message)) / self.bytes_per_s
            arrival += self._busy_until[source] - now
        if keeps_order:
            arrival = max(arrival, self._last_arrival.get(lane, 0.0) + 1e-6)
            self._last_arrival[lane] = arrival
            return [arrival]
        if arrival < self._last_arrival.get(lane, 0.0):
            self.faults["message: overtaken"] += 1
        else:
            self._last_arrival[lane] = arrival
        if not at_most_once and self.rng.random() < self.repeat:
            self.faults["message: repeated"] += 1
            # A second copy may come when everybody has moved on.
            return [arrival, now + self._delay() * (self.rng.uniform(1.0, 100.0) if self.rng.random() < 0.3 else 1.0)]
        return [arrival]

    def _is_blocked(self, now: float, lane: tuple[str, str, bool], message: object) -> bool:
        source, target, urgent = lane
        if (source, target) not in self.size_limits:
            return False
        if now < self._blocked_until.get(lane, 0.0):
            return True
        if len(encode_body(message)) <= self.size_limits[source, target]:
            return False
        self.faults["message: too large"] += 1
        self._blocked_until[lane] = now + self.break_s
        if not urgent:
            self.on_blocked(source, target)
        return True

    def blocks_probes(self, now: float, source: str, target: str) -> bool:
        """Whether a message that was too large holds up the urgent lane, which also carries gossip's probes."""
        return now < self._blocked_until.get((source, target, True), 0.0)

    def limit(self, links: set[tuple[str, str]], size: int) -> None:
        """From now on no message above this size passes from the first to the second of each pair."""
        self.size_limits |= dict.fromkeys(links, size)

    def cut(self, links: set[tuple[str, str]]) -> None:
        """From now on nothing passes from the first to the second of each pair."""
        self.cuts |= links

    def repair(self, links: set[tuple[str, str]]) -> None:
        """Whatever cut them, everything passes again."""
        self.cuts -= links

    def are_apart(self, one: str, other: str) -> bool:
        """Whether a direction between the two is cut."""
        return (one, other) in self.cuts or (other, one) in self.cuts

    def between(self) -> float | None:
        """How long a client's frame takes to a server or back; None: the connection loses it."""
        if self.kind != "reliable" and self.rng.random() < self.loss:
            self.faults["client: frame lost"] += 1
            return None
        return self._delay()

    def heal(self) -> None:
        """From now on a good network; what is on its way still arrives."""
        self.cuts.clear()
        self.size_limits.clear()
        self._blocked_until.clear()
        self.loss = self.repeat = self.late = 0.0
        self.delay_s = min(self.delay_s, 0.005)
        self.bytes_per_s = inf

    @property
    def drained_at(self) -> float:
        """When everything that was sent so far, and what a late message holds up, has arrived."""
        return max(self._last_arrival.values(), default=0.0)

    def _delay(self) -> float:
        delay = self.rng.uniform(0.1, 1.0) * self.delay_s
        if self.rng.random() < self.late:
            self.faults["message: late"] += 1
            return delay * self.rng.uniform(1.0, 100.0)
        return delay
