"""`GossipState`, the state that the parts of the gossip core share, and the small classes that it is made of.

The core does no I/O. A part that wants something done appends an *effect* to `GossipState.out`, such as a message to
send or a line to log, and the core (core.py) returns the effects to the actor after each event. `Wanted` and
`InitialState` are what the actor gives the core at the start.
"""

from collections import Counter, defaultdict, deque
from functools import partial
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from actors.gossip.cluster_name import ClusterName
from actors.gossip.coordinates import Coordinates
from actors.gossip.dissemination import Broadcasts, UserBroadcasts
from actors.gossip.members import MemberTable
from actors.gossip.messages import Effect, MemberChanged, Note, Send

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from actors.gossip.config import GossipConfig
    from actors.gossip.member import MemberState
    from actors.shared.verdict import Succession

# The levels of the logging module, for `GossipState.note`.
INFO = 20
WARNING = 30
ERROR = 40
SAID_MAX = 1000
"""How many lines `note_once` remembers. It then forgets all of them, so a line may be logged again."""
STEPS_PER_MEMBER = 24
"""The length of each member's timeline."""
KEPT_MAX = 16
"""How many refused servers are remembered.  Each address counts once, so retries evict no other."""


class Source(Struct, frozen=True):
    """Who sent a message: the id and the advertised address in its frame."""

    id: str
    address: str


def _nobody(_query: str) -> bool:
    return False


class Wanted(Struct, frozen=True):
    """The gossip options that this server was started with, and functions that tell the core about the other actors.

    The defaults `bool` and `type(None)` are simply functions that return False and None.
    """

    peers: tuple[str, ...] = ()
    expect: int = 0
    """How many founders start a cluster together if there is none. With 0, this server only joins."""
    replay: bool = False
    """Whether a new server asks for the user events from before it joined."""
    answers: Callable[[str], bool] = _nobody
    """Whether a handler here answers queries of a name."""
    has_key: bool = False
    """Whether only servers with the cluster's key can reach this one."""
    is_gated: bool = False
    """Whether founding needs the permission of a backup target (`MayFound`)."""
    bind: str = "0.0.0.0:0"
    """Where this server listens. It decides whether the IPv4 or the IPv6 addresses of a DNS name are used."""
    may_end: Callable[[], bool] = bool
    """Whether the cluster may be about to end for good. No new server is let in then, because it would wait forever."""
    is_replaced: Callable[[], bool] = bool
    """Whether a new cluster has restored this cluster's backups and taken its place. This server says so in each
    `Join`, so that founders know that they need not wait for this cluster."""
    is_empty: Callable[[], bool] = bool
    """Whether this server has no log, and has heard no leader."""
    cluster_name: str = ""
    """The value of --cluster-name."""
    succession: Callable[[], Succession | None] = type(None)
    """The clusters that this server's cluster has replaced."""


class InitialState(Struct, frozen=True):
    """The initial state of a run: what earlier runs have stored, and the start options."""

    own: MemberState
    """This server, with an incarnation never used before."""
    cluster_id: str
    """The cluster's id; "" for none yet."""
    clock: int
    """The highest Lamport time that an earlier run may have used. A range of further times is reserved on disk."""
    reserved: int
    """The highest incarnation that is reserved on disk, and so may be used."""
    event_clock: int = 0
    query_clock: int = 0
    """Up to these Lamport times earlier runs have heard all user events, and all queries."""
    remembered: tuple[MemberState, ...] = ()
    """The members known before, failed ones too; all are looked for again."""
    wanted: Wanted = Wanted()


class Awareness:
    """Lifeguard's local health score (arXiv 1707.00788, 3.1), from 0 (healthy) to `worst`.

    The score has a floor while the event loop lags, so timely acks alone do not make this server healthy.
    """

    def __init__(self, worst: int) -> None:
        self._worst = worst
        self._score = 0
        self._floor = 0

    @property
    def score(self) -> int:
        return max(self._score, self._floor)

    def add(self, delta: int) -> None:
        self._score = min(self._worst, max(0, self._score + delta))

    def hold(self, floor: int) -> None:
        """Set the floor of the health score."""
        self._floor = min(self._worst, max(0, floor))

    def scale(self, duration_s: float) -> float:
        """Scale a timeout by the health score: a slow server gives others more time."""
        return duration_s * (self.score + 1)


class TimelineStep(Struct, frozen=True):
    """One step on the way to a member's status. by: id of the member that did or said it, "" for this server."""

    at: float
    event: str
    by: str
    detail: str


class RefusedJoins:
    """The servers that were turned away last, by address, for status: a line in a log is easily missed."""

    def __init__(self) -> None:
        self._refusals: dict[str, tuple[float, dict[str, str]]] = {}

    def add(self, now: float, address: str, name: str, reason: str) -> None:
        self._refusals.pop(address, None)
        self._refusals[address] = now, {"address": address, "name": name, "reason": reason}
        if len(self._refusals) > KEPT_MAX:
            del self._refusals[next(iter(self._refusals))]

    def remove(self, address: str) -> None:
        self._refusals.pop(address, None)

    def report(self, now: float) -> list[dict[str, Any]]:
        return [{**refusal, "age_s": round(now - at, 1)} for at, refusal in reversed(self._refusals.values())]


class Deadlines:
    """One deadline per key, with quick access to the earliest."""

    def __init__(self) -> None:
        self.times: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []
        """Also holds deadlines that were changed or dropped since. `earliest` skips those."""

    def set(self, key: str, time: float) -> None:
        if self.times.get(key) != time:
            self.times[key] = time
            heappush(self._heap, (time, key))

    def drop(self, key: str) -> None:
        self.times.pop(key, None)

    def earliest(self) -> float:
        heap, times = self._heap, self.times
        while heap and times.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return heap[0][0] if heap else inf

    def due(self, now: float) -> list[str]:
        """The keys whose time has come, the earliest first. They keep it until it is set anew or dropped."""
        if self.earliest() > now:
            return []
        due = [key for key, time in self.times.items() if time <= now]
        return sorted(due, key=self.times.__getitem__)


class GossipState:
    """One core's state that more than one part needs."""

    def __init__(self, own: MemberState, cluster_id: str, config: GossipConfig, rng: Random) -> None:
        self.cluster_id = cluster_id
        """The cluster this server belongs to, or "". Set once: when this server is let in, or founds a cluster."""
        self.cluster_name = ClusterName()
        self.may_end: Callable[[], bool] = bool
        self.is_replaced: Callable[[], bool] = bool
        self.is_empty: Callable[[], bool] = bool
        self.succession: Callable[[], Succession | None] = type(None)
        """These four functions are copied from `Wanted` by the core."""
        self.has_met = False
        """Whether this server has joined another member, or has let one join, in this run."""
        self.stood_still_s = 0.0
        """For how long this process was paused in this run, see `Swim._wake`."""
        self.config = config
        self.rng = rng
        self.members = MemberTable(own, rng)
        self.broadcasts = Broadcasts(self.members, config)
        """The members whose changed states are still to be spread. `user_broadcasts` has user events and queries."""
        self.user_broadcasts = UserBroadcasts(self.members, config)
        self.awareness = Awareness(config.health_max)
        self.coordinates = Coordinates(rng)
        self.timelines: defaultdict[str, deque[TimelineStep]] = defaultdict(partial(deque, maxlen=STEPS_PER_MEMBER))
        """Why each member is what it is: the last steps that led to its status, for `members --why`."""
        self.turned_away = RefusedJoins()
        self.out: list[Effect] = []
        """The effects of the present event."""
        self.counts: Counter[str] = Counter()
        """Counters for `status`, by name."""
        self._changes: list[tuple[str, str]] = []
        self._said: set[str] = set()
        # Random, so that an answer to a message of this server's previous run fits no message of this one.
        self._first_sequence = self._sequence = rng.getrandbits(31)

    def time(self, now: float) -> float:
        """The core's clock, which excludes pauses of this process."""
        return now - self.stood_still_s

    def sequence(self) -> int:
        """A new number for a message, by which its answer is recognized."""
        self._sequence += 1
        return self._sequence

    def has_issued(self, sequence: int) -> bool:
        """Whether `sequence` has returned this number in this run, so that an answer with it is meant for this run."""
        return self._first_sequence < sequence <= self._sequence

    def send(self, address: str, message: object) -> None:
        self.out.append(Send(address, message))

    def note(self, level: int, text: str) -> None:
        self.out.append(Note(level, text))

    def note_once(self, level: int, text: str) -> None:
        """Log a line unless it has been logged before, because another server's messages may cause it again."""
        if text not in self._said:
            if len(self._said) >= SAID_MAX:
                self._said.clear()
            self._said.add(text)
            self.note(level, text)

    def changed(self, now: float, member: MemberState, old_status: str, *, forgotten: bool = False) -> None:
        """A member's status, name, address or tags changed: tell the rest of this server, and the core's other parts.

        The core acts on it at the end of the same call (`Swim._follow_up`).
        """
        steps = self.timelines.get(member.id)
        reason = steps[-1].detail if steps else ""
        self.out.append(MemberChanged(self.members.view(member, now), old_status, forgotten, reason))
        if not forgotten and member.id != self.members.own_id:
            self._changes.append((member.id, old_status))

    def take_changes(self) -> list[tuple[str, str]]:
        """(id, old status) of the other members that have changed, in order; the list is empty afterwards."""
        changes, self._changes = self._changes, []
        return changes

    def add_step(self, now: float, member_id: str, event: str, detail: str = "", *, by: str = "") -> None:
        """Add a step to a member's timeline."""
        self.timelines[member_id].append(TimelineStep(now, event, by, detail))

    def take(self) -> list[Effect]:
        """Return the effects so far, and begin a new list."""
        taken, self.out = self.out, []
        return taken
