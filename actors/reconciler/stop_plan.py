"""What a stopping server does with its leadership and its vote.  actors/server/stopping.py carries the steps out.

It tells all members that it stops, so that no leader, present or next, counts on it.  Then:

1. If all servers stop, it changes nothing, and the cluster starts again as it was.
2. A leader transfers leadership to a voter that stays.
3. A voter waits while the leader can give its vote to a standby, or can do without it (plan.py).
4. With `--leave-on-stop`, it leaves the cluster.
5. Without it, a voter that the quorum needs waits while the leader can take the votes of silent servers.
"""

from collections import Counter
from collections.abc import Container, Iterable
from typing import Literal

from attrs import define, field, frozen

from actors.gossip.member import Member, Status
from actors.raft.core.messages import RaftView, ServerView
from actors.reconciler.messages import StopNotice
from actors.reconciler.plan import Policy, has_answered, is_working

NOTICE_S = 10.0
"""How long a notice holds: longer than a stop."""
TOGETHER_S = 0.25
"""Servers that are told to stop within this time hear of each other before one of them leaves."""
VOTE_WAIT_S = 4.0
"""How long a voter waits to lose its vote.  A leader of release 0.2.0 never takes it."""

_RUNNING = (Status.ALIVE, Status.SUSPECT, Status.LEAVING)


@define
class StopNotices:
    """The notices that a server has received."""

    _until: dict[StopNotice, float] = field(factory=dict)

    def add(self, now: float, notice: StopNotice) -> None:
        """Keep a notice, and forget those that have run out."""
        self._until = {old: until for old, until in self._until.items() if now < until} | {notice: now + NOTICE_S}

    def stopping(self, now: float, members: Iterable[Member]) -> set[str]:
        """The ids of the members that are stopping.  One that has started again has a higher incarnation."""
        running = {member.id: member.incarnation for member in members if member.status in _RUNNING}
        return {
            notice.id
            for notice, until in self._until.items()
            if now < until and notice.id in running and running[notice.id] <= notice.incarnation
        }


@frozen
class Step:
    """What to do now.  "leave" and "stop" end the handover; "transfer" has a successor."""

    kind: Literal["wait", "transfer", "leave", "stop"]
    successor: ServerView | None = None


@frozen
class Handover:
    """The decisions of one stopping server.  leaves: `--leave-on-stop`.  began: when it was told to stop."""

    server_id: str
    policy: Policy
    leaves: bool
    began: float
    _tries: Counter[str] = field(factory=Counter, init=False)
    """How often each server was chosen as successor: one that answers may still be unable to lead."""

    def next(self, now: float, members: Iterable[Member], stopping: Container[str], view: RaftView) -> Step:
        """The next step.  `view` is the leader's, or this server's own while no leader answers."""
        statuses = {member.id: member.status for member in members}
        voters = [server for server in view.servers if server.voter]
        running = [server for server in view.servers if self._runs(server, statuses.get(server.id), view)]
        staying = [
            server
            for server in running
            if server.id != self.server_id and server.id not in stopping and statuses.get(server.id) != Status.LEAVING
        ]
        if not staying or sum(server.voter for server in running) * 2 <= len(voters):
            return Step("stop")
        is_patient = now - self.began < VOTE_WAIT_S
        if view.is_leader and view.local == self.server_id:
            if successors := [server for server in staying if server.voter]:
                successor = max(successors, key=lambda one: self._fitness(one, statuses.get(one.id)))
                self._tries[successor.id] += 1
                return Step("transfer", successor)
            return Step("wait" if is_patient else "stop")
        if is_patient and self._may_lose_vote(view, staying):
            return Step("wait")
        if not self.leaves:
            return Step("wait" if is_patient and self._may_save_quorum(now, view, staying) else "stop")
        return Step("leave" if view.is_leader and now - self.began >= TOGETHER_S else "wait")

    def _runs(self, server: ServerView, status: str | None, view: RaftView) -> bool:
        if server.id in (self.server_id, view.local):
            return True
        if view.is_leader:
            return status not in (Status.FAILED, Status.LEFT) and is_working(server, self.policy.heard_s)
        return status in _RUNNING

    def _fitness(self, server: ServerView, status: str | None) -> tuple[int, bool, int, str]:
        is_up = status == Status.ALIVE and is_working(server, self.policy.heard_s / 2)
        return -self._tries[server.id], is_up, server.match_index or 0, server.id

    def _may_save_quorum(self, now: float, view: RaftView, staying: Container[ServerView]) -> bool:
        voters = [server for server in view.servers if server.voter]
        others = [voter for voter in voters if voter.id != self.server_id]
        if len(others) == len(voters) or len(voters) <= self.policy.voters_min:
            return False
        # A voter that ended just before this stop was heard a moment ago, too.
        within_s = min(self.policy.heard_s, now - self.began)
        heard = [voter for voter in others if voter.id == view.local or has_answered(voter, within_s)]
        return len(heard) < len(others) and sum(voter in staying for voter in heard) * 2 <= len(voters)

    def _may_lose_vote(self, view: RaftView, staying: Iterable[ServerView]) -> bool:
        voters = [server.id for server in view.servers if server.voter]
        if view.is_leader and view.configuration_index > view.commit_index:
            return True  # The change under way may need this vote, or be undone.
        if self.server_id not in voters:
            return False
        return self.policy.has_spare_vote(len(voters)) or any(not server.voter for server in staying)
