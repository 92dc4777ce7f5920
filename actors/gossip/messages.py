"""Gossip's messages to other servers and to other actors, and the effects that the core returns.

Every message identifies members by their ids, because a name or an address can pass to another server. As in Serf, user
events and queries have separate Lamport clocks.

`@message` registers a class under its name on the wire. An `urgent` message overtakes the others, and an `owed` one is
accepted even by a full mailbox. `field(name=...)` keeps the older name of a field on the wire.

`ltime` is a Lamport time. This file also checks the limits of user events and queries (`event_error`, `query_error`).
"""

from hashlib import blake2b
from typing import Final, Literal

from msgspec import Struct, field

from actors.gossip.member import COUNTER_MAX, ID_CHARS_MAX, NAME_CHARS_MAX, GossipMember, MemberState
from actors.gossip.pattern import PatternError, compiled
from actors.shared.verdict import Succession
from transport.wire import message

# --- user events and queries, and their limits ---

EVENT_BYTES_MAX: Final = 512
"""A user event's name and payload; Serf's default."""
QUERY_BYTES_MAX: Final = 1024
"""A query's name, payload and filters; Serf's default."""
ANSWER_BYTES_MAX: Final = 1024
"""One member's answer to a query; Serf's default."""
QUERY_TIMEOUT_S_MAX: Final = 600.0
RELAYS_MAX: Final = 8
FILTERS_MAX: Final = 64

INTERNAL: Final = "_quorate_"
"""The name prefix of queries that Quorate itself asks and answers."""
PING: Final = "_quorate_ping"
"""A query that every member acknowledges, and that no handler hears of."""


class UserEvent(Struct, frozen=True, array_like=True):
    """A user's event, broadcast to all members.  Equal events are delivered once."""

    ltime: int
    name: str
    payload: bytes
    coalesce: bool = False
    """Whether only the newest event matters if several of this name arrive within a moment."""

    @property
    def weight(self) -> int:
        """About how many bytes this is on the wire."""
        return len(self.name.encode()) + len(self.payload) + 16

    @property
    def digest(self) -> int:
        """A number that differs when the event does."""
        text = f"{self.ltime} {self.name} ".encode() + self.payload
        return int.from_bytes(blake2b(text, digest_size=8).digest(), "big")


class UserQuery(Struct, frozen=True, array_like=True):
    """A question to all members that its filters let through."""

    ltime: int
    id: int
    """A random id, since two members may ask at the same Lamport time."""
    origin: str
    """Id of the member that asks; the answers go to it."""
    name: str
    payload: bytes
    timeout_s: float
    nodes: tuple[str, ...] = ()
    """Only members with one of these names or ids are asked. If it is empty, any name will do."""
    tags: dict[str, str] = {}
    """Only members whose tags match these patterns."""
    ack: bool = True
    """Whether each matching member acknowledges the query at once."""
    relays: int = 0
    """How many other members carry a second copy of each answer: for networks that lose some."""

    @property
    def weight(self) -> int:
        """About how many bytes this is on the wire."""
        texts = (self.name, *self.nodes, *self.tags, *self.tags.values())
        return sum(len(text.encode()) + 2 for text in texts) + len(self.payload) + 64


@message("gossip.query_reply", urgent=True)
class QueryReply(Struct, frozen=True):
    """A member's acknowledgement of a query (is_ack), or its answer.

    An acknowledgement says in `answering` whether an answer will follow. An answer has a `payload`, or else an `error`
    that says why it has none. `query` is the query's id, and `responder` is the member's id.
    """

    query: int
    responder: str
    is_ack: bool
    answering: bool = False
    payload: bytes = b""
    error: str = ""


@message("gossip.query_relay", urgent=True)
class QueryRelay(Struct, frozen=True):
    """Asks a relay to pass a copy of a reply on to the member that has asked the query, whose id is `target`."""

    target: str
    reply: QueryReply


def event_error(event: UserEvent) -> str:
    """Which limit an event breaks, or ""."""
    size = len(event.name.encode(errors="replace")) + len(event.payload)
    if size > EVENT_BYTES_MAX:
        return f"its name and payload have {size} bytes, but at most {EVENT_BYTES_MAX} are allowed"
    return _name_error(event.name) or _time_error(event.ltime)


def query_error(query: UserQuery) -> str:
    """Which limit a query breaks, or ""."""
    if not 0 < query.timeout_s <= QUERY_TIMEOUT_S_MAX:
        return f"its timeout is {query.timeout_s:g} s, but must be between 0 and {QUERY_TIMEOUT_S_MAX:g}"
    if len(query.nodes) > FILTERS_MAX or len(query.tags) > FILTERS_MAX:
        return f"it has more than {FILTERS_MAX} filters of one kind"
    if not 0 <= query.relays <= RELAYS_MAX:
        return f"its relay factor is {query.relays}, but must be between 0 and {RELAYS_MAX}"
    texts = (query.name, *query.nodes, *query.tags, *query.tags.values())
    size = sum(len(text.encode(errors="replace")) for text in texts) + len(query.payload)
    if size > QUERY_BYTES_MAX:
        return f"its name, payload and filters have {size} bytes, but at most {QUERY_BYTES_MAX} are allowed"
    if not (0 < len(query.origin) <= ID_CHARS_MAX and 0 <= query.id <= COUNTER_MAX):
        return "its origin or id is out of range"
    return _name_error(query.name) or _time_error(query.ltime) or _pattern_error(query)


def reply_error(reply: QueryReply) -> str:
    """Which limit a reply breaks, or ""."""
    is_short = len(reply.payload) <= ANSWER_BYTES_MAX and len(reply.error) <= ANSWER_BYTES_MAX
    return "" if is_short and len(reply.responder) <= ID_CHARS_MAX else "it is too long"


def _name_error(name: str) -> str:
    if not 0 < len(name) <= NAME_CHARS_MAX:
        return f"its name has {len(name)} characters, but must have 1 to {NAME_CHARS_MAX}"
    # It is shown on terminals and handed to commands as an environment variable.
    return "" if name.isprintable() else "its name contains unprintable characters"


def _time_error(ltime: int) -> str:
    return "" if 0 <= ltime <= COUNTER_MAX else "its Lamport time is out of range"


def _pattern_error(query: UserQuery) -> str:
    try:
        for pattern in query.tags.values():
            compiled(pattern)
    except PatternError as error:
        return str(error)
    return ""


# The codes in `JoinRefused`. They travel between servers, so their texts must not change.
OTHER_CLUSTER = "other_cluster"
NEIGHBOUR = "neighbour"
"""The refusing server is in an unrelated cluster. Unlike `OTHER_CLUSTER`, that is no problem for an operator."""
OTHER_NAME = "other_name"
"""The two servers differ in --cluster-name."""
OTHER_APP = "other_app"
NAME_TAKEN = "name_taken"
"""A live member has the joining server's own name."""
NOT_READY = "not_ready"
"""A later attempt may succeed, for example once the refusing server has a cluster itself."""
MYSELF = "myself"
"""The `Join` has reached its own sender."""
ID_TAKEN = "id_taken"
UNSOUND = "unsound"
"""The `Join` has an invalid state or cluster name."""

LeavePhase = Literal["leaving", "left", "stay"]

# --- between servers: probes, most of an idle cluster's traffic; arrays have the shortest form ---


@message("gossip.ping", urgent=True)
class Ping(Struct, frozen=True, array_like=True):
    """A direct probe.  target: the intended id; another server at that address must not answer for it."""

    sequence: int
    target: str
    states: list[MemberState]


@message("gossip.ack", urgent=True)
class Ack(Struct, frozen=True, array_like=True):
    """The answer to a probe, from `target` itself or through a relay."""

    sequence: int
    target: str
    states: list[MemberState]
    digest: int = 0
    """The answering server's `MemberTable.digest`; 0 from a relay."""
    coordinate: bytes = b""
    """The answering server's Vivaldi coordinate; empty from a relay."""
    event_clock: int = 0
    """The highest Lamport time of a user event that the answering server has heard of; 0 from a relay."""


@message("gossip.nack", urgent=True)
class Nack(Struct, frozen=True, array_like=True):
    """A relay has had no answer from `target` in time. This shows the prober that its own network works."""

    sequence: int
    target: str


@message("gossip.stranger", urgent=True)
class Stranger(Struct, frozen=True, array_like=True):
    """The server at this address is not `target`."""

    sequence: int
    target: str


@message("gossip.ping_request", urgent=True)
class PingRequest(Struct, frozen=True, array_like=True):
    """Asks a relay to probe `target`, and to report within `wait_s` whether it answered."""

    sequence: int
    target: str
    address: str
    wait_s: float


# --- between servers: dissemination ---


@message("gossip.gossip", urgent=True)
class Gossip(Struct, frozen=True):
    """A batch of broadcasts."""

    states: list[MemberState] = field(name="claims")
    events: list[UserEvent] = field(default_factory=list)
    queries: list[UserQuery] = field(default_factory=list)


@message("gossip.compare", urgent=True)
class CompareMembers(Struct, frozen=True, array_like=True):
    """Starts an exchange of all member states, which memberlist calls push/pull.

    `digest` is a hash of all the sender's member states. If the receiver's differs, it answers with `Sync`.
    """

    digest: int


@message("gossip.sync", urgent=True)
class Sync(Struct, frozen=True):
    """One part of all the states that the sender knows.

    `reply` asks the receiver to answer with all its own member states. `welcome` marks those that did not fit into
    `Joined`.
    """

    states: list[MemberState] = field(name="claims")
    reply: bool
    welcome: bool = False


@message("gossip.event_sync", urgent=True)
class EventSync(Struct, frozen=True):
    """One step in which two members, A and B, compare the user events that they have heard.

    The sender ignores all events up to the Lamport time `floor`, and `digest` is a hash of the events that it keeps.

    - In step 0, A asks, and sends no events.
    - In step 1, B sends its events above A's floor, if their hash differs from A's.
    - In step 2, A sends the events that B lacks. B uses an empty step 2 if only A's clock is behind.

    `event_clock` and `query_clock` are the Lamport times of the latest user event and query that the sender has heard
    of, perhaps in an earlier run.
    """

    step: int
    floor: int
    digest: int
    events: list[UserEvent]
    event_clock: int = 0
    query_clock: int = 0


@message("gossip.notice", urgent=True)
class LeaveNotice(Struct, frozen=True):
    """The sender's own state on leaving, to be acknowledged."""

    sequence: int
    member: MemberState = field(name="claim")


@message("gossip.notice_ack", urgent=True)
class LeaveNoticeAck(Struct, frozen=True):
    """The notice was heard and will be passed on."""

    sequence: int


# --- between servers: joining ---


class SeedAddresses(Struct, frozen=True):
    """Where a member would look for servers of its cluster (same_deployment.py).

    peers: the member's own `--peer`s and those of the founders, each with the addresses that it resolves to there.
    used: the addresses that members have or may have had, each with the seconds since then, or 0 while a member lives
    there.
    """

    peers: dict[str, tuple[str, ...]]
    used: dict[str, int]


@message("gossip.join", urgent=True)
class Join(Struct, frozen=True):
    """A request to join a cluster, or to rejoin it.

    cluster_id: "" for a server that has none yet. nonce: names the attempt. app: what the state machine is called.
    has_met: whether the sender has met other members in this run. If so, a taken name does not keep it out.
    founders: the addresses at which founders would wait, each with the seconds for which it has been out of use.
    leads: where the sender's peers lead, which shows its deployment. It is None if the sender has no cluster.
    expects: the ids of the cluster or the servers that the sender is looking for. If it is empty, any will do.
    is_asked: whether an operator has caused this attempt with the command `join`.
    is_replaced: whether the sender's cluster has yielded to a successor, so that no founder needs to wait for it.
    is_empty: whether the sender has no log, and has heard no leader.
    succession: the clusters that the sender's cluster has replaced.
    """

    nonce: int
    cluster_id: str
    member: MemberState = field(name="claim")
    app: str = ""
    has_met: bool = False
    founders: dict[str, int] | None = None
    leads: SeedAddresses | None = None
    cluster_name: str = ""
    expects: tuple[str, ...] = ()
    is_asked: bool = False
    is_replaced: bool = False
    is_empty: bool = False
    succession: Succession | None = None


@message("gossip.joined", urgent=True)
class Joined(Struct, frozen=True):
    """Accepts a join, with the cluster's id and the sender's state (further parts follow as Sync).

    event_clock, query_clock: Lamport times of the latest user event and query. founders: as in Join.
    """

    nonce: int
    cluster_id: str
    states: list[MemberState] = field(name="claims")
    event_clock: int = 0
    query_clock: int = 0
    founders: dict[str, int] = {}


@message("gossip.join_refused", urgent=True)
class JoinRefused(Struct, frozen=True):
    """Refuses a join. code: one of the words above; reason: the line for people; cluster_id: the refusing server's."""

    nonce: int
    cluster_id: str
    code: str
    reason: str
    is_replaced: bool = False
    is_empty: bool = False
    succession: Succession | None = None
    """These three are as in Join."""


@message("gossip.muster", urgent=True)
class BootstrapStatus(Struct, frozen=True):
    """A founder's question to another server, or the answer to it. Both describe their sender (bootstrap.py).

    expect: how many founders the sender expects, or 0 if it was started only to join.
    ready: the id of the cluster that the sender is ready to found, or "".
    asked: the address to which the question was sent. The answer repeats it.
    app: what the state machine is called.
    addresses: the other founders that the sender knows, if it uses one DNS name for several servers. Otherwise None.
    level: the highest level (storage/levels.py) that the sender allows.
    peers: the sender's `--peer`s, as they were written.
    """

    expect: int
    member: MemberState = field(name="claim")
    ready: str
    asked: str
    is_answer: bool
    app: str = ""
    addresses: list[str] | None = None
    level: int = 1
    cluster_name: str = ""
    peers: tuple[str, ...] = ()


# --- between servers: names ---


@message("gossip.name_ask", urgent=True)
class NameAsk(Struct, frozen=True):
    """Asks which server holds a name, to resolve the sender's name conflict."""

    sequence: int
    name: str


@message("gossip.name_answer", urgent=True)
class NameAnswer(Struct, frozen=True):
    """Answers a NameAsk with the id of the live server that was first seen under the name, or "" if there is none."""

    sequence: int
    holder: str


@message("gossip.twin", urgent=True)
class SameId(Struct, frozen=True):
    """The sender has the receiver's id, and says how long it has been running. The younger of the two then stops."""

    ran_s: float
    is_answer: bool = False


BETWEEN_SERVERS: Final[tuple[type, ...]] = (
    Ping, Ack, Nack, Stranger, PingRequest, Gossip, CompareMembers, Sync, EventSync, QueryReply, QueryRelay,
    LeaveNotice, LeaveNoticeAck,
    Join, Joined, JoinRefused, BootstrapStatus, NameAsk, NameAnswer, SameId,
)  # fmt: skip
"""All gossip messages between servers.  `Swim` has a table of their handlers."""

# --- inside a server: questions and their answers ---


# A message that forbids unknown fields has the arguments of an operation
# (actors/edge/gateway/operations/operations.py): clients know its field names and defaults.


@message("gossip.members")
class MembersRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the members (answered by MembersView).  why: a name or an id whose timeline is wanted too."""

    why: str = ""


class TimelineEntry(Struct, frozen=True):
    """One step of how a member came to its status."""

    age_s: float
    event: str
    by: str
    detail: str


@message("gossip.members_view")
class MembersView(Struct, frozen=True):
    """All members, sorted by name. They include this server, whose id is `local`.

    `why` has the timelines that were asked for, by member id and with the oldest entry first.
    """

    members: list[GossipMember]
    local: str
    why: dict[str, list[TimelineEntry]] = field(default_factory=dict)
    pruned: list[GossipMember] = field(default_factory=list)
    """The servers that `force-leave --prune` has lately removed. They are no members, but Raft may still count them."""
    other_clusters: list[str] = field(default_factory=list)
    """A line for each other cluster that this server has met lately."""


@message("gossip.status", urgent=True)
class GossipStatusRequest(Struct, frozen=True):
    """How gossip is doing (an ask, answered by Json): health score, join state, counters."""


@message("gossip.rtt")
class RttRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """How far are two members apart (an ask)? By name or id; to: "" for this server.

    Answered by Json {"ok": True, "from", "to", "rtt_ms"}, or {"ok": False, "reason"}.
    """

    start: str
    to: str = ""


@message("gossip.rtts")
class RttsRequest(Struct, frozen=True):
    """Asks for the estimated RTT to each member with a known coordinate (answered by Json {id: ms})."""


@message("gossip.change_tags")
class ChangeTags(Struct, frozen=True, forbid_unknown_fields=True):
    """Set some of this server's own tags and remove others (an ask): all of it or nothing, and to disk first.

    Answered by Json {"ok": True, "name", "tags", "incarnation"}, or {"ok": False, "reason"}.
    """

    put: dict[str, str] = {}
    remove: list[str] = []


@message("gossip.join_peers")
class JoinPeers(Struct, frozen=True, forbid_unknown_fields=True):
    """Join the servers at these addresses (an ask).

    Answered by Json {"ok": whether any was joined, "reason", "joined": [addresses], "failed": {address: reason}}.
    """

    peers: list[str]


@message("gossip.leave")
class LeaveRequest(Struct, frozen=True):
    """Announce a leave (an ask, answered by Json {"ok": True, "phase", "acknowledged", "missing"}, lists of names).

    leaving: this server is about to leave. left: it is gone from here on, and gossip goes quiet. stay: it stays after
    all. Answered when all live members have acknowledged, or after leave_timeout_s.
    """

    phase: LeavePhase


@message("gossip.force_leave")
class ForceLeave(Struct, frozen=True, forbid_unknown_fields=True):
    """Declare that the failed member of this name or id has left (an ask).

    With `prune`, all members stop showing it, which also works for a member that has left already.
    Answered by Json {"ok": True, "id", "name", "status"}, or {"ok": False, "reason"}, as for a member that is alive.
    """

    name: str
    prune: bool = False


# --- inside a server: evidence and news ---


@message("gossip.suspect_dead", urgent=True)
class SuspectDead(Struct, frozen=True):
    """The links have evidence that the process at `address` is gone; reason: "connection refused"."""

    address: str
    reason: str


@message("gossip.member_stops", urgent=True)
class MemberStops(Struct, frozen=True):
    """A member has announced its stop in this incarnation, so its end is no cause for a warning."""

    id: str
    incarnation: int


@message("gossip.no_link")
class NoLink(Struct, frozen=True):
    """There is no link to `address`, for this reason.  That is no evidence of a failure."""

    address: str
    reason: str


@message("gossip.send_event", retry=False)
class SendEvent(Struct, frozen=True, forbid_unknown_fields=True):
    """Broadcast a user event (an ask, answered by Json {"ok": True, "ltime"} or {"ok": False, "reason"})."""

    name: str
    payload: bytes = b""
    coalesce: bool = True


@message("gossip.send_query", retry=False)
class SendQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Ask the members (an ask). timeout_s: 0 for the usual one. The fields are those of UserQuery.

    Answered by Json {"ok": True, "id", "timeout_s", "expected": [names]} or {"ok": False, "reason"}.
    """

    name: str
    payload: bytes = b""
    timeout_s: float = 0.0
    nodes: tuple[str, ...] = ()
    tags: dict[str, str] = {}
    ack: bool = True
    relays: int = 0


@message("gossip.answer_query", retry=False)
class AnswerQuery(Struct, frozen=True):
    """Answer a query that was heard. error: why there is no answer."""

    query: int
    payload: bytes
    error: str = ""


# --- effects: what the core wants done; the actor, or a simulator, carries them out in order ---


class Effect(Struct, frozen=True):
    """One thing to do. Those that are messages are told to other actors of this server as they are."""


class Heard(Effect, frozen=True):
    """News of a user event or a query, for the events actor."""


@message("gossip.member_changed", urgent=True, owed=True)
class MemberChanged(Effect, frozen=True):
    """A member joined or its status, name, address or tags changed. old_status: "" for a new one.

    forgotten: the member was reaped; it is in no view any more. reason: for the log.
    """

    member: GossipMember
    old_status: str
    forgotten: bool = False
    reason: str = ""


@message("events.user", retry=False)
class EventHeard(Heard, frozen=True):
    """A user event came to this server, for the first time."""

    event: UserEvent


@message("events.query", retry=False)
class QueryHeard(Heard, frozen=True):
    """A query has arrived that matches this server, which may answer it.  origin: the asking member's name."""

    query: UserQuery
    origin: str


@message("events.query_started", retry=False)
class QueryStarted(Heard, frozen=True):
    """This server asks the members something. expected: names of those who are to acknowledge it."""

    id: int
    timeout_s: float
    expected: list[str]


@message("events.query_reply", retry=False)
class QueryReplied(Heard, frozen=True):
    """The member of this name has acknowledged (`is_ack`) or answered a query of this server, as in `QueryReply`."""

    query: int
    member: str
    is_ack: bool
    payload: bytes
    error: str


@message("events.query_done", retry=False)
class QueryDone(Heard, frozen=True):
    """No more replies are waited for. missing: names of those who should have acknowledged the query."""

    query: int
    missing: list[str]


@message("raft.found", urgent=True)
class FoundCluster(Effect, frozen=True):
    """To Raft: this server, which had no cluster, begins this one with others; see bootstrap.py.

    voters: all of them, as (id, name, address). Answered with Json {"ok": bool}; the same again changes nothing.
    level: the highest that all of them have said they know.
    """

    cluster_id: str
    voters: list[tuple[str, str, str]]
    level: int = 1


@message("backups.may_found")
class MayFound(Effect, frozen=True):
    """To the actor `mark`: may this cluster be founded (an ask, answered by FoundingAnswer)?

    Every founder asks, with the same id, once all are ready. It asks again and again until the answer is yes, and with
    another id when the founders change.
    """

    cluster_id: str


@message("gossip.founding_answer")
class FoundingAnswer(Struct, frozen=True):
    """The answer to `MayFound`. `why_not` tells people why the founders have to wait, and is "" if they may found."""

    why_not: str = ""


@message("backups.read_mark")
class ReadLease(Effect, frozen=True):
    """Ask the actor `mark` which cluster owns the backup target, and pass its `LeaseOwner` to `Swim.lease_read`."""


@message("gossip.mark_owner")
class LeaseOwner(Struct, frozen=True):
    """The answer to `ReadLease`: what the ownership lease at the backup target says.

    ids: the id of the owning cluster and those of its servers. Empty without a lease, and None if it cannot be read.
    is_free: the ownership lease is free, and the target lets only one cluster take it.
    why_not: why this server must found no cluster on that target, whatever other founders have seen.
    replaced: the earlier owners after which another cluster has served.
    lasts_s: how long the ownership lease lasts without a renewal; 0 if it is released.
    """

    ids: list[str] | None = None
    is_free: bool = False
    why_not: str = ""
    replaced: tuple[str, ...] = ()
    lasts_s: float = 0.0


class Send(Effect, frozen=True):
    """Tell the gossip actor of the server at `address`. It may get lost."""

    address: str
    message: object


class StoreEffect(Effect, frozen=True):
    """The base of the effects that persist state for a restart."""


class StoreMember(StoreEffect, frozen=True):
    """Store what is known of this member for the next start: an address to try first. It may be written late."""

    member: MemberState


class DropMember(StoreEffect, frozen=True):
    """Delete this member from serf.db."""

    member_id: str


class StoreTags(StoreEffect, frozen=True):
    """Write down this server's tags soon: the cluster's name among them has changed."""

    tags: dict[str, str]


class StoreClock(StoreEffect, frozen=True):
    """Write down soon that Lamport times up to and including `upto` may have been used."""

    upto: int


class StoreEventClocks(StoreEffect, frozen=True):
    """Write down, without hurry, that user events and queries up to these Lamport times were heard. 0 is no change."""

    events: int = 0
    queries: int = 0


class ReserveIncarnations(Effect, frozen=True):
    """Write down that incarnations up to and including `upto` may have been used, then call `Swim.reserved`."""

    upto: int


@message("raft.adopt", urgent=True, owed=True)
class Adopt(Effect, frozen=True):
    """To Raft: this server, which had no cluster, belongs to this one from now on.

    raft.db must name the cluster as soon as it holds a vote or an entry. The links let members reach Raft only once
    the identity has the id, and gossip sends this in the same step. It is urgent, so none of their frames overtakes
    it, and owed, so a full mailbox takes it. A Raft that starts later reads the id from the identity.
    """

    cluster_id: str


class JoinDone(Effect, frozen=True):
    """One address that somebody asked to join has answered, or has not in time. reason: "" when it worked."""

    address: str
    reason: str


@message("gossip.look_elsewhere")
class LookElsewhere(Effect, frozen=True):
    """To the links: if this address is a DNS name, connect to another of the servers that it stands for."""

    address: str


class MetSuccessor(Effect, frozen=True):
    """A cluster of this deployment says that it has replaced others. The actor `mark` judges whether this is one."""

    succession: Succession


class LookUp(Effect, frozen=True):
    """Ask DNS for all addresses of this HOST:PORT, then call `Swim.resolved`, also after a failure."""

    name: str


class LeaveDone(Effect, frozen=True):
    """A phase of a leave has ended, because the members have acknowledged it or time is up. The lists hold names."""

    phase: LeavePhase
    acknowledged: list[str]
    missing: list[str]


class Note(Effect, frozen=True):
    """A line for the log."""

    level: int
    """As in the logging module: 20 info, 30 warning, 40 error."""
    text: str


class EndProcess(Effect, frozen=True):
    """This server cannot be a member as it is: end the process. reason: the line that says why, and what to do."""

    reason: str
