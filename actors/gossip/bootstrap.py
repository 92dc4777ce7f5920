"""Lets N or more empty servers with the same settings found one cluster together (``--bootstrap-expect N``).

Meanwhile, the `Joiner` asks every peer whether it already has a cluster. A server that can join does not found one.

1. A server's *set* consists of the server itself and the servers at all addresses of its ``--peer``s. A DNS name stands
   for all of its addresses. Founders that use such a name also add the addresses that other founders know, and every
   founder that contacts them. In this way, hosts with different DNS answers arrive at the same set. They keep an
   address until nobody lists it any more and it is silent.
2. A server plans a cluster only while every name has an address, every address answers as a founder with the same N,
   and the set has at least N servers. An address that is silent or refuses connections may belong to a member of a
   running cluster that is cut off or restarting. So such an address is left out only while the ownership lease is free,
   at a target that lets only one cluster take the lease. The same applies to a name that has no address while another
   peer has one, because that name's host may have been deleted.
3. A server declares itself ready when its plan has been unchanged for `listen_s`, DNS has confirmed each name since the
   plan was made, and no member of a cluster has called (second_cluster.py). A server that was called joins the caller's
   cluster if its own peers or its target's ownership lease show that both belong to the same deployment
   (same_deployment.py). It ignores a caller from another deployment, and waits as long as it cannot tell.
4. A server founds the cluster when every member of the set is ready for exactly the same set. If there is a backup
   target, the server also needs the target's permission for this particular cluster (`MayFound`). Only one cluster at a
   time gets that permission.
5. The new cluster depends only on the set. Its id is a digest of the members' ids, names and addresses, and its first
   configuration has all members of the set as voters. So the result is the same whether a member founds the cluster
   itself or joins a member that has done so. The cluster serves only after a majority has done either, because Raft has
   to elect a leader first.

To see why these rules produce only one cluster, suppose that a cluster X exists, and that a set Y is founded. By rule
4, each member of Y was ready for Y, and so had no cluster. By rule 2, every address that a member of Y knew was
answered by a member of Y. So no member of Y had a name that led to a server of X, whether that server was up or down.
And by rule 3, no server of X whose peers lead to Y's members reached any of them while they listened. If an address was
left out, the ownership lease decides instead.

The argument also holds if X is being founded at the same moment. A server that gives up its plan for X keeps X's
members in its set as long as they answer or are listed. A server that has founded X answers "ready for X" forever,
which prevents Y. Replacements and crash loops change the set, but that only makes the founders listen again.

One case remains: N empty servers know of no other server, and no other server reaches them for `listen_s`. Only a
backup target can tell them that this is not a first start. Without a target they found a cluster, and the two clusters
report each other when they meet.

The actor `mark` reads the ownership lease for this module. The code has these further words:

- A *seed* is an address from which a founder has to answer.
- A caller is *intended* if this server should join that cluster. This server then follows it: it asks to join, and
  founds nothing.
- The *gate* is the target's permission of rule 4. It applies only to a server with a backup target.
- A silent seed, or a name without an address, is *passed* if rule 2 allows leaving it out.
- `Joiner` (join.py) asks peers to let this server in. Durations such as `listen_s` are settings (config.py).
"""

from hashlib import blake2b
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from actors.gossip.cluster_name import differ, is_sound, present
from actors.gossip.context import INFO, WARNING
from actors.gossip.member import ADDRESS_CHARS_MAX, ID_CHARS_MAX, MemberState, state_error
from actors.gossip.messages import BootstrapStatus, FoundCluster, MayFound, ReadLease
from actors.gossip.same_deployment import DeploymentCheck, PeerMatch
from storage.levels import allowed_level
from transport.util.text import escaped, shortened

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from actors.gossip.context import GossipState, Source, Wanted
    from actors.gossip.join import Joiner
    from actors.gossip.messages import Join, LeaseOwner
    from actors.gossip.peer_names import PeerNames
    from actors.gossip.second_cluster import FounderCalls

QUIET_S: Final = 120.0
"""For so long a missing founder is no reason for a warning, because a person may be starting them one by one."""
VIRTUAL_QUIET_S: Final = 30.0
"""A name that seems to have a virtual address is reported sooner, because waiting may not help."""
CALLERS_MAX = 64
FOUNDERS_MAX: Final = 64
"""As many as Raft's configuration holds."""
SEEDS_MAX: Final = 4 * FOUNDERS_MAX
_ID_BYTES = 8
_READY_CHARS = 2 * _ID_BYTES
_DEAD_ADDRESS = (
    "no answer yet; it may belong to an existing cluster, so the founders wait until it answers or is removed from "
    "the DNS name"
)
_VIRTUAL_ADDRESS = (
    "which is not the address of any server that has answered. If it is a virtual address, such as that of a load "
    "balancer or of a Kubernetes service, the founders may never meet. Give --peer a name that lists every server, "
    "such as a headless service or Swarm's tasks.SERVICE"
)
_SAME_LIST = (
    "all founders need the same --peer options, so restart each server whose list is outdated with the new list"
)
_REACH_OWNER = "if that cluster is still running, let this server reach it with --peer"
_SHOWN_PEERS_CHARS = 200
_NOT_INTENDED = "has invited this server, but is ignored because this server's peers do not lead to its cluster"
_IN_DOUBT = (
    "which may be an unrelated cluster that used to have this address. The founders wait until DNS or the backup "
    "target settles the question. To join that cluster, run `join` with its address; to stay separate, give each "
    "cluster its own --cluster-name or --backup-to"
)


class _Seed(Struct):
    """An address from which a founder has to answer."""

    first_named_at: float
    """When this server first learned of the address."""
    named_at: float
    """When this server's peers or another founder last gave it."""
    peer: str = ""
    """The `--peer` of this server that resolves to the address at present, or "" if none does."""
    member_id: str = ""
    """The id of the founder that has last answered from this address."""
    answered_at: float = -inf


class _HeardJoin(Struct, frozen=True):
    """A call from a member of an existing cluster."""

    join: Join
    called_at: float
    is_from_peer: bool
    """Whether this server's own peers led to the caller's address at the time of the call. If they lead there only
    later, the address may have passed to another server."""

    @property
    def cluster_id(self) -> str:
        return escaped(self.join.cluster_id[:ID_CHARS_MAX])


class Bootstrap:
    """One server's part in founding a cluster, if it expects others (`Wanted.expect`).

    Founders send each other a `BootstrapStatus` again and again. After every event, `_consider` works out anew how far
    this server has come. It sets `_planned` once the set is complete, copies that to `_ready` after the time for
    listening, and sets `_gate` while the target's permission is awaited. If the set changes, all of that begins again.
    """

    def __init__(
        self, shared: GossipState, wanted: Wanted, joiner: Joiner, calls: FounderCalls, names: PeerNames
    ) -> None:
        self._shared = shared
        self._config = shared.config
        self._joiner = joiner
        self._calls = calls
        self._names = names
        self._deployment = DeploymentCheck(shared, wanted, names)
        self._is_gated = wanted.is_gated
        self._expect = wanted.expect
        self._peers = [peer for peer in dict.fromkeys(wanted.peers) if peer != shared.members.own.address]
        self._goes_by_name = len(self._peers) < wanted.expect - 1
        """Whether one of the peers is a DNS name for several servers, so that founders have to share the addresses they
        know. Otherwise the peers list the founders one by one, and the set is exactly that list."""
        self._seeds: dict[str, _Seed] = {}
        """The seeds by address."""
        self._heard: dict[str, BootstrapStatus] = {}
        """The latest status of each founder, by id. A founder is listed only after it has answered at a seed. From then
        on, the status in its own questions counts too."""
        self._callers: dict[str, _HeardJoin] = {}
        """The members of living clusters that have called and are followed, by address."""
        self._calls_heard: dict[str, _HeardJoin] = {}
        """The latest calls that are not followed, by address. `_weigh_calls` moves a call to `_callers` once it is
        intended."""
        self._doubts: list[str] = []
        """A line for each caller that may or may not be intended. Any such line holds the founding back."""
        self._other_list = -inf, ""
        """When a founder with another list of peers was last heard, and the line that says so."""
        self._lease_lasts_s = 0.0
        """How long the ownership lease lasts without a renewal."""
        self._owner: list[str] | None = None
        """The ids in the target's ownership lease; None until that has been read."""
        self._replaced: tuple[str, ...] = ()
        """The ids of the target's earlier owners, after which another cluster has served."""
        self._is_lease_free = False
        """Whether nobody holds the ownership lease, at a target that lets only one cluster take it (rule 2)."""
        self._objection = ""
        """Why this server must not found a cluster at its target, or "". With an objection, this server is never
        ready, which holds the other founders back too."""
        self._is_reading_lease = False
        self._began_at = inf
        self._planned = ""
        """The id of the cluster that the present set would found, or "" while the set is not complete."""
        self._planned_at = inf
        self._listens_until = inf
        """When the listening of rule 3 ends. It is infinity while this server is not listening, also afterwards."""
        self._ready = ""
        """The cluster that this server is ready to found, or has founded."""
        self._gate = ""
        """Why the backup target holds that cluster back. It is "" until all founders are ready and the target is
        asked."""
        self._next_at = inf
        """When `_repeat` asks all seeds again."""
        self._warns_at = inf
        """From then on the log says what this server waits for."""
        self._has_named_missing = False
        """Whether the log has had its one line about the founders that are merely missing."""

    def begin(self, now: float) -> None:
        if self._is_on and self._is_gated:
            # The joiner waits until the ownership lease is read (`on_lease`), because that says which cluster to join.
            self._joiner.begins_at = now + self._config.listen_s
        if self._expect:
            self._next_at = self._began_at = now
            self._joiner.quiet_until = now + QUIET_S
            self._warns_at = now + 2 * (self._config.listen_s + self._config.join_timeout_s)

    # --- time ---

    @property
    def _is_on(self) -> bool:
        """Whether this server is a founder that has no cluster yet."""
        return self._expect > 0 and not self._shared.cluster_id

    def next_deadline(self) -> float:
        return min(self._next_at, self._listens_until) if self._is_on else inf

    def tick(self, now: float) -> None:
        if self._is_on and now >= self._listens_until:
            self._listens_until = inf
            self._consider(now)
        if self._is_on and now >= self._next_at:
            self._repeat(now)

    def _repeat(self, now: float) -> None:
        """Ask everybody again: a message may be lost, and a name or an address may lead to another server by now."""
        self._next_at = now + self._config.join_timeout_s
        for peer in self._peers:
            self._names.refresh(now, peer)
        self._ask(now, self._seeds)
        self._follow_names(now)
        self._forget_silent(now)
        self._prefer_owner(now)
        if self._is_gated and not self._is_reading_lease:
            self._is_reading_lease = True
            self._shared.out.append(ReadLease())
        if self._gate:
            self._shared.out.append(MayFound(self._ready))
        self._consider(now)
        if now >= self._warns_at and not self._callers:
            self._report_wait(now)

    def _report_wait(self, now: float) -> None:
        """Log what holds the founding back. If founders are merely missing, that is no warning before `QUIET_S`."""
        lines = self._obstacles(now)
        has_owner = bool(self._owner) and not self._is_lease_free
        has_more = self._gate or self._objection or self._doubts or self._planned or self._other_list[1] or has_owner
        if has_more or self._virtual_names(now) or now >= self._began_at + QUIET_S:
            for line in lines:
                self._shared.note_once(WARNING, f"not starting a cluster yet: {line}")
        elif lines and not self._has_named_missing:
            self._has_named_missing = True
            self._shared.note(INFO, f"not starting a cluster yet: {'; '.join(lines)}")

    def _ask(self, now: float, addresses: Iterable[str]) -> None:
        for address in addresses:
            self._shared.send(address, self._status(now, address, is_answer=False))

    def _status(self, now: float, asked: str, *, is_answer: bool) -> BootstrapStatus:
        """This server's status, as a question or an answer. `asked` is the address to which the question goes or went.

        An answer repeats `asked`, so that the asker can tell which of its seeds leads to this server.
        """
        # Only addresses known at first hand are shared, or founders would remind each other of a dead one for ever.
        known = [address for address, seed in self._seeds.items() if self._knows(now, seed)]
        addresses = known[:SEEDS_MAX] if self._goes_by_name and self._is_on else None
        own, name = self._shared.members.own, self._shared.cluster_name.written
        return BootstrapStatus(
            self._expect,
            own,
            self._ready,
            asked,
            is_answer,
            self._config.app,
            addresses,
            allowed_level(self._config.max_level),
            name,
            tuple(self._peers),
        )

    # --- addresses ---

    def on_resolved(self, now: float) -> None:
        if self._is_on:
            self._follow_names(now)
            self._consider(now)

    def _follow_names(self, now: float) -> None:
        """Make a seed of each address of the peers, and drop the silent seeds that nobody names (rule 1)."""
        given = {address: peer for peer in self._peers for address in self._names.get(peer).addresses}
        self._goes_by_name |= any(len(self._names.get(peer).addresses) > 1 for peer in self._peers)
        for address in given:
            self._name(now, address)
        for address, seed in list(self._seeds.items()):
            seed.peer = given.get(address, "")
            is_recent = now - seed.named_at < self._config.founder_silence_s or self._knows(now, seed)
            if not seed.peer and not (self._goes_by_name and is_recent):
                del self._seeds[address]

    def _name(self, now: float, address: str) -> None:
        """Note that a peer or another founder has named this address. A new address is asked at once."""
        if address in self._seeds:
            self._seeds[address].named_at = now
        elif address != self._shared.members.own.address and len(self._seeds) < SEEDS_MAX:
            self._seeds[address] = _Seed(now, now)
            self._ask(now, [address])

    def _answers(self, now: float, seed: _Seed) -> bool:
        return now - seed.answered_at < self._config.founder_silence_s

    def _knows(self, now: float, seed: _Seed) -> bool:
        """Whether this server knows a seed at first hand: its own peers give it, or a fellow founder answers there."""
        shares_peers = not self._has_other_peers(self._heard.get(seed.member_id))
        return bool(seed.peer) or (shares_peers and self._answers(now, seed))

    def _has_other_peers(self, status: BootstrapStatus | None) -> bool:
        """Whether a founder shares no peer with this server, and so may be of another deployment."""
        return status is not None and bool(status.peers) and {*status.peers}.isdisjoint(self._peers)

    def _lists_others(self, status: BootstrapStatus) -> bool:
        """Whether a founder lists a peer that this server does not list, apart from this server itself.

        If neither list is known to contain this server, one extra peer is allowed, because that may be the founder's
        name for this server.
        """
        own, further = self._shared.members.own.address, {*status.peers} - {*self._peers}
        is_own_known = own in further or self._deployment.leads_to(own)
        return len(further - {own}) > (0 if is_own_known else 1)

    def _forget_silent(self, now: float) -> None:
        """Forget the founders that are at no seed any more, and the calls that have not been repeated."""
        ids = {seed.member_id for seed in self._seeds.values()}
        self._heard = {member_id: status for member_id, status in self._heard.items() if member_id in ids}
        # A member that is looking for a failed member calls only about every `join_retry_max_s`.
        since = now - (self._config.founder_silence_s if self._is_gated else 2 * self._config.join_retry_max_s)
        self._calls_heard = {address: call for address, call in self._calls_heard.items() if call.called_at > since}
        if self._is_gated:
            # The caller's cluster may have ended since.  But a server that keeps restarting may have unshipped writes,
            # and never runs long enough to write to the target.  So its call lasts as long as the ownership lease.
            since = min(since, now - self._lease_lasts_s)
            self._callers = {address: caller for address, caller in self._callers.items() if caller.called_at > since}

    # --- messages ---

    def on_status(self, now: float, source: Source, status: BootstrapStatus) -> None:
        """Handle another founder's question or answer."""
        own, cluster_id = self._shared.members.own, self._shared.cluster_id
        if not _is_sound(status) or status.member.id != source.id:
            self._shared.counts["ignored messages"] += 1
            return
        if status.member.id == own.id:
            # This server has reached itself by another address. The question counts as its own answer, because the
            # links would not deliver an answer to their own server.
            self._answered(now, status)
        elif cluster_id in ("", self._ready) and not self._shared.is_replaced():
            # A server that has founded goes on answering, for those that have not heard that all are ready.
            # Once it is replaced, that would only hold back later founders.
            if not status.is_answer:
                self._shared.send(source.address, self._status(now, status.asked, is_answer=True))
            self._hear(now, status)
        if self._is_on:
            self._consider(now)
        elif cluster_id and status.addresses is not None and not status.is_answer and status.ready != cluster_id:
            # A founder has asked, but this server has a cluster already. So it calls the founder directly, because the
            # DNS name may not give the founder's address here yet.
            self._calls.call(now, source.address)

    def on_call(self, now: float, source: Source, join: Join) -> None:
        """Remember a call from a member of a cluster that has this server's app and name.

        If that cluster is intended, this server founds none. Without a backup target, that holds even if no further
        call comes.
        """
        member = join.member
        if not self._is_on or join.cluster_id in ("", self._ready) or state_error(member) or member.id != source.id:
            return
        if join.app != self._config.app or differ(join.cluster_name, self._shared.cluster_name.written):
            return
        self._calls_heard.pop(source.address, None)
        if join.is_replaced:
            # The caller now knows that it is replaced, so its earlier call is withdrawn. A restarted server calls
            # before it has read the lease, so a crash loop could otherwise hold the founders back for ever. But the
            # call stays until a successor has really served (`_replaced`), because the caller may have writes that it
            # has not uploaded to the target.
            earlier = self._callers.get(source.address)
            if earlier and earlier.join.member.id == member.id and join.cluster_id in self._replaced:
                del self._callers[source.address]
                self._consider(now)
            return
        self._calls_heard[source.address] = _HeardJoin(join, now, self._deployment.leads_to(source.address))
        if len(self._calls_heard) > CALLERS_MAX:
            del self._calls_heard[next(iter(self._calls_heard))]
        self._consider(now)

    def on_lease(self, now: float, owner: LeaseOwner) -> None:
        """Take the answer to `ReadLease`. If the target could not be read, the last answer still counts."""
        self._is_reading_lease = False
        self._joiner.begins_at = -inf
        if owner.ids is not None:
            self._owner, self._objection, self._replaced = owner.ids, owner.why_not, owner.replaced
            self._lease_lasts_s = owner.lasts_s
            # The plan stands when another founder has taken the ownership lease for it.
            self._is_lease_free = owner.is_free or (self._is_lease_free and self._planned in owner.ids)
        if self._is_on:
            self._prefer_owner(now)
            self._consider(now)

    def _prefer_owner(self, now: float) -> None:
        """Let the joiner join only the target's owner at first, because stale DNS may lead to another deployment.

        After `dns_lag_s`, any cluster at the peers will do, because the right cluster may not own the target.
        """
        is_early = now - self._began_at < self._config.dns_lag_s
        self._joiner.expects = tuple(self._owner or ()) if is_early else ()

    def _weigh_calls(self, now: float) -> None:
        """Follow the intended callers. The others are weighed again, since DNS and the target may tell more."""
        self._doubts = []
        for address, call in list(self._calls_heard.items()):
            is_intended, member = call.is_from_peer or self._is_intended(call.join), call.join.member
            if is_intended is None:
                self._doubts.append(f"{address}: has invited this server to cluster {call.cluster_id}, {_IN_DOUBT}")
            elif not is_intended:
                self._shared.note_once(INFO, f"{member.name} at {address} {_NOT_INTENDED}")
            elif address in self._callers or len(self._callers) < CALLERS_MAX:
                if address not in self._callers:
                    line = (
                        f"{member.name} has invited this server: joining its cluster {call.cluster_id} instead of "
                        "starting a new cluster"
                    )
                    self._shared.note(INFO, line)
                    self._joiner.call_back(now, address, member.id)
                self._callers[address] = self._calls_heard.pop(address)

    def _is_intended(self, join: Join) -> bool | None:
        """Whether the caller's cluster is the one for this server; None if the evidence does not tell."""
        # `match` says how much the caller's peers have in common with this server's (same_deployment.py).
        match = self._deployment.match(join)
        if match is PeerMatch.SAME_LIST:
            return True
        if not self._is_gated:
            return None if match is PeerMatch.UNSURE else match >= PeerMatch.LIKELY
        if self._owner is None:
            # The target is slow or down. Nothing is founded without it, so there is no harm in waiting. Only a caller
            # with the same DNS name is followed, once a read of the lease has failed (`on_lease` resets `begins_at`).
            return (match is PeerMatch.SAME_NAME and self._joiner.begins_at == -inf) or None
        if join.cluster_id in self._owner or join.member.id in self._owner:
            # The caller's cluster owns the target. But the option may have been copied from another deployment along
            # with the key, so the peers must not contradict it.
            return match is not PeerMatch.NONE or not self._deployment.has_other_peers(join)
        # The cluster may be moving to a new target.
        return None if match is PeerMatch.SAME_NAME else False

    def _hear(self, now: float, status: BootstrapStatus) -> None:
        """Record another founder's status and the addresses that it knows, and warn if its settings differ."""
        member = status.member
        if status.app != self._config.app:
            self._shared.note_once(
                WARNING,
                f"{member.name} at {member.address} runs the app {shortened(status.app)}, but this server runs "
                f"{self._config.app}, so no cluster is started. Give all servers the same --app",
            )
            return
        if not self._is_on:
            return
        if differ(status.cluster_name, name := self._shared.cluster_name.written):
            self._heard.pop(member.id, None)
            self._shared.note_once(
                WARNING,
                f"{member.name} at {member.address} is starting the cluster named {present(status.cluster_name)}, not "
                f"{present(name)}, so this server will not start a cluster with it. Check --peer, or give all servers "
                "the same --cluster-name",
            )
            return
        if status.is_answer:
            self._answered(now, status)
        if any(seed.member_id == member.id for seed in self._seeds.values()):
            self._heard[member.id] = status
        if not self._goes_by_name and status.expect == self._expect and self._lists_others(status):
            theirs = escaped(", ".join(status.peers)[:_SHOWN_PEERS_CHARS])
            self._other_list = now, f"{member.name} at {member.address} has the peers {theirs}: {_SAME_LIST}"
        # Founders with other peers belong together only if each leads to the other.
        shares_peers = not self._has_other_peers(status) or (not status.is_answer and member.id in self._heard)
        if self._goes_by_name and status.addresses is not None and shares_peers:
            for address in (member.address, *status.addresses):
                self._name(now, address)
        if status.expect != self._expect:
            other = f"expects {status.expect} servers" if status.expect else "was started without --bootstrap-expect,"
            self._shared.note_once(
                WARNING,
                f"{member.name} at {member.address} {other} but this server expects {self._expect}, so no cluster is "
                "started. Give all servers the same --bootstrap-expect",
            )

    def _answered(self, now: float, status: BootstrapStatus) -> None:
        if seed := self._seeds.get(status.asked):
            seed.member_id, seed.answered_at = status.member.id, now
        caller = self._callers.get(status.asked)
        if self._is_lease_free and caller and caller.join.member.id != status.member.id:
            # An empty founder has the caller's address now, so there is no need to wait until the call expires.
            del self._callers[status.asked]

    # --- the decision ---

    def _consider(self, now: float) -> None:
        """Take each step towards founding that is possible now: plan, listen, declare ready, ask the target, found."""
        self._weigh_calls(now)
        members = self._set(now)
        planned = _cluster_id(members) if members else ""
        if planned != self._planned:
            # The listening begins now and not at the start, because only now are DNS and the network known to work well
            # enough for a call to arrive. A lone founder does not listen.
            self._planned, self._planned_at = planned, now
            self._listens_until = now + self._config.listen_s if len(members) > 1 else inf
        ready = planned if self._listens_until == inf and not self._unconfirmed_names() else ""
        if ready != self._ready:
            self._ready = ready
            self._ask(now, self._seeds)
        if not self._are_all_ready(members):
            self._gate = ""
        elif not self._is_gated:
            self._found(members)
        elif not self._gate:
            self._gate = "the backup target has not answered yet"
            self._warns_at = max(self._warns_at, now + self._config.join_timeout_s)
            self._shared.out.append(MayFound(ready))

    def on_gate(self, now: float, cluster_id: str, why_not: str) -> None:
        """Take the answer to `MayFound`, in which an empty `why_not` is the permission.

        A permission is used at once or dropped. So if the founders are no longer all ready, they have to ask again.
        """
        if self._is_on:
            self._consider(now)
        if not (self._is_on and self._gate and cluster_id == self._ready):
            return
        if why_not:
            self._gate = why_not
        else:
            self._found(self._set(now))

    def _found(self, members: list[MemberState]) -> None:
        names = ", ".join(member.name for member in members)
        who = f"all {len(members)} servers are ready ({names})" if len(members) > 1 else f"{names} is ready"
        self._shared.note(INFO, f"{who}: starting cluster {self._ready}")
        self._shared.cluster_id = self._ready
        for status in (self._heard[member.id] for member in members if member.id in self._heard):
            self._shared.cluster_name.learn(status.cluster_name)
        # The cluster begins at the highest level (set of features) that all founders allow. If it began lower, it could
        # rise only once the last founder has answered the leader, which may be after the first requests of clients.
        others = (self._heard[member.id].level for member in members if member.id != self._shared.members.own_id)
        level = min([allowed_level(self._config.max_level), *others])
        self._shared.out.append(
            FoundCluster(self._ready, [(member.id, member.name, member.address) for member in members], level)
        )

    def _set(self, now: float) -> list[MemberState]:
        """The set of rule 1, ordered by id. It is empty while something stands in the way of a plan."""
        if self._callers or any(self._gaps(now)):
            return []
        members = self._members(now)
        if fault := self._fault(members):
            if len(members) >= self._expect:
                self._shared.note_once(WARNING, f"{fault}: no cluster is started")
            return []
        return members

    def _members(self, now: float) -> list[MemberState]:
        ids = {seed.member_id for seed in self._seeds.values() if not self._is_passed(now, seed)}
        others = [status.member for member_id, status in self._heard.items() if member_id in ids]
        return sorted([self._shared.members.own, *others], key=lambda member: member.id)

    def _gaps(self, now: float) -> Iterator[str]:
        """A line for each caller in doubt, each name without an address, and each address without a founder."""
        yield from filter(None, [self._objection, *self._doubts])
        are_enough = self._is_lease_free and len(self._members(now)) >= self._expect
        for peer in self._peers:
            lookup = self._names.get(peer)
            if not lookup.addresses and not (are_enough and self._is_name_passed(peer)):
                yield f"{peer}: the name does not resolve to an address yet ({lookup.error or 'no answer from DNS'})"
        for address, seed in self._others():
            if (gap := self._gap(now, seed)) and not (are_enough and self._is_passed(now, seed)):
                yield f"{_label(address, seed)}: {gap}"

    def _is_passed(self, now: float, seed: _Seed) -> bool:
        """Whether a silent seed may be left out, because it has had time to answer and the lease is free (rule 2)."""
        was_asked = now - seed.first_named_at >= 2 * self._config.join_timeout_s
        return self._is_lease_free and was_asked and not self._answers(now, seed)

    def _is_name_passed(self, peer: str) -> bool:
        """Whether a name that does not resolve may be left out, because another does and the lease is free (rule 2)."""
        lookups = [*map(self._names.get, self._peers)]
        has_other = any(lookup.addresses and not lookup.error for lookup in lookups)
        return self._is_lease_free and has_other and bool(self._names.get(peer).error)

    def _others(self) -> list[tuple[str, _Seed]]:
        """The seeds with their addresses, except those that have turned out to lead to this server itself."""
        return [
            (address, seed) for address, seed in self._seeds.items() if seed.member_id != self._shared.members.own_id
        ]

    def _gap(self, now: float, seed: _Seed) -> str:
        """Why a seed has no suitable founder, or "" if it has one."""
        status = self._heard.get(seed.member_id)
        if status is None or not self._answers(now, seed):
            return _DEAD_ADDRESS if self._goes_by_name else "no answer yet"
        return "" if status.expect == self._expect else f"expects {status.expect} servers, not {self._expect}"

    def _fault(self, members: list[MemberState]) -> str:
        """Why these servers cannot be a cluster's founders, or ""."""
        if len(members) < self._expect:
            return f"the peers lead to only {len(members)} of the {self._expect} expected servers"
        if len(members) > FOUNDERS_MAX or len(self._seeds) >= SEEDS_MAX:
            return (
                f"the peers name more than {FOUNDERS_MAX} servers; start the cluster with fewer, and add the others "
                "later"
            )
        for what, values in (("name", [m.name for m in members]), ("address", [m.address for m in members])):
            twice = next((value for value in values if values.count(value) > 1), None)
            if twice is not None:
                return f"two servers have the {what} {twice}"
        return ""

    def _unconfirmed_names(self) -> list[str]:
        """The names whose last answer is older than the plan: they may give further servers by now."""
        late = (peer for peer in self._peers if self._names.get(peer).as_of < self._planned_at)
        return [peer for peer in late if not self._is_name_passed(peer)]

    def _are_all_ready(self, members: list[MemberState]) -> bool:
        others = (member for member in members if member.id != self._shared.members.own_id)
        return bool(self._ready) and all(self._heard[other.id].ready == self._ready for other in others)

    # --- what can be asked ---

    def missing(self, now: float) -> list[str]:
        """The lines for `status` that say what this founder waits for. There are none once it has a cluster."""
        if not self._is_on:
            return []
        if self._callers:
            callers = self._callers.items()
            return [
                f"{address}: has invited this server, which is joining its cluster {caller.cluster_id}"
                for address, caller in callers
            ]
        obstacles = self._obstacles(now)
        if obstacles and (self._goes_by_name or self._gate):
            return obstacles
        lines = [
            f"{_label(address, seed)}: {self._gap(now, seed) or self._want(seed)}" for address, seed in self._others()
        ]
        return [*(line for line in obstacles if line not in lines), *lines]

    def _obstacles(self, now: float) -> list[str]:
        """The lines about what holds the founding back and may need a person's help."""
        if self._gate:
            return [self._gate]
        heard_at, other_list = self._other_list
        lines = [other_list] if now >= self._warns_at and now - heard_at < self._config.founder_silence_s else []
        if self._owner and now >= self._warns_at and not (self._planned or self._is_lease_free or self._goes_by_name):
            lines.append(f"cluster {escaped(self._owner[0][:ID_CHARS_MAX])} holds the ownership lease: {_REACH_OWNER}")
        if not self._planned:
            gaps = list(self._gaps(now)) or [*filter(None, [self._fault(self._members(now))])]
            return lines + gaps + self._virtual_names(now)
        late = self._unconfirmed_names() if self._listens_until == inf else []
        return lines + [
            f"{peer}: DNS does not confirm the name ({self._names.get(peer).error or 'no answer'})" for peer in late
        ]

    def _virtual_names(self, now: float) -> list[str]:
        """A line for each name that has to stand for several servers, but gives one address that is none of theirs."""
        if not self._goes_by_name or now < self._began_at + VIRTUAL_QUIET_S:
            return []
        real = {self._shared.members.own.address, *(status.member.address for status in self._heard.values())}
        answers = {peer: self._names.get(peer).addresses for peer in self._peers}
        return [
            f"{peer} resolves only to {addresses[0]}, {_VIRTUAL_ADDRESS}"
            for peer, addresses in answers.items()
            if len(addresses) == 1 and addresses[0] not in (peer, *real)
        ]

    def _want(self, seed: _Seed) -> str:
        """What a founder that has answered is doing, as the end of a line in `status`."""
        if self._listens_until != inf:
            return "is waiting to hear from an existing cluster"
        return (
            "is ready"
            if self._ready and self._heard[seed.member_id].ready == self._ready
            else "is waiting for other servers"
        )


def _is_sound(status: BootstrapStatus) -> bool:
    addresses = status.addresses or []
    return (
        not state_error(status.member)
        and len(status.ready) in (0, _READY_CHARS)
        and status.level > 0
        and is_sound(status.cluster_name)
        and len(status.asked) <= ADDRESS_CHARS_MAX
        and len(addresses) <= SEEDS_MAX
        and all(0 < len(address) <= ADDRESS_CHARS_MAX and address.isprintable() for address in addresses)
    )


def _label(address: str, seed: _Seed) -> str:
    return address if seed.peer in ("", address) else f"{seed.peer} at {address}"


def _cluster_id(members: Iterable[MemberState]) -> str:
    text = "\n".join(f"{member.id}\t{member.name}\t{member.address}" for member in members)
    return blake2b(text.encode(), digest_size=_ID_BYTES).hexdigest()
