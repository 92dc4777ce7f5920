"""Starting one cluster together: ``--bootstrap-expect N``, for N equal servers that have no data.

Meanwhile the `Joiner` asks every peer whether it has a cluster already; a server that is let in starts none. How one
set of servers never makes two clusters:

1. A server takes part with exactly the servers that its ``--peer``s lead to, and itself. That is its *set*, and it
   follows from its command line. While one of them does not answer, or they are not N, it does nothing.
2. It says that it is ready for its set only when every member has answered that it takes part too, and expects as many,
   and no member of a living cluster has called it by `listen_s` after that (second_cluster.py). A server that was
   called joins the caller's cluster, and is never ready.
3. It founds only when every member has said that it is ready for the very same set. So no two sets that are founded
   share a server, whatever peers each names: a server is ready for one set alone.
4. What is founded follows from the set alone: the cluster's id is a digest of its members' ids, names and addresses,
   and the first configuration is the set, all of them voters. Members found it each for itself, or join by one that
   has, and it comes to the same. Nothing is served before a majority of them has: that is Raft's election.

So a network that is split starts nothing, and a member that is replaced by a new one at its address makes a new set:
the old one, if somebody founded it, has no majority that could ever agree to anything. Two groups that do not name
each other at all are two clusters, as they were told; when they meet they stay two, and say so.
"""

from __future__ import annotations

from hashlib import blake2b
from math import inf
from typing import TYPE_CHECKING

from actors.gossip.context import INFO, WARNING
from actors.gossip.member import ADDRESS_CHARS_MAX, ID_CHARS_MAX, Claim, claim_error
from actors.gossip.messages import BootstrapStatus, FoundCluster
from transport.util.text import escaped, shortened

if TYPE_CHECKING:
    from collections.abc import Iterable

    from actors.gossip.context import Shared, Source, Wanted
    from actors.gossip.join import Joiner
    from actors.gossip.messages import Join

CALLERS_MAX = 64
_ID_BYTES = 8
_READY_CHARS = 2 * _ID_BYTES


class Bootstrap:
    """One server's part in founding a cluster, if it expects others (`Wanted.expect`)."""

    def __init__(self, shared: Shared, wanted: Wanted, joiner: Joiner) -> None:
        self._shared = shared
        self._joiner = joiner
        self._has_key = wanted.has_key
        self._expect = wanted.expect
        self._peers: dict[str, str] = {}
        """Address as it was named to the id that answered from there, "" for nobody yet."""
        self._heard: dict[str, BootstrapStatus] = {}
        """By id, of those that have answered as peers: an answer comes first, then their questions count as well."""
        self._callers: dict[str, str] = {}
        """The members of living clusters that have called: address to cluster id."""
        self._planned = ""
        """The cluster that its set would found; "" while the set is not complete."""
        self._listens_until = inf
        self._ready = ""
        """The cluster that this server is ready to found, or has founded."""
        self._next_at = inf
        self._warns_at = inf
        """The time after which too many named servers are an error."""

    def begin(self, now: float, peers: Iterable[str]) -> None:
        if self._expect:
            own = self._shared.roster.own.address
            self._peers = {peer: "" for peer in peers if peer != own}
            self._next_at = now

    # --- time ---

    @property
    def _is_on(self) -> bool:
        return self._expect > 0 and not self._shared.cluster_id

    def next_deadline(self) -> float:
        return min(self._next_at, self._listens_until) if self._is_on else inf

    def tick(self, now: float) -> None:
        """Ask everybody again: a message may be lost, and a server may be another one by now."""
        if self._is_on and now >= self._listens_until:
            self._listens_until = inf
            self._consider(now)
        if self._is_on and now >= self._next_at:
            self._ask(now)

    def _ask(self, now: float) -> None:
        self._next_at = now + self._shared.config.join_timeout_s
        for peer in self._peers:
            self._shared.send(peer, self._status(peer, is_answer=False))

    def _status(self, asked: str, *, is_answer: bool) -> BootstrapStatus:
        return BootstrapStatus(
            self._expect, self._shared.roster.own, self._ready, asked, is_answer, self._shared.config.app
        )

    # --- messages ---

    def on_status(self, now: float, source: Source, status: BootstrapStatus) -> None:
        claim, own = status.claim, self._shared.roster.own
        is_sound = len(status.ready) in (0, _READY_CHARS) and len(status.asked) <= ADDRESS_CHARS_MAX
        if not is_sound or claim_error(claim) or claim.id != source.id:
            self._shared.counts["ignored messages"] += 1
            return
        if claim.id == own.id:
            # A peer that is this server by another name.
            self._peers.pop(status.asked, None)
        elif self._shared.cluster_id in ("", self._ready):
            # A server that has founded goes on answering, for those that have not heard that all are ready.
            if not status.is_answer:
                self._shared.send(source.address, self._status(status.asked, is_answer=True))
            self._hear(status)
        if self._is_on:
            self._consider(now)

    def on_call(self, now: float, source: Source, join: Join) -> None:
        """A server asks to meet this one. If it has a cluster, this one founds none, even if it never hears more."""
        if not self._is_on or join.cluster_id in ("", self._ready) or not self._is_meant(source, join):
            return
        if source.address not in self._callers and len(self._callers) < CALLERS_MAX:
            cluster_id = self._callers[source.address] = escaped(join.cluster_id[:ID_CHARS_MAX])
            self._shared.note(INFO, f"{join.claim.name} has called: joining its cluster {cluster_id}, starting none")
            self._joiner.call_back(now, source.address, source.id)
            self._consider(now)

    def _is_meant(self, source: Source, join: Join) -> bool:
        """Whether the caller's cluster is one for this server.

        The key says so. Without keys, the caller may just look for a member that had this port before. Then it has to
        know another one of the founders too, unless its release cannot tell.
        """
        claim = join.claim
        if claim_error(claim) or claim.id != source.id or join.app != self._shared.config.app:
            return False
        return self._has_key or join.founders is None or any(peer in join.founders for peer in self._peers)

    def _hear(self, status: BootstrapStatus) -> None:
        claim = status.claim
        if status.app != self._shared.config.app:
            self._shared.note_once(
                WARNING,
                f"{claim.name} at {claim.address} runs the app {shortened(status.app)}, and this server runs "
                f"{self._shared.config.app}: no cluster is started; give all the same --app",
            )
            return
        if status.is_answer and status.asked in self._peers:
            self._peers[status.asked] = claim.id
        if claim.id in self._peers.values():
            self._heard[claim.id] = status
        if self._is_on and status.expect != self._expect:
            other = f"expects {status.expect} servers" if status.expect else "was started without --bootstrap-expect,"
            self._shared.note_once(
                WARNING,
                f"{claim.name} at {claim.address} {other} and this server expects {self._expect}: no cluster is "
                "started; give all the same --bootstrap-expect",
            )

    # --- the decision ---

    def _consider(self, now: float) -> None:
        members = [] if self._callers else self._set(now)
        planned = _cluster_id(members) if members else ""
        if planned != self._planned:
            # From here on, not from the start: names and routes that lead founders to each other lead callers here too.
            self._planned = planned
            self._listens_until = now + self._shared.config.listen_s if planned else inf
        ready = planned if self._listens_until == inf else ""
        if ready != self._ready:
            self._ready = ready
            self._ask(now)
        others = [member for member in members if member.id != self._shared.roster.own_id]
        if ready and all(self._heard[other.id].ready == ready for other in others):
            names = ", ".join(member.name for member in members)
            self._shared.note(INFO, f"all {self._expect} servers are ready ({names}): starting cluster {ready}")
            self._shared.cluster_id = ready
            self._shared.out.append(FoundCluster(ready, [(one.id, one.name, one.address) for one in members]))

    def _set(self, now: float) -> list[Claim]:
        """This server and all that its peers lead to, by id; empty while one is missing."""
        heard = [self._heard.get(member_id) for member_id in dict.fromkeys(self._peers.values())]
        if any(status is None or status.expect != self._expect for status in heard):
            return []
        members = [self._shared.roster.own, *(status.claim for status in heard if status is not None)]
        if len(members) != self._expect:
            self._warn_of_count(now, len(members))
            return []
        for what, values in (("name", [m.name for m in members]), ("address", [m.address for m in members])):
            twice = next((value for value in values if values.count(value) > 1), None)
            if twice is not None:
                self._shared.note_once(WARNING, f"two servers have the {what} {twice}: no cluster is started")
                return []
        return sorted(members, key=lambda member: member.id)

    def _warn_of_count(self, now: float, named: int) -> None:
        """Say that the set has the wrong size, unless the peers found a cluster that this server can join."""
        if any(status.ready for status in self._heard.values()):
            return
        if named > self._expect:
            # The peers may be the founders.  They find each other and listen before they are ready.
            config = self._shared.config
            self._warns_at = min(self._warns_at, now + 2 * (config.listen_s + config.join_timeout_s))
            if now < self._warns_at:
                return
        self._shared.note_once(
            WARNING,
            f"{named} servers are named and {self._expect} are expected: no cluster is started; "
            "name exactly those that are to start it, or give them the right --bootstrap-expect",
        )

    # --- what can be asked ---

    def missing(self) -> list[str]:
        """Describe what this server waits for, one line per peer."""
        if not self._is_on:
            return []
        if self._callers:
            return [f"{address}: has called, so its cluster {id_} is joined" for address, id_ in self._callers.items()]
        return [f"{peer}: {self._want(member_id)}" for peer, member_id in self._peers.items()]

    def _want(self, member_id: str) -> str:
        status = self._heard.get(member_id)
        if status is None:
            return "no answer yet"
        if status.expect != self._expect:
            return f"expects {status.expect} servers, not {self._expect}"
        if self._listens_until != inf:
            return "listens for a cluster that exists already"
        return "is ready" if status.ready and status.ready == self._ready else "waits for others"


def _cluster_id(members: Iterable[Claim]) -> str:
    text = "\n".join(f"{member.id}\t{member.name}\t{member.address}" for member in members)
    return blake2b(text.encode(), digest_size=_ID_BYTES).hexdigest()
