"""Decides whether a starting server still has to wait for a vote before it reports that it is ready.

During a rollout, a platform stops the next server as soon as this server is ready. So this server waits until it has a
vote. It does not wait if the cluster already has its maximum of voters, and all of them answer and store entries. Once
the server is ready, it stays ready, because another server's failure must not take it out of the load balancer.

Until then, this server's reconciler keeps asking the leader for its `RaftView`, and passes each one to `look`. A view
counts as settled once the leader has committed its configuration and knows which voters answer it.
"""

from collections.abc import Mapping
from math import inf

from attrs import define

from actors.raft.core.messages import RaftView
from actors.reconciler.plan import MembershipPolicy, has_answered
from transport.frozen_texts import ENOUGH_VOTERS


@define
class Readiness:
    """Tracks whether a starting server still waits for its vote."""

    server_id: str
    policy: MembershipPolicy
    why_wait: str = "no leader has decided yet whether this server votes"
    """Why the server is not ready yet; empty once it is."""
    _first_look: float = inf
    """When this server first saw a settled leader. Only answers to the leader since then prove that a voter is
    alive."""
    _first_commit: int = 0
    """The commit index at the first look that found this server in the configuration."""

    def look(self, now: float, view: RaftView, reasons: Mapping[str, str]) -> None:
        """Update `why_wait` from the leader's view. `reasons` says, by server id, why each server votes or does not."""
        if self.why_wait and view.is_leader and view.is_settled:
            self._first_look = min(self._first_look, now)
            if not self._first_commit and any(server.id == self.server_id for server in view.servers):
                self._first_commit = view.commit_index
            self.why_wait = self._judge(now, view, reasons.get(self.server_id, "the leader has not added it"))

    def _judge(self, now: float, view: RaftView, reason: str) -> str:
        """Why the server still has to wait, or "". reason: what the leader's reconciler says about this server."""
        voters = [server for server in view.servers if server.voter]
        if any(voter.id == self.server_id for voter in voters):
            return ""
        # The leader's --max-voters may differ from this server's, so only the leader's reason shows that it is reached.
        if not reason.startswith(ENOUGH_VOTERS.format(len(voters))):
            return f"this server has no vote yet ({reason})"
        # Only answers since the first look count, because a voter may have been killed just before this server started.
        within_s = min(self.policy.heard_s, now - self._first_look)
        for voter in voters:
            # `view.local` is the leader itself, which has just answered.
            if voter.id != view.local and not has_answered(voter, within_s):
                error = "does not store entries" if voter.is_stalled else "does not answer"
                return f"this server may have to take the vote of {voter.name}, which {error}"
            # A disk that has just begun to hang is not known to be stalled, but lacks the entry that added this server.
            if voter.id != view.local and (voter.match_index or 0) < self._first_commit:
                return f"this server may have to take the vote of {voter.name}, which is behind"
        return ""
