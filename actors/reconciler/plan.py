"""Chooses the next change of the Raft configuration, and gives a reason for the role of every server.

This is a pure core. On the leader, the reconciler (actor.py) calls `Planner.plan` with gossip's members and Raft's view
of the configuration, and asks Raft for the change in the resulting `Decision`. Each rule below is a generator of
`RuleOutcome`s. The reasons are what `raft peers` shows beside each server, such as "waiting: catching up, 900 entries
behind".

A pass makes at most one change. The first of these rules that has a change to make wins:

1. A server that has left, or is leaving, is removed at once. If it leaves because it is stopping, and the remaining
   servers would have no quorum, the silent voters lose their votes first.
2. A server whose address or name has changed is updated in place, and keeps its id.
3. A live member that is not in the configuration is added as a standby. If a server that is gone still has the member's
   address or name, that server is removed first. If there is no room, the standby that failed first is removed.
4. At most `--max-voters` servers vote, and standbys replace voters that are lost or stopping. Votes move until they are
   spread evenly over the zones (zones.py). While stores are in dispute, votes instead move until each side has a vote,
   because an operator can only keep the store of a server that can lead.
5. A dead server is removed only long after it has failed, because most servers return.
6. If no standby can replace a lost voter, the voter loses its vote anyway, as long as `--min-voters` voters remain.

A server is removed or loses its vote only if a majority of the voters is up both before and after the change. Neither
ever happens to the leader.

A server that answers but stores no entries counts as failing, like a silent server (actors/raft/core/stalled_peers.py).
That fault is invisible in an idle cluster. So before a vote changes, the voters on which the cluster will depend must
have stored an entry.

If Raft refuses a change, such as adding a 65th server, that change is tried again only when no other change is due.

The rules use these words for a server, most of which are methods of `ClusterView`:

- It is *failing* if the leader does not hear it, or if it stores no entries. Otherwise it is working. Only gossip says
  that it has failed.
- A *lost server* is a failing one that has been failing or failed for `lost_s`, or has become stale.
- It is *up* if it is working, and gossip does not even suspect it. Majorities are counted among the voters that are up.
- It is *healthy* if it is working, has caught up with the log, and gossip at worst suspects it. A standby is *fit* to
  vote once it has been healthy for long enough, and is neither suspected nor stopping.
- It is *dead* if it has been failed for `dead_s`, or is stale because neither gossip nor the leader has heard of it for
  a long time.
- A server that has announced its stop (stop_plan.py) may come back, unlike one that is leaving.

A *spare vote* is one without which the cluster survives as many failures, like the fourth of four. A vote moves to
another zone in two changes: a standby is promoted beyond the maximum, and then a voter is demoted.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from math import inf
from typing import NamedTuple

from attrs import define, field, frozen
from msgspec import Struct
from msgspec.structs import replace

from actors.config import OWNERSHIP_S, NodeConfig
from actors.gossip.member import GossipMember, MemberStatus
from actors.raft.core.configuration import SERVERS_MAX
from actors.raft.core.messages import Configure, RaftView, ServerView
from actors.reconciler.zones import evens_out, node_of, nodes_stand_in, vital_zones, zone_of
from transport.frozen_texts import ENOUGH_VOTERS

STALE_S = 60.0
"""How long a server of the configuration may be unknown to gossip and silent before it is stale."""
FAILED_STANDBYS_MAX = 8
"""This many failed standbys are kept.  The leader has links to each, and an autoscaler leaves ever more of them."""
LAG_ENTRIES_MAX = 250
"""A healthy server lacks at most this many committed entries."""
FRESH_LEADER_FACTOR = 1.1
"""A new leader cannot know how long a standby has been healthy. So it requires no stable time until it has led for this
many times `stable_s`, as in Consul's autopilot."""
STABILITY_WAIVED_BELOW_VOTERS = 3
"""With fewer voters than this, the cluster survives no failure, so a healthy standby gets its vote at once."""
RELAPSE_FACTOR = 4
"""Each time a server loses its vote to a stall again, its required stable time grows by this factor, up to an hour."""
VOTE_WAIT_S = 4.0
"""The shortest `vote_wait_s`."""
VOTE_WAIT_TIMEOUTS = 4
"""Within so many election timeouts, a leader is elected, has missed a dead voter, and has moved its vote."""
STALLED = "failed: it answers, but does not store entries"

_VOTER = "voter"
"""The reason for an ordinary voter. Any other rule's reason for the same server replaces it."""
_HOUR_S = 3600.0
_GONE = frozenset((MemberStatus.LEFT, MemberStatus.LEAVING))


class WaitReason(str):
    """A reason that ends soon by itself."""

    __slots__ = ()


class RefusalReason(str):
    """The reason why a change is not made although it is wanted.  Operators are warned of it."""

    __slots__ = ()


@frozen
class MembershipPolicy:
    """What an operator decides about the configuration.  The leader's policy counts; all servers should have the same.

    voters_max: at most so many servers vote.
    voters_min: no failed or stopping server loses its vote if fewer servers than this would vote then. The exception
        is a silent voter whose vote keeps a stopping server from leaving.
    stable_s: how long a standby must have been healthy before it gets a vote.
    lost_s: how long a voter must have failed, or been silent or stalled, before it loses its vote.
    dead_s: how long a server must have failed before it is removed; infinity for never.
    heard_s: a server that has not answered the leader for longer is not healthy.
    backs_up: whether there is a target for backups, and so a final backup when the quorum ends.
    vote_wait_s: how long a stopping server waits for a successor, or for the leader to change the votes.
    """

    voters_max: int
    stable_s: float
    voters_min: int = 3
    lost_s: float = 10.0
    dead_s: float = inf
    heard_s: float = 1.0
    backs_up: bool = False
    vote_wait_s: float = VOTE_WAIT_S

    @classmethod
    def of(cls, config: NodeConfig) -> MembershipPolicy:
        """The policy in a server's settings."""
        timing = config.raft_timing
        # With --auto-recover, a server that is cut off may restore the backups into a new cluster once the ownership
        # lease has expired. The old cluster pauses before then, but only while that server is in its configuration. So
        # a failed server is kept for at least the lease's expiry.
        kept_s = OWNERSHIP_S[config.timing_profile] if config.auto_recover else 0.0
        # The wait takes at most half of a long stop, because the server still has to leave or make the final backup.
        vote_wait_s = min(VOTE_WAIT_TIMEOUTS * timing.election_max_s, config.stop_timeout / 2)
        return cls(
            voters_max=config.max_voters,
            stable_s=timing.stable_s,
            voters_min=config.min_voters,
            lost_s=timing.lost_s,
            dead_s=max(config.dead_server_timeout or inf, kept_s),
            heard_s=timing.election_max_s,
            backs_up=bool(config.backup_to),
            vote_wait_s=max(vote_wait_s, VOTE_WAIT_S),
        )

    @property
    def stale_s(self) -> float:
        """How long a stale server is kept; infinity when dead servers are kept."""
        return inf if self.dead_s == inf else min(STALE_S, self.dead_s)

    def has_spare_vote(self, voters: int) -> bool:
        """Whether a vote can go at no cost: an even number of voters survives no more failures than one fewer."""
        return voters > self.voters_max or (voters % 2 == 0 and voters > self.voters_min)


def is_working(server: ServerView, within_s: float) -> bool:
    """Whether the server is not stalled, and has answered the leader in the last `within_s` seconds.

    A leader that is newer than that counts every server as heard.
    """
    return not server.is_stalled and server.heard_s_ago is not None and server.heard_s_ago <= within_s


def has_answered(server: ServerView, within_s: float) -> bool:
    """Whether the server works, and has certainly answered in the last `within_s` seconds.

    A new leader counts every server as heard. But a server's `match_index` stays 0 until it really answers that leader.
    """
    return bool(server.match_index) and is_working(server, within_s)


@define
class Observations:
    """When the leader first observed each condition, by server id, in seconds of its clock."""

    leading_since: float
    healthy_since: dict[str, float] = field(factory=dict)
    unknown_since: dict[str, float] = field(factory=dict)
    """Servers of the configuration that gossip does not know."""
    failing_since: dict[str, float] = field(factory=dict)
    stopping_since: dict[str, float] = field(factory=dict)
    probing_since: float = inf
    """Since when a change of the votes waits for disks to store something."""
    stalled_voters: set[str] = field(factory=set)
    """The voters that were stalled in the last pass."""
    stalls: Counter[tuple[str, int]] = field(factory=Counter)
    """How often a server has lost its vote to a stall, by id and incarnation: a restart may have fixed it."""


@frozen
class ClusterView:
    """The cluster in one pass: gossip's members beside Raft's configuration, and what follows from the two.

    A server is healthy as in Consul's autopilot: alive in gossip, heard from by the leader in its term, and with all
    but the last `LAG_ENTRIES_MAX` committed entries.
    """

    policy: MembershipPolicy
    now: float
    members: Mapping[str, GossipMember]
    view: RaftView
    observed: Observations
    stopping: Container[str]

    def remember(self) -> None:
        """Bring the observations up to date with this pass."""
        observed, servers = self.observed, self.view.servers
        healthy = [server for server in servers if not self.why_ill(server)]
        unknown = [server for server in servers if server.id not in self.members]
        observed.healthy_since = self._since(observed.healthy_since, healthy)
        observed.unknown_since = self._since(observed.unknown_since, unknown)
        observed.failing_since = self._since(observed.failing_since, filter(self.is_failing, servers))
        observed.stopping_since = self._since(observed.stopping_since, self.stopping_voters)
        for server in servers:
            if server.id in observed.stalled_voters and not server.voter:  # It has lost its vote since the last pass.
                observed.stalls[self._incarnation(server)] += 1
        observed.stalled_voters = {voter.id for voter in self.voters if voter.is_stalled}

    def _since(self, known: Mapping[str, float], servers: Iterable[ServerView]) -> dict[str, float]:
        """Since when each of these servers has met a condition. A server that is not in `known` has just begun to."""
        return {server.id: known.get(server.id, self.now) for server in servers}

    # --- one server ---

    def status(self, server_id: str) -> str | None:
        """A server's status in gossip; None when gossip does not know it."""
        member = self.members.get(server_id)
        return member.status if member else None

    def zone(self, server: ServerView) -> str:
        """The server's zone, or its machine if those stand in for zones (zones.py)."""
        member = self.members.get(server.id)
        return node_of(member) if node_of(member) and self.spreads_over_nodes else zone_of(member)

    def is_local(self, server: ServerView) -> bool:
        return server.id == self.view.local

    def is_alive(self, server: ServerView) -> bool:
        """Whether it is alive in gossip, or only suspected."""
        return self.status(server.id) in (MemberStatus.ALIVE, MemberStatus.SUSPECT)

    def has_failed(self, server: ServerView, for_s: float = 0.0) -> bool:
        """Whether it is failed in gossip, and has been for `for_s` seconds."""
        member = self.members.get(server.id)
        return member is not None and member.status == MemberStatus.FAILED and member.status_age_s >= for_s

    def why_ill(self, server: ServerView) -> str:
        """Why a server is not healthy; "" when it is."""
        if self.is_local(server):
            return ""
        if not self.is_alive(server):
            return "not alive"
        if server.is_stalled:
            return "it does not store entries"
        if server.match_index is None or not self._is_working(server):
            return "not heard from"
        # Match 0 means that it has acknowledged nothing, however near the commit index of a young cluster is.
        behind = self.view.commit_index - server.match_index
        if server.match_index == 0 or behind > LAG_ENTRIES_MAX:
            return f"catching up, {behind} entries behind"
        return ""

    def is_up(self, server: ServerView) -> bool:
        """Whether its vote can be counted on: a suspect may be dead; a leaving server votes until it is removed."""
        return self.is_local(server) or (
            self.status(server.id) in (MemberStatus.ALIVE, MemberStatus.LEAVING) and self._is_working(server)
        )

    def is_stale(self, server: ServerView) -> bool:
        """Whether neither gossip nor Raft has heard of it for long."""
        since = self.observed.unknown_since.get(server.id)
        stale_s = self.policy.stale_s
        if since is None or self.is_local(server) or self.now - since < stale_s:
            return False
        return server.heard_s_ago is None or server.heard_s_ago >= stale_s

    def is_failing(self, server: ServerView) -> bool:
        """Whether it is silent or stalled."""
        return not self.is_local(server) and not self._is_working(server)

    def is_lost(self, server: ServerView) -> bool:
        """Whether a voter should give up its vote.

        It must still be failing, because a server that has returned may answer the leader before gossip knows of it.
        """
        lost_s = self.policy.lost_s
        failing_s = self.now - self.observed.failing_since.get(server.id, self.now)
        return self.is_failing(server) and (
            failing_s >= lost_s or self.is_stale(server) or self.has_failed(server, lost_s)
        )

    def why_not_vote(self, server: ServerView) -> str:
        """Why a standby is not fit to vote yet; "" when it is."""
        if not self.is_alive(server):
            return "standby: not alive"
        if server.id in self.stopping:
            return "standby: it is stopping"
        if ill := self.why_ill(server):
            return WaitReason(f"waiting: {ill}")
        if self.status(server.id) == MemberStatus.SUSPECT:
            return WaitReason("waiting: suspected")
        stable_s = self.now - self.observed.healthy_since.get(server.id, self.now)
        needed_s = self._stable_s(server)
        if stable_s < needed_s:
            return WaitReason(f"waiting: stable for {stable_s:.1f} of {needed_s:g} s")
        return ""

    # --- all servers ---

    @property
    def voters(self) -> list[ServerView]:
        return [server for server in self.view.servers if server.voter]

    @property
    def stopping_voters(self) -> list[ServerView]:
        return [voter for voter in self.voters if voter.id in self.stopping]

    @property
    def spreads_over_nodes(self) -> bool:
        return nodes_stand_in([member for member in self.members.values() if member.status == MemberStatus.ALIVE])

    @property
    def votes_by_zone(self) -> Counter[str]:
        """The votes that can be counted on for some time."""
        return Counter(self.zone(voter) for voter in self.voters if self.is_up(voter) and voter.id not in self.stopping)

    @property
    def has_sides(self) -> bool:
        """Whether servers of the configuration oppose each other in a dispute."""
        return len({server.side for server in self.view.servers if server.side}) > 1

    def is_vote_of_side(self, server: ServerView) -> bool:
        """Whether the server is on a side of a dispute, and no other voter is on that side."""
        if not (self.has_sides and server.side > 0):
            return False
        return all(voter.side != server.side for voter in self.voters if voter != server)

    def doubtful_voters(self, standby: ServerView) -> list[ServerView]:
        """The voters that are not up, or have not answered since this standby became healthy.

        The standby may have been started to replace a voter whose death nobody has noticed yet.
        """
        since = self.observed.healthy_since[standby.id]
        return [voter for voter in self.voters if not self._has_answered(voter, since)]

    def why_needed(self, server: ServerView) -> str:
        """Why the cluster cannot do without this server or its vote; "" when it can.

        A majority of the voters has to be up now, and of those that stay (etcd's strict check).
        """
        if self.is_local(server):
            return "this server leads: transfer leadership first"
        if not server.voter:
            return ""
        voters = self.voters
        rest = [voter for voter in voters if voter.id != server.id]
        up, up_rest = sum(map(self.is_up, voters)), sum(map(self.is_up, rest))
        if up * 2 <= len(voters):
            return RefusalReason(f"refused: only {up} of the {len(voters)} voters are up")
        if up_rest * 2 <= len(rest):
            return RefusalReason(f"refused: only {up_rest} of the {len(rest)} remaining voters would be up")
        return ""

    def is_needed_despite_stop(self, server: ServerView) -> bool:
        """Whether this is a stopping voter, and no majority of the other voters has answered since its stop began.

        Earlier answers do not count, because a voter that was killed just before the stop still seems to be up.
        """
        since = self.observed.stopping_since.get(server.id)
        if since is None or self.is_local(server):
            return False
        rest = [voter for voter in self.voters if voter.id != server.id]
        return sum(self._has_answered(voter, since) for voter in rest) * 2 <= len(rest)

    def why_not_promote(self, standby: ServerView) -> str:
        """Why the cluster should not depend on one more vote, this server's; "" when it can."""
        votes = len(self.voters) + 1
        up = sum(map(self.is_up, self.voters)) + self.is_up(standby)
        return "" if up * 2 > votes else RefusalReason(f"refused: only {up} of the {votes} voters would be up")

    def changes_votes(self, change: Configure) -> bool:
        is_voter = any(voter.id == change.id for voter in self.voters)
        return change.kind == "promote" or (is_voter and change.kind in ("demote", "remove"))

    def unproven(self, change: Configure) -> list[ServerView]:
        """The servers that seem to be up, but have to store an entry before this change of the votes is made.

        A server is *proven* if it has stored an entry lately. A server that gains a vote has to be proven, and so does
        a majority of the voters after the change. A move between zones is in no hurry, and waits for all of them.
        """
        # An entry counts as proof if it was stored since the change began to wait, or shortly before.
        within_s = max(self.now - self.observed.probing_since, 0.0) + self.policy.heard_s
        # These are the voters after the change, which turns its own server from a voter into a standby, or back.
        after = [server for server in self.view.servers if server.voter != (server.id == change.id)]
        up = [*filter(self.is_up, after)]
        unproven = [server for server in up if server.stored_s_ago > within_s]
        # A promotion beyond the maximum is the first half of a move, unless it replaces a stopping voter.
        is_move = change.kind == "promote" and len(after) > self.policy.voters_max and not self.stopping_voters
        if is_move or (len(up) - len(unproven)) * 2 <= len(after):
            return unproven
        # A proven majority exists, so only the server that gains a vote can still hold the change up.
        return [server for server in unproven if server.id == change.id]

    def change(self, kind: str, server: ServerView) -> Configure:
        return Configure(kind, self.view.configuration_index, server.id, server.name, server.address)

    def _is_working(self, server: ServerView) -> bool:
        return is_working(server, self.policy.heard_s)

    def _has_answered(self, server: ServerView, since: float) -> bool:
        return self.is_local(server) or (self.is_up(server) and has_answered(server, self.now - since))

    def _stable_s(self, server: ServerView) -> float:
        """For how long a standby must have been healthy before it gets a vote."""
        is_fresh = self.now - self.observed.leading_since < FRESH_LEADER_FACTOR * self.policy.stable_s
        # The wait is waived under a new leader, while a stopping voter needs a replacement, and in a tiny cluster.
        if is_fresh or self.stopping_voters or len(self.voters) < STABILITY_WAIVED_BELOW_VOTERS:
            return 0.0
        # The first stall is forgiven. The limit on the exponent only keeps the power from overflowing.
        relapses = max(self.observed.stalls[self._incarnation(server)] - 1, 0)
        return min(self.policy.stable_s * float(RELAPSE_FACTOR ** min(relapses, 10)), _HOUR_S)

    def _incarnation(self, server: ServerView) -> tuple[str, int]:
        member = self.members.get(server.id)
        return server.id, member.incarnation if member else 0


class Decision(Struct, frozen=True):
    """What comes of a pass.

    change: the change to make, if any.
    reasons: why each server is where it is, by id.
    look_again: whether another change becomes due soon by itself.
    why: the reason of the change; `reasons` may hold an earlier refusal instead.
    needs_probe: whether a change waits for disks to store something, so that an idle leader should write.
    refused: the ids of the servers whose reason is a refusal.
    """

    change: Configure | None
    reasons: Mapping[str, str]
    look_again: bool
    why: str = ""
    needs_probe: bool = False
    refused: frozenset[str] = frozenset()


@define
class Planner:
    """Plans for one leadership; the next one gets a new planner."""

    policy: MembershipPolicy
    _observed: Observations | None = None
    _refused: dict[Configure, str] = field(factory=dict)
    """Changes that are due and that Raft has refused, with its reason, in the order of the latest refusals."""

    def plan(
        self, now: float, members: Iterable[GossipMember], view: RaftView, stopping: Container[str] = ()
    ) -> Decision:
        """Compare gossip's members and Raft's configuration.  stopping: the ids of servers that are about to end."""
        cluster = self._cluster(now, members, view, stopping)
        cluster.remember()
        # `due` has every change that a rule wants, most urgent first. The first that Raft has not refused is made.
        due, reasons = _apply_rules(cluster)
        needs_probe = _hold_unproven(cluster, due, reasons)
        refused = self._refused = self._still_due(due, view.configuration_index)
        untried = next((change for change in due if change not in refused), None)
        if untried is not None:
            reasons[untried.id] = due[untried]
        reasons |= {change.id: RefusalReason(f"refused: {why}") for change, why in refused.items()}
        look_again = untried is not None or any(isinstance(reason, WaitReason) for reason in reasons.values())
        change = untried or next(iter(refused), None)  # A refused change is tried again only if nothing else is due.
        why = "" if change is None else due[change]
        refused_ids = frozenset(server for server, reason in reasons.items() if isinstance(reason, RefusalReason))
        texts = {server: str(reason) for server, reason in reasons.items()}  # msgspec encodes no subclass of str
        # Raft takes no change until the previous one is committed, and the leader knows which voters answer.
        return Decision(change if view.is_settled else None, texts, look_again, why, needs_probe, refused_ids)

    def refused(self, change: Configure, why: str) -> None:
        """Note that Raft has refused a change. It goes to the end, so that refused changes are retried in turn."""
        self._refused.pop(change, None)
        self._refused[change] = why

    def why_not_remove(self, server: ServerView, members: Iterable[GossipMember], view: RaftView, now: float) -> str:
        """Why an operator cannot have this server removed; "" when it can be."""
        return str(self._cluster(now, members, view).why_needed(server))

    def _cluster(
        self, now: float, members: Iterable[GossipMember], view: RaftView, stopping: Container[str] = ()
    ) -> ClusterView:
        self._observed = self._observed or Observations(now)
        return ClusterView(self.policy, now, {member.id: member for member in members}, view, self._observed, stopping)

    def _still_due(self, due: Container[Configure], base_index: int) -> dict[Configure, str]:
        """The refused changes that a rule still wants.

        A change names the index of the configuration that it is based on. So an old refusal gets the present index, or
        it would not equal the same change in `due`.
        """
        refused = {replace(change, base_index=base_index): why for change, why in self._refused.items()}
        return {change: why for change, why in refused.items() if change in due}


class RuleOutcome(NamedTuple):
    """What a rule has to say about one server: a reason, and the change if one is due."""

    change: Configure | None
    server_id: str
    reason: str


Outcomes = Iterable[RuleOutcome]


def _no_change(server_id: str, reason: str) -> RuleOutcome:
    return RuleOutcome(None, server_id, reason)


def _due(change: Configure, reason: str) -> RuleOutcome:
    return RuleOutcome(change, change.id, reason)


def _apply_rules(cluster: ClusterView) -> tuple[dict[Configure, str], dict[str, str]]:
    """All changes that are due with their reasons, most urgent first, and a reason for each server by id."""
    due: dict[Configure, str] = {}
    reasons: dict[str, str] = {}
    for rule in (_departures, _updates, _additions, _votes, _dead_servers, _lost_votes):
        for change, server_id, reason in rule(cluster):
            if change is not None:
                due.setdefault(change, reason)
            if reasons.get(server_id, _VOTER) is _VOTER:  # The first rule that has a real reason gives it.
                reasons[server_id] = reason
    return due, reasons


def _hold_unproven(cluster: ClusterView, due: dict[Configure, str], reasons: dict[str, str]) -> bool:
    """Take all changes of the votes out of `due` if the first one depends on unproven servers; returns whether it did.

    The later changes wait too, so that they cannot overtake a more urgent one.
    """
    changes = [*filter(cluster.changes_votes, due)]
    unproven = cluster.unproven(changes[0]) if changes else []
    observed = cluster.observed
    observed.probing_since = min(observed.probing_since, cluster.now) if unproven else inf
    if unproven:
        for change in changes:
            del due[change]
            reasons[change.id] = WaitReason(f"waiting: {unproven[0].name} must first show that it can store entries")
    return bool(unproven)


def _departures(cluster: ClusterView) -> Outcomes:
    """Rule 1: remove the servers that have left or are leaving."""
    for server in cluster.view.servers:
        status = cluster.status(server.id)
        if status == MemberStatus.LEAVING and cluster.is_needed_despite_stop(server):
            yield from _demote_silent_voters(cluster, server)
        elif status in _GONE and not cluster.is_local(server):
            why = "removing: it has left" if status == MemberStatus.LEFT else "removing: it is leaving"
            yield _unless_needed(cluster, "remove", server, why)


def _demote_silent_voters(cluster: ClusterView, leaver: ServerView) -> Outcomes:
    """Take the votes of silent servers, even below `--min-voters`: the leaver ends soon, and the quorum with it."""
    yield _no_change(leaver.id, WaitReason("waiting: too few of the other voters have answered since it began to stop"))
    for voter in filter(cluster.is_failing, cluster.voters):
        yield _unless_needed(cluster, "demote", voter, f"demoting: it is down, and {leaver.name} has to leave")


def _updates(cluster: ClusterView) -> Outcomes:
    """Rule 2: take over new addresses and names."""
    view = cluster.view
    for server in view.servers:
        member = cluster.members.get(server.id)
        if member is None or member.status != MemberStatus.ALIVE:
            continue
        if (member.address, member.name) != (server.address, server.name):
            change = Configure("update", view.configuration_index, server.id, member.name, member.address)
            yield _due(change, f"updating: it is {member.name} at {member.address} now")


def _additions(cluster: ClusterView) -> Outcomes:
    """Rule 3: add the live members that the configuration lacks."""
    known = {server.id for server in cluster.view.servers}
    for member in sorted(cluster.members.values(), key=lambda member: member.id):
        if member.id not in known and member.status == MemberStatus.ALIVE:
            yield from _addition(cluster, member)


def _addition(cluster: ClusterView, member: GossipMember) -> Outcomes:
    """Add a member, or first remove a server that has its address, its name or the last free slot."""
    addition = Configure("add_standby", cluster.view.configuration_index, member.id, member.name, member.address)
    # `holder` has the member's address, and `namesake` has its name. A server that came back with an empty data
    # directory has a new id, so its old self is usually both.
    holder = next((server for server in cluster.view.servers if server.address == member.address), None)
    namesake = next((server for server in cluster.view.servers if server.name == member.name), None)
    for other, what in ((holder, "address"), (namesake, "name")):
        if other is not None and not cluster.is_alive(other) and not cluster.is_local(other):
            why = f"removing: its {what} now belongs to {member.id[:8]}"
            removal = _unless_needed(cluster, "remove", other, why)
            yield removal
            # If the removal is refused, the member can still be added under the same name, but not at the same address.
            if removal.change is not None or other is holder:
                why_wait = f"waiting: {other.name} must be removed first, because it had the same {what}"
                yield _no_change(member.id, WaitReason(why_wait))
                return
    if holder is not None:  # The loop has passed it over, so it is alive or is this leader.
        yield _no_change(
            member.id, RefusalReason(f"refused: {holder.name} is alive at the same address {member.address}")
        )
        return
    failed = [server for server in cluster.view.servers if not server.voter and cluster.has_failed(server)]
    if failed and len(cluster.view.servers) >= SERVERS_MAX:
        oldest = max(failed, key=lambda server: cluster.members[server.id].status_age_s)
        yield _due(cluster.change("remove", oldest), f"removing: it has failed, and {member.name} needs its place")
    else:
        yield _due(addition, "joined: adding as standby")


def _votes(cluster: ClusterView) -> Outcomes:
    """Rule 4: the promotion or demotion that is due, and why each server votes or does not. These are the cases:

    1. A spare vote is taken at once from a voter that is stopping.  If its stop would end the quorum, silent voters
       lose their votes first, down to `--min-voters`.
    2. If too many vote, one is demoted, one that is not up before others, else one of the zone with the most votes.
       The only vote of a side in a dispute goes last.
    3. If a voter is lost and a standby is fit to vote, the lost one is demoted first: a dead voter only makes the
       majority larger.  An even number of voters up to `--min-voters` gets the standby in addition, which makes it odd.
    4. While a voter is in doubt but is not lost yet, a standby that may have to replace it waits.
    5. Otherwise a standby that is fit gets a vote, up to the maximum.  While a voter is stopping, one more may vote,
       which makes that voter's vote a spare one.  The zone with the fewest votes comes first.
    6. If all voters are up and the zones are uneven, a standby gets one vote more than the maximum, and case 2 ends the
       move.  In this order the cluster survives as much on the way as before.  In a dispute such a move is made only
       for a side without a vote.

    A demoted server keeps its log and is a standby from then on.
    """
    voters = cluster.voters
    yield from _surplus(cluster, voters)
    yield from _standbys(cluster, voters)
    for voter in voters:
        yield _no_change(voter.id, STALLED if voter.is_stalled and cluster.is_alive(voter) else _VOTER)


def _surplus(cluster: ClusterView, voters: list[ServerView]) -> Outcomes:
    """The demotions of voters that are too many: cases 1 and 2 of `_votes`."""
    policy = cluster.policy
    others = [voter for voter in voters if not cluster.is_local(voter)]
    staying = [voter for voter in voters if cluster.is_up(voter) and voter.id not in cluster.stopping]
    # The stop would leave no majority. With fewer voters, those that stay may be one again.
    if cluster.stopping_voters and len(voters) > policy.voters_min and len(staying) * 2 <= len(voters):
        for voter in filter(cluster.is_failing, voters):
            yield _unless_needed(cluster, "demote", voter, "demoting: it is down, and a stop would end the quorum")
    if policy.has_spare_vote(len(voters)):
        for voter in others:
            if voter.id in cluster.stopping:
                yield _unless_needed(cluster, "demote", voter, "demoting: it is stopping")
    # While a voter is stopping, one more than the maximum may vote, so that its replacement is promoted first.
    if len(voters) > policy.voters_max + bool(cluster.stopping_voters):
        votes = cluster.votes_by_zone
        # `min` prefers a voter that is not up, and then one that is not the only vote of its side. Among equals it
        # takes the first in this order: the zone with the most votes, and then the shortest log.
        others.sort(key=lambda voter: (-votes[cluster.zone(voter)], voter.match_index or 0, voter.id))
        least_needed = min(others, key=lambda voter: (cluster.is_up(voter), cluster.is_vote_of_side(voter)))
        why = f"demoting: there are {len(voters)} voters (--max-voters {policy.voters_max})"
        yield _unless_needed(cluster, "demote", least_needed, why)


def _standbys(cluster: ClusterView, voters: list[ServerView]) -> Outcomes:
    """The next step towards a vote for one standby, and a reason for each standby: cases 3 to 6 of `_votes`."""
    standbys = [server for server in cluster.view.servers if not server.voter]
    votes = cluster.votes_by_zone
    standbys.sort(key=lambda standby: votes[cluster.zone(standby)])
    obstacles = {standby.id: cluster.why_not_vote(standby) for standby in standbys}
    fit = [standby for standby in standbys if not obstacles[standby.id]]
    voters_max = cluster.policy.voters_max
    is_full = len(voters) >= voters_max + bool(cluster.stopping_voters)
    if fit and len(voters) <= voters_max:  # Above the maximum, a voter has to be demoted first.
        yield from _candidate(cluster, fit[0], is_full=is_full)
    for standby in standbys:
        if not cluster.is_alive(standby):
            continue  # `_dead_servers` and `_departures` give its reason
        if standby.is_stalled:
            yield _no_change(standby.id, STALLED)
        elif is_full and _is_move_due(cluster, standby):
            yield _move(cluster, standby, obstacles[standby.id])
        elif is_full:
            yield _no_change(standby.id, f"{ENOUGH_VOTERS.format(len(voters))} (--max-voters {voters_max})")
        else:
            why = obstacles[standby.id] or WaitReason("waiting: other servers are promoted or demoted first")
            yield _no_change(standby.id, why)


def _is_move_due(cluster: ClusterView, standby: ServerView) -> bool:
    """Whether this standby should take a vote from another zone or side.  Failures and departures come first."""
    votes = cluster.votes_by_zone
    # There are exactly `voters_max` voters, and each of them is up and is not stopping.
    is_at_rest = votes.total() == len(cluster.voters) == cluster.policy.voters_max
    is_leaving = any(cluster.status(voter.id) in _GONE for voter in cluster.voters)
    if not is_at_rest or is_leaving:
        return False
    if cluster.has_sides:
        # The standby's side has no vote, and some voter can give up its vote without leaving its own side with none.
        others = [voter for voter in cluster.voters if not cluster.is_local(voter)]
        return cluster.is_vote_of_side(standby) and not all(map(cluster.is_vote_of_side, others))
    # Between machines, a vote moves only if the loss of one machine would end the quorum. A rollout's new pods often
    # run on new machines, so needless moves would give a bad release a majority.
    if cluster.spreads_over_nodes and not vital_zones(votes.elements(), len(cluster.voters)):
        return False
    return evens_out(votes, cluster.zone(standby))


def _move(cluster: ClusterView, standby: ServerView, obstacle: str) -> RuleOutcome:
    """The first half of a move between zones or sides."""
    if obstacle:
        return _no_change(standby.id, obstacle)
    over = "the sides of the dispute" if cluster.has_sides else "the zones"
    if doubtful := cluster.doubtful_voters(standby):
        why = f"waiting: votes will be spread over {over} once {doubtful[0].name} has answered"
        return _no_change(standby.id, WaitReason(why))
    return _due(cluster.change("promote", standby), f"promoting: it spreads the votes over {over}")


def _candidate(cluster: ClusterView, standby: ServerView, *, is_full: bool) -> Outcomes:
    """The next step to a vote for a standby that is fit. `is_full` says that no further server may vote.

    With at most five voters, for example:

    - Of three voters, one is lost. It is demoted, and a later pass promotes the standby.
    - Of three voters, one has just gone silent. The standby waits to see whether it has to replace that voter.
    - Three voters answer. The standby becomes the fourth.
    - Of five voters, none is lost or in doubt. This yields nothing, and `_standbys` gives the reason.
    """
    voters = cluster.voters
    # The standby takes a lost voter's vote, unless one more vote is wanted anyway to make an even number odd.
    replaces = is_full or len(voters) % 2 == 1 or cluster.policy.has_spare_vote(len(voters))
    # A stopping voter cannot wait for a silent one to come back.
    lost = [*filter(cluster.is_failing if cluster.stopping_voters else cluster.is_lost, voters)]
    # Voters that may soon be lost. The standby waits for them, and a cluster that is not full is stricter, because it
    # would otherwise promote the standby in addition.
    failed = [voter for voter in voters if cluster.has_failed(voter) or voter.is_stalled]
    doubtful = failed if is_full else cluster.doubtful_voters(standby)
    if lost and replaces:
        why = f"demoting: it has failed, and {standby.name} can take its vote"
        yield _unless_needed(cluster, "demote", lost[0], why)
    elif not is_full and (refusal := cluster.why_not_promote(standby)):
        yield _no_change(standby.id, refusal)
    elif doubtful and replaces:
        why = f"waiting: will take over the vote of {doubtful[0].name} if that server does not come back"
        yield _no_change(standby.id, WaitReason(why))
    elif not is_full:
        yield _due(cluster.change("promote", standby), "promoting: healthy and stable")


def _dead_servers(cluster: ClusterView) -> Outcomes:
    """Rule 5: the removals of dead servers that are due, and why others are kept.

    Stale servers go first, and within each group those without a vote, since nothing depends on them. A voter is only
    removed while `--min-voters` still vote then, and never one of two, because a cluster that loses its servers one by
    one must not shrink with them to none (consul#5922). If too many standbys have failed, the oldest goes early.
    """
    dead_s = cluster.policy.dead_s
    kept = "kept" if dead_s == inf else f"kept for {_span(dead_s)} (--dead-server-timeout)"
    others = [server for server in cluster.view.servers if not cluster.is_local(server)]
    dead = [server for server in others if cluster.is_stale(server) or cluster.has_failed(server, dead_s)]
    for server in sorted(dead, key=lambda server: (not cluster.is_stale(server), server.voter)):
        refusal = _why_keep(cluster, server)
        what = "gossip has not heard of it" if cluster.is_stale(server) else f"failed for {_span(dead_s)}"
        if refusal:
            yield _no_change(server.id, refusal)
        else:
            yield _due(cluster.change("remove", server), f"removing: {what}")
    lost = [server for server in others if not server.voter and cluster.has_failed(server, cluster.policy.lost_s)]
    if len(lost) > FAILED_STANDBYS_MAX and dead_s != inf:
        oldest = max(lost, key=lambda server: cluster.members[server.id].status_age_s)
        yield _due(cluster.change("remove", oldest), f"removing: it was the first of {len(lost)} standbys to fail")
    for server in others:
        if cluster.has_failed(server):
            yield _no_change(server.id, f"failed: {kept}, because it is expected to return")
        elif server.id not in cluster.members:
            yield _no_change(server.id, "kept, although gossip does not know it")


def _why_keep(cluster: ClusterView, server: ServerView) -> str:
    """Why a dead server must stay in the configuration, or ""."""
    voters = len(cluster.voters)
    if not server.voter:
        return ""
    if voters - 1 < cluster.policy.voters_min:
        return (
            f"dead: kept, because only {voters} servers vote and removing it would leave too few (--min-voters "
            f"{cluster.policy.voters_min})"
        )
    if voters <= 2:
        return f"dead: kept, because one of {voters} voters is not a minority"
    return cluster.why_needed(server)


def _lost_votes(cluster: ClusterView) -> Outcomes:
    """Rule 6: demote the voters that only make the majority larger. A spare vote goes as soon as its server fails."""
    voters = cluster.voters
    if len(voters) <= cluster.policy.voters_min:
        return
    is_spare = cluster.policy.has_spare_vote(len(voters))
    for voter in filter(cluster.is_failing, voters):
        if cluster.is_lost(voter) or (is_spare and cluster.has_failed(voter)):
            yield _unless_needed(cluster, "demote", voter, "demoting: it is down, and may vote again when it is back")


def _unless_needed(cluster: ClusterView, kind: str, server: ServerView, why: str) -> RuleOutcome:
    """Propose to remove or demote a server, unless the cluster cannot do without it."""
    if refusal := cluster.why_needed(server):
        return _no_change(server.id, refusal)
    return _due(cluster.change(kind, server), why)


def _span(seconds: float) -> str:
    return f"{seconds / _HOUR_S:g} h" if seconds >= _HOUR_S else f"{seconds:g} s"
