"""What the parts of the Raft core share: ``RaftState``, and the small states in it.

`Divergence` and `StoreQuarantine` are the two reasons for which a server doubts its own data: a leader contradicts its
log, or its store differs from the majority's. `Freshness` gives the age of a stale read. `DurableOutbox` holds messages
back until what they say is on disk.
"""

from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from typing import Protocol

from attrs import define, field

from actors.config import RaftTiming
from actors.raft.core.configuration import Configuration, ConfigurationLog, Dispute
from actors.raft.core.engine import Engine
from actors.raft.core.journal import Journal
from actors.raft.core.lineage import Lineage
from actors.raft.core.long_entries import LongEntries
from storage.disk.raft_messages import SnapshotSave
from storage.levels import SERVED_LEVEL, allowed_level


@define
class Divergence:
    """Whether leaders contradict what is committed on this server.

    Raft guarantees that a leader has every committed entry. If a leader lacks one, some data directory was replaced
    with an older copy. No server can know whether it was its own or those of others, but a majority settles it:

    1. This server accepts nothing from such a leader, not even a snapshot, because this server may hold the last copy
       of an acknowledged write.
    2. This server neither answers that leader nor votes for it. If a majority contradicts the leader, the leader
       therefore steps down and another server is elected. If the leader has a majority, the silence tells it which
       servers do not count.
    3. This server still notices that the leader is alive, so it does not start an election against the leader.
    4. This server answers no read from its own state until a leader has everything that is committed here, or until
       this server becomes the leader.
    """

    why: str = ""
    """A line for people; "" while there is no divergence."""
    leaders: set[str] = field(factory=set)
    """Ids of the leaders that contradict what is committed here."""

    def begin(self, leader: str, why: str) -> None:
        """A leader contradicts what is committed here."""
        self.leaders.add(leader)
        self.why = why

    def end(self) -> None:
        """A leader has all that is committed here, or this server leads."""
        self.leaders.clear()
        self.why = ""


@define
class StoreQuarantine:
    """Whether this server's store differs from the majority's (actors/raft/apply/comparison.py).

    Its log is sound, so it still votes and acknowledges entries. It applies none, answers no read, makes no snapshot
    and does not stand for election, until it has restored a leader's snapshot.

    A quarantine has three stages. At first only `why` is set, and the Raft actor has to keep the files as evidence. It
    then restarts with a new core, which has `resync_from` and waits for a snapshot. Once that snapshot is installed,
    `is_resynced` is set until the store has been loaded from it.
    """

    why: str = ""
    """A line for people; "" while the store is served."""
    resync_from: int | None = None
    """In the second stage, the lowest index of a snapshot that may replace the store. None at all other times."""
    is_resynced: bool = False
    """A leader's snapshot is installed, but not restored yet."""

    @property
    def is_evidence_due(self) -> bool:
        """Whether the driver has yet to write the quarantine flag and keep the files."""
        return bool(self.why) and self.resync_from is None and not self.is_resynced

    def wants(self, index: int) -> bool:
        """Whether a snapshot at this index resyncs the store."""
        return self.resync_from is not None and index >= self.resync_from

    def installed(self) -> None:
        """A leader's snapshot has replaced this server's."""
        self.resync_from = None
        self.is_resynced = bool(self.why)  # A server that is not in quarantine gets snapshots too.

    def end(self) -> None:
        """End the quarantine once that snapshot is restored."""
        self.why, self.is_resynced = "", False


@define
class Freshness:
    """How old the state of a server may be: the age of a stale read. A leader also keeps one for each peer.

    The age counts from `fresh_at`. For example, a follower hears at 10:00 that entry 7 is committed, and applies that
    entry at 10:02. Its `fresh_at` then becomes 10:00, because it knows nothing of later commits. So a server also ages
    if it hears its leader but gets no entries.

    A leader that is cut off does not know at once that others commit without it, and neither does a follower that hears
    only that leader. The leader steps down within an election timeout, so an age can be too small by that much.
    """

    fresh_at: float = -inf
    """When this server last had all that was committed; minus infinity if it never had."""
    applied_index: int = 0
    """The state machine has everything up to here: after a start nothing, until it is restored."""
    _waiting: tuple[int, float] | None = field(default=None, init=False)
    """The oldest commit index that was heard and is not applied yet, and when it was heard."""
    _latest: tuple[int, float] = field(default=(0, -inf), init=False)
    """The latest commit index heard, and when it was heard."""

    def heard(self, now: float, commit: int) -> None:
        """A leader said what is committed."""
        if commit <= self.applied_index:
            self.fresh_at = now
            return
        # The oldest one is kept too, because under steady writes the latest may never be applied before the next comes.
        self._latest = (commit, now)
        self._waiting = self._waiting or self._latest

    def committed(self, now: float, before: int, commit: int) -> None:
        """As the leader, note that the commit index has advanced from `before` to `commit`.

        If `before` is applied, this server has had every committed entry until this very moment.
        """
        if before <= self.applied_index:
            self.fresh_at = now
        self.heard(now, commit)

    def applied(self, index: int) -> None:
        """Note that ``index`` is applied. The age then counts from when the newest covered commit was heard."""
        self.applied_index = index
        if self._latest[0] <= index:
            self.fresh_at, self._waiting = max(self.fresh_at, self._latest[1]), None
        elif self._waiting is not None and self._waiting[0] <= index:
            self.fresh_at, self._waiting = max(self.fresh_at, self._waiting[1]), self._latest

    def was_fresh(self, at: float) -> None:
        """Record a time at which this server had all committed entries."""
        self.fresh_at = max(self.fresh_at, at)

    def is_behind(self, now: float, commit: int, timing: RaftTiming) -> bool:
        """Whether the server is behind: it has entries to apply, and its state is older than an election timeout.

        As a leader it would keep calls waiting for longer than another election takes. So nobody hands the lead to such
        a server, it passes on a lead that it wins, and background work waits if no other voter could take over.
        """
        return self.applied_index < commit and now - self.fresh_at > timing.election_max_s


class Random(Protocol):
    """The part of random.Random that the core uses; injected, so that a seed replays a run."""

    def uniform(self, a: float, b: float) -> float:
        """A number between a and b."""
        ...


PROMISES_MAX = 10_000
"""This many messages wait for a stuck disk. Further ones are dropped, as if they were lost on the way."""


class DurableOutbox:
    """Outgoing messages, each held until the state that it depends on is durable.

    Votes, vote requests, acknowledgements and the reports of installed snapshots promise something. So each leaves only
    after the write that makes it true. Other messages, such as entries and heartbeats, leave at once, provided that
    their term is on disk. Otherwise a leader could forget its term in a crash, and lead that term again with other
    entries. Promises keep their order, and so do the other messages.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._plain: list[tuple[str, object]] = []
        self._promises: deque[tuple[int, str, object]] = deque()
        """Each is (the number of the write that it waits for, peer, message)."""
        self.waits_for: float = inf
        """The number of the earliest write that a message waits for, so the driver need not call `take` before that is
        on disk. It is 0 if a message may leave now, and infinity if the outbox is empty."""
        self.is_mute = False
        """Whether new promises are dropped, as if they were lost, because this server is halted (core.py)."""
        self.is_silent = False
        """Whether all messages are dropped, because this leader wants the others to elect another (broken_links.py)."""

    def send(self, peer: str, message: object) -> None:
        """Send a message that promises nothing, as soon as its term is on disk."""
        if self._journal.hard_state_is_durable:
            self._plain.append((peer, message))
            self.waits_for = 0
        else:
            self.promise(peer, message)

    def promise(self, peer: str, message: object) -> None:
        """Send a message once everything that is true now is on disk."""
        if not self.is_mute and len(self._promises) < PROMISES_MAX:
            write = self._journal.next_promise
            self._promises.append((write, peer, message))
            self.waits_for = min(self.waits_for, write)

    def take(self) -> list[tuple[str, object]]:
        """What may leave now, as (peer, message)."""
        released, self._plain = self._plain, []
        written = self._journal.written_sequence
        while self._promises and self._promises[0][0] <= written:
            _, peer, message = self._promises.popleft()
            released.append((peer, message))
        self.waits_for = self._promises[0][0] if self._promises else inf
        return [] if self.is_silent else released


@define
class RaftState:
    """One server's Raft state, as far as several parts of the core need it."""

    self_id: str
    timing: RaftTiming
    rng: Random
    journal: Journal
    engine: Engine
    outbox: DurableOutbox
    configurations: ConfigurationLog
    now: float
    """When the event arrived that is being handled, in seconds of a monotonic clock."""
    known_level: int
    """The highest level of a cluster that this release knows (storage/levels.py)."""
    max_level: int = 0
    """The operator's limit for the level (--max-level), or 0."""
    leaders_level: int = 0
    """The level that a leader last named. A server that catches up has not reached it in its own log."""
    snapshot: SnapshotSave | None = None
    """The last snapshot, without its chunks: those are on disk only."""
    leader: str | None = None
    """The id of this term's leader, which may be this server, or None if none is known."""
    leader_heard_at: float = -inf
    leader_gone_until: float = -inf
    """Until then the leader's process is taken for dead, because its port refused a connection. The value stays after
    that time, and returns to -inf only when a leader is heard."""
    leader_applied: int = 0
    """How far the leader had applied the log when it sent its last heartbeat."""
    news_wanted_until: float = -inf
    """Until then, this follower asks the leader to delay entries only briefly, because clients watch or read here."""
    commits_wanted_until: float = -inf
    """Until then, this follower asks for entries and commits at once, because replicated calls read its copy."""
    verified_index: int = 0
    """As follower: up to here our log is known to equal the log of this term's leader; 0 in a new term."""
    loads_until: int = 0
    """After a start or a leader's snapshot, this server is loading its state until it has applied this index. 0
    otherwise."""
    commit_stalled_s: int = 0
    """How long the leader's entries have waited with none committed, as of its last heartbeat."""
    unfit_peers: tuple[str, ...] = ()
    """The peers that the leader finds silent, stalled or still loading, as of its last heartbeat."""
    holds_back_until: float = -inf
    """Until then this server lets the others stand for election first (broken_links.py)."""
    divergence: Divergence = field(factory=Divergence)
    freshness: Freshness = field(factory=Freshness)
    quarantine: StoreQuarantine = field(factory=StoreQuarantine)
    lineage: Lineage = field(factory=Lineage)
    """Where this server's store comes from, which decides whether it may outvote another store."""
    long_entries: LongEntries = field(factory=LongEntries)
    heard_dispute: Dispute | None = None
    """The dispute in the leader's last result of a comparison. The configuration gets it only later."""
    may_serve: Callable[[], bool] | None = None
    """Tells whether the backup target has recently confirmed that no other cluster has replaced this one. It is None on
    a server without a target."""

    @property
    def is_closed(self) -> bool:
        """Whether clients get only stale reads, since another cluster may serve in this one's place."""
        return bool(self.configuration.seal) or (self.may_serve is not None and not self.may_serve())

    @property
    def dispute(self) -> Dispute | None:
        """The dispute about the stores that stands, as far as this server knows."""
        return self.heard_dispute or self.configuration.dispute

    @property
    def why_no_reads(self) -> str:
        """Why nothing may be read from this server's state; "" if it may."""
        return self.divergence.why or self.quarantine.why

    @property
    def is_behind(self) -> bool:
        """Whether this server is behind with applying the log."""
        return self.freshness.is_behind(self.now, self.engine.commit, self.timing)

    @property
    def may_lead(self) -> bool:
        """Whether this server may stand for election."""
        return self.is_voter and not self.quarantine.why

    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        return self.configurations.latest

    @property
    def cluster_level(self) -> int:
        """The highest level that this server knows its cluster to have; 0 before it has heard of one."""
        latest = self.configurations.latest
        # An empty server's configuration has only the default level, which says nothing before a leader is known.
        is_higher = latest.level > self.leaders_level and (latest.servers or self.leader)
        return latest.level if is_higher else self.leaders_level

    @property
    def offered_level(self) -> int:
        """The highest level that this server agrees to. A limit cannot lower the level that the cluster has reached."""
        # `allowed_level` takes the lower of the two, unless the first is 0, which means that there is no limit.
        return allowed_level(self.max_level and max(self.max_level, self.cluster_level), self.known_level)

    def why_no_entries(self, leader: str) -> str:
        """Why this server takes no entries at the level that a leader has named; "" if it takes them."""
        leads = f"{self.configuration.name_of(leader)} leads a cluster at level {self.leaders_level}"
        if self.leaders_level > self.known_level:
            return (
                f"{leads}, but this release only supports level {self.known_level}. This server cannot accept log "
                "entries until you start it with the same release as the other servers"
            )
        if 0 < self.leaders_level < SERVED_LEVEL:
            return (
                f"{leads}, but this release only serves at level {SERVED_LEVEL} or higher, so this server accepts no "
                "log entries. Stop all servers, and then start them all with this release. No data will be lost"
            )
        return ""

    @property
    def is_fresh(self) -> bool:
        """Whether this server has neither a snapshot nor an entry. This has nothing to do with `freshness`."""
        return self.snapshot is None and self.journal.last_index == self.journal.anchor_index

    @property
    def is_voter(self) -> bool:
        """Whether this server's own vote counts, as far as it knows."""
        return self.self_id in self.configuration.voters

    @property
    def peers(self) -> list[str]:
        """Every other server of the configuration, in order."""
        return [s.id for s in self.configuration.servers if s.id != self.self_id]

    def hears_leader(self) -> bool:
        """Whether this server leads, or has heard a living leader within the smallest election timeout.

        It then votes for nobody else, so that a server which was cut off cannot depose the leader (election.py).
        """
        if self.engine.is_leader:
            return True
        if self.leader is None or self.now < self.leader_gone_until:
            return False
        return self.now - self.leader_heard_at < self.timing.election_min_s + self.leader_allowance_s()

    def leader_allowance_s(self) -> float:
        """How much longer than usual the leader may be silent, because it may still be applying a long entry."""
        # A leader whose port has refused a connection is not busy but dead, so it gets none until it is heard again.
        return 0.0 if self.leader_gone_until > -inf else self.long_entries.allowance_s(self.leader_applied)

    def reconfigured(self) -> None:
        """The configuration in force has changed: tell the engine who its peers are and which of them vote."""
        self.journal.take_level(self.configuration.level)
        voters = self.configuration.voters
        peers = self.peers
        self.engine.reconfigure((p for p in peers if p in voters), (p for p in peers if p not in voters))

    def is_quorum(self, ids: Iterable[str]) -> bool:
        """Whether these servers, and this one with them, are a majority of the voters."""
        return self.configuration.is_quorum({self.self_id, *ids})
