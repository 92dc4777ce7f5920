"""With --auto-recover, stops a cluster before a part of it that is cut off can begin a successor. This is a pure core.

A server without a quorum may empty itself, and restore the backups into a successor. Two clusters would then serve if
the old majority were only cut off. But such a server first has to watch the target's ownership lease stay unchanged for
the lease's whole expiry, and must have had no leader all that time. So no successor can begin within one expiry after
either of these:

- The leader has renewed the ownership lease.
- The leader has heard from every server that could begin a successor.

The cluster serves for a share of the expiry after the later of the two, and then pauses. So an outage of the target
alone pauses nothing, and neither does the loss of a server alone.

The servers that count are those that could begin a successor: all voters, and the standbys that answer. A server goes
on counting when it loses its vote, because it cannot know that behind a partition. It stops counting in three cases:

- It is a silent standby while the leader renews the lease, since it has then been replaced (`renewed`).
- Raft removes it while the cluster still serves (`look`). A removal never ends a pause, because the leader also removes
  servers that may only be cut off.
- Gossip lists it as having left, because that is its own word or an operator's (`members_seen`). This can end a pause.

Only the leader measures these times. The other servers copy its remaining time and its servers that count (`told`).

The rule assumes that clocks run at about the same rate. A virtual machine that is paused, and whose clock stands still
meanwhile, can serve for the rest of its time when it goes on.
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from actors.gossip.member import GossipMember, MemberStatus
from actors.raft.status import PeerStatus, RaftStatus

SERVING_SHARE: Final = 0.75
"""The rest of the expiry allows for late messages and for clocks that run at different rates."""


class SelfFence:
    """Until when one server may serve. The times are by the clock that goes on while a machine sleeps."""

    def __init__(self, server_id: str, expiry_s: float, counted: Iterable[str]) -> None:
        self._server_id, self._hold_s = server_id, SERVING_SHARE * expiry_s
        """`_hold_s` is how long the cluster serves after a proof that no successor has begun: 22.5 s of 30 s."""
        self.until = -inf
        """The time up to which no successor can have begun, less a margin. It only ever rises."""
        self.counted = frozenset(counted)
        """The ids of the servers that count. They outlast a restart, because a whole side may restart."""
        self._names: dict[str, str] = {}
        self._left: frozenset[str] = frozenset()

    def members_seen(self, members: Sequence[GossipMember]) -> None:
        """Take gossip's members, which include servers that Raft has removed."""
        self._names = {member.id: member.name for member in members}
        self._left = frozenset(member.id for member in members if member.status == MemberStatus.LEFT)
        self.counted -= self._left

    def renewed(self, raft: RaftStatus, asked_at: float) -> None:
        """The target has accepted the renewal that this leader sent at `asked_at`."""
        self.until = max(self.until, asked_at + self._hold_s)
        if raft.established:  # Only a leader's status says which servers answer.
            self.counted = self._present(raft)

    def look(self, raft: RaftStatus, now: float) -> None:
        """As the leader, update the servers that count, and extend `until` from when all of them were last heard."""
        peers = {peer.id: peer for peer in raft.peers}
        if now < self.until:
            self.counted &= peers.keys()
        self.counted |= self._present(raft)
        silent_s = max((self._silent_s(peers.get(server)) for server in self.counted), default=0.0)
        self.until = max(self.until, now - silent_s + self._hold_s)

    def told(self, left_s: float | None, counted: Iterable[str], asked_at: float) -> None:
        """Copy what the leader, or a voter that still serves, has answered to a question sent at `asked_at`.

        left_s: how long that server may still serve. With None it has no such limit, and the full time is granted.
        counted: the servers that count for it. If it names none, this server keeps its own.
        """
        hold_s = self._hold_s if left_s is None else min(left_s, self._hold_s)
        self.until = max(self.until, asked_at + hold_s)
        self.counted = frozenset(counted) - self._left or self.counted

    def is_due(self, now: float) -> bool:
        """Whether a follower should ask its leader for more time, which is so once a quarter of its time is used.

        It asks that early so that, if it becomes the leader, it has enough time left to renew the lease.
        """
        return self.until - now < SERVING_SHARE * self._hold_s

    def missing(self, raft: RaftStatus) -> list[str]:
        """The names of the servers that count and that this leader has not heard lately."""
        peers = {peer.id: peer for peer in raft.peers}
        names = self._names | {peer.id: peer.name for peer in raft.peers}
        silent = (server for server in self.counted if self._silent_s(peers.get(server)) >= self._hold_s / 2)
        return sorted(names.get(server, server) for server in silent)

    def _present(self, raft: RaftStatus) -> frozenset[str]:
        """The servers that count from now on: the voters, and the standbys that were heard lately, unless they have
        left."""
        present = frozenset(peer.id for peer in raft.peers if peer.voter or self._silent_s(peer) < self._hold_s / 2)
        return present - self._left

    def _silent_s(self, peer: PeerStatus | None) -> float:
        """How long ago the leader last heard a server; inf if it never has, or if Raft has removed the server."""
        if peer is None:
            return inf
        if peer.id == self._server_id:
            return 0.0
        # A new leader starts `heard_s_ago` at 0 for every server. A server has really answered only if it has
        # acknowledged an entry, or is receiving a snapshot.
        has_answered = peer.match_index or peer.snapshot
        if not has_answered or peer.heard_s_ago is None:
            return inf
        return peer.heard_s_ago
