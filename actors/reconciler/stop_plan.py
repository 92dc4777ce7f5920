"""Plans what a stopping server does with its leadership and its vote. actors/server/stopping.py takes the steps.

The server first sends all members a notice that it is stopping, so that neither the current nor the next leader relies
on it. A server that stops stays in the cluster, whereas one that leaves is removed.

1. If all servers are stopping, the server changes nothing, so that the cluster can start again as it was.
2. A leader transfers its leadership to a voter that stays. It waits a while for a voter that has loaded its store.
   Among equally fit voters it chooses the nearest, so that the leadership stays at its site.
3. A voter waits as long as the leader can give its vote to a standby, or can do without that vote (plan.py).
4. With `--leave-on-stop`, the server leaves the cluster.
5. Without that option, a voter that the quorum needs waits as long as the leader can take the votes of silent servers.

With `--backup-to`, the server then makes a *roll call*, in which it asks every voter whether that voter is stopping
too.

6. The server exits if a majority of the voters answers that they stay. Each server records its own stop before it asks.
   So if two servers stop, at least one of them learns of the other, whatever the timing. Therefore the last server that
   exits in this way leaves a majority behind.
7. Otherwise, the quorum ends with this server. The server asks the leader for the final backup
   (actors/edge/backups/final.py). It stays until that backup is stored, or until too few voters are left to make it. If
   there is no quorum, the server ships what it has applied.

This is a pure core. `Handover` decides steps 1 to 5, and `FinalBackupPlan` decides steps 6 and 7. Both are asked again
and again with fresh facts, until they say that the server may go on. A `RaftView` is the configuration as one server
sees it, and its `local` is that server's id. The `seal` in it is "" while the cluster takes writes, "held" or "closed"
while the final backup is made, and "saved" afterwards.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from math import inf
from typing import Literal

from attrs import define, field, frozen

from actors.gossip.member import GossipMember, MemberStatus
from actors.raft.core.messages import RaftView, ServerView
from actors.reconciler.messages import StopNotice
from actors.reconciler.plan import MembershipPolicy, has_answered, is_working

NOTICE_S = 10.0
"""How long a notice holds.  A stop that takes longer repeats it."""
TOGETHER_S = 0.25
"""Servers that are told to stop within this time hear of each other before one of them leaves."""
NEWCOMERS_S = 0.5
"""The last servers wait so long for gossip to tell of a new one, which could take the cluster over.  A new
server waits as long for the answer to its join."""
DOUBT_S = 2.0
"""How long a voter that the quorum needs may be silent before it counts as gone.  It may only be busy."""
LINGER_S = 1.0
"""How long the last quorum stays after the final backup, for servers that are leaving or have not heard of it."""

_RUNNING = (MemberStatus.ALIVE, MemberStatus.SUSPECT, MemberStatus.LEAVING)


@define
class StopNotices:
    """The notices that a server has received."""

    _until: dict[StopNotice, float] = field(factory=dict)
    """When each notice runs out."""

    def add(self, now: float, notice: StopNotice) -> None:
        """Keep a notice, and forget those that have run out."""
        self._until = {old: until for old, until in self._until.items() if now < until} | {notice: now + NOTICE_S}

    def stopping(self, now: float, members: Iterable[GossipMember]) -> set[str]:
        """The ids of the members that are stopping.

        A member's incarnation number rises when it starts again, which ends its earlier notices.
        """
        running = {member.id: member.incarnation for member in members if member.status in _RUNNING}
        return {
            notice.id
            for notice, until in self._until.items()
            if now < until and notice.id in running and running[notice.id] <= notice.incarnation
        }


@frozen
class StopStep:
    """What to do now.  "leave" and "stop" end the handover; "transfer" has a successor."""

    kind: Literal["wait", "transfer", "leave", "stop"]
    successor: ServerView | None = None


@frozen
class Handover:
    """The decisions of one stopping server.  leaves: `--leave-on-stop`.  began: when it was told to stop."""

    server_id: str
    policy: MembershipPolicy
    leaves: bool
    began: float
    _tries: Counter[str] = field(factory=Counter, init=False)
    """How often each server was chosen as successor: one that answers may still be unable to lead."""

    def next(self, now: float, members: Iterable[GossipMember], stopping: Container[str], view: RaftView) -> StopStep:
        """The next step.  `view` is the leader's, or this server's own while no leader answers."""
        statuses = {member.id: member.status for member in members}
        voters = [server for server in view.servers if server.voter]
        # `running` has the servers that seem to run. `staying` has those that will go on, so never this server.
        running = [server for server in view.servers if self._runs(server, statuses.get(server.id), view)]
        staying = [
            server
            for server in running
            if server.id != self.server_id
            and server.id not in stopping
            and statuses.get(server.id) != MemberStatus.LEAVING
        ]
        is_patient = now - self.began < self.policy.vote_wait_s
        if not view.servers and self.leaves:
            # This server is so new that it has no configuration. If a leader is adding it, it waits in order to leave
            # properly.
            return StopStep("wait" if is_patient and self._may_be_added(now, statuses, stopping) else "stop")
        if sum(server.voter for server in running) * 2 <= len(voters):
            return StopStep("stop")
        if not staying:
            # Step 1. But a new server that is just joining could still take the cluster over.
            return StopStep("wait" if is_patient and self._may_get_heir(now, statuses, stopping, view) else "stop")
        # Step 2.
        if view.is_leader and view.local == self.server_id:
            # While there is time, a voter that is still loading its store or applying the log is no successor.
            if successors := [
                server for server in staying if server.voter and not (server.is_catching_up and is_patient)
            ]:
                successor = max(successors, key=lambda one: self._fitness(one, statuses.get(one.id)))
                self._tries[successor.id] += 1
                return StopStep("transfer", successor)
            return StopStep("wait" if is_patient else "stop")
        # Step 3.
        if is_patient and (self._may_lose_vote(view, staying) or self._may_get_vote(now, voters, staying)):
            return StopStep("wait")
        # Step 5 comes before step 4 here, because the two exclude each other.
        if not self.leaves:
            return StopStep("wait" if is_patient and self._may_save_quorum(now, view, staying) else "stop")
        # Step 4. Leaving needs a leader, and first waits for the notices of servers that were stopped at the same time.
        return StopStep("leave" if view.is_leader and now - self.began >= TOGETHER_S else "wait")

    def _may_be_added(self, now: float, statuses: Mapping[str, str], stopping: Container[str]) -> bool:
        """Whether a leader may be adding this new server.  Its entries, or the answer to the join, are on their way."""
        others = {server_id: status for server_id, status in statuses.items() if server_id != self.server_id}
        if not others:  # No server has answered its join yet.
            return now - self.began < NEWCOMERS_S
        return any(status == MemberStatus.ALIVE and server_id not in stopping for server_id, status in others.items())

    def _may_get_heir(self, now: float, statuses: Mapping[str, str], stopping: Container[str], view: RaftView) -> bool:
        """Whether a new server may have joined that Raft does not know yet, and that could take the cluster over.

        The last servers wait for it, because sealing the cluster now would leave the new server without a quorum.
        """
        if not (self.leaves and self.policy.backs_up):
            return False
        known = {self.server_id, *(server.id for server in view.servers)}
        alive = [server_id for server_id, status in statuses.items() if status == MemberStatus.ALIVE]
        # Either gossip may not have told of a new server yet, or it lists one that the configuration lacks. A lone
        # server and a sealed cluster do not wait for the former.
        is_early = len(known) > 1 and not view.seal and now - self.began < NEWCOMERS_S
        return is_early or any(server_id not in known and server_id not in stopping for server_id in alive)

    def _runs(self, server: ServerView, status: str | None, view: RaftView) -> bool:
        """Whether a server seems to run. A leader's view shows who answers, and otherwise only gossip can tell."""
        if server.id in (self.server_id, view.local):
            return True
        if view.is_leader:
            return status not in (MemberStatus.FAILED, MemberStatus.LEFT) and is_working(server, self.policy.heard_s)
        return status in _RUNNING

    def _fitness(self, server: ServerView, status: str | None) -> tuple[int, bool, bool, int, float, str]:
        """The key by which the best successor is the largest. Servers that were tried less often come first."""
        is_up = status == MemberStatus.ALIVE and is_working(server, self.policy.heard_s / 2)
        round_trip_s = inf if server.round_trip_s is None else server.round_trip_s
        return (
            -self._tries[server.id],
            is_up,
            not server.is_catching_up,
            server.match_index or 0,
            -round_trip_s,
            server.id,
        )

    def _may_save_quorum(self, now: float, view: RaftView, staying: Container[ServerView]) -> bool:
        """Whether the quorum would end with this voter, unless the leader demotes silent voters first (step 5).

        For example, two of five voters are dead, and this one stops. Two of five would be no quorum, but two of three
        are.
        """
        voters = [server for server in view.servers if server.voter]
        others = [voter for voter in voters if voter.id != self.server_id]
        # A standby's stop ends no quorum, and the leader demotes nobody below `--min-voters`.
        if len(others) == len(voters) or len(voters) <= self.policy.voters_min:
            return False
        # Only answers from after this stop began count, because a voter that ended just before was heard lately too.
        within_s = min(self.policy.heard_s, now - self.began)
        heard = [voter for voter in others if voter.id == view.local or has_answered(voter, within_s)]
        # Some voter is silent, and the voters that answer and stay are no majority.
        return len(heard) < len(others) and sum(voter in staying for voter in heard) * 2 <= len(voters)

    def _may_get_vote(self, now: float, voters: list[ServerView], staying: Container[ServerView]) -> bool:
        """Whether the leader may have chosen this standby to replace a voter, just before this server's notice arrived.

        The standby then waits a moment, because it would otherwise exit just as it gets a vote that the quorum may
        need.
        """
        is_standby = all(voter.id != self.server_id for voter in voters)
        return is_standby and now - self.began < TOGETHER_S and any(voter not in staying for voter in voters)

    def _may_lose_vote(self, view: RaftView, staying: Iterable[ServerView]) -> bool:
        """Whether the leader can do without this server's vote, or give it to a standby that stays (step 3)."""
        voters = [server.id for server in view.servers if server.voter]
        if view.is_leader and view.configuration_index > view.commit_index:
            return True  # The change under way may need this vote, or be undone.
        if self.server_id not in voters:
            return False
        return self.policy.has_spare_vote(len(voters)) or any(not server.voter for server in staying)


@frozen
class RollCall:
    """The answers to a roll call.  stops: by id, whether each voter that has answered is stopping."""

    view: RaftView
    stops: Mapping[str, bool]

    @staticmethod
    def best(views: Iterable[RaftView]) -> RaftView:
        """The leader's view, or else the one that knows most."""
        return max(views, key=lambda view: (view.is_leader, view.commit_index, view.configuration_index))

    @property
    def staying(self) -> set[str]:
        """The servers whose votes can be counted on."""
        return {
            server.id for server in self.view.servers if self.stops.get(server.id) is False and not server.is_stalled
        }

    @property
    def quorum_stays(self) -> bool:
        """Whether a majority of the voters goes on."""
        return self.is_quorum(self.staying)

    def is_quorum(self, ids: Container[str]) -> bool:
        """Whether these servers are a majority of the voters."""
        voters = [server.id for server in self.view.servers if server.voter]
        return sum(voter in ids for voter in voters) * 2 > len(voters)


Verdict = Literal["go", "wait", "ask", "saved", "missed"]
"""What a stopping server does next:

- "go": exit, because the cluster goes on without this server.
- "wait": make another roll call.
- "ask": ask the leader for the final backup, and then make another roll call.
- "saved" and "missed": exit, because the cluster has ended, with or without a final backup.
"""


@define
class FinalBackupPlan:
    """The decisions of one stopping server about the final backup.  began: when its handover was over."""

    server_id: str
    began: float
    _unsaved_index: float = field(default=inf, init=False)
    """The index of the latest configuration that a leader has shown during this stop with a seal other than "saved"."""
    _saved_at: float = field(default=inf, init=False)
    """When this server learned that the final backup is stored."""

    @property
    def is_saved(self) -> bool:
        """Whether the final backup is known to be stored."""
        return self._saved_at < inf

    def hear_saved(self, now: float) -> None:
        """The leader has answered that the final backup is stored."""
        self._saved_at = min(self._saved_at, now)

    def next(self, now: float, members: Iterable[GossipMember], noticed: Container[str], roll: RollCall) -> Verdict:
        """The next step.  noticed: the servers whose notice this one has."""
        view = roll.view
        statuses = {member.id: member.status for member in members}
        own = next((server for server in view.servers if server.id == self.server_id), None)
        # A "saved" seal may be left from an earlier stop, and a leader may be about to lift it and take writes. So it
        # counts only if it is newer than a configuration without it that a leader has shown during this stop.
        if view.seal == "saved" and view.configuration_index > self._unsaved_index:
            self.hear_saved(now)
        elif view.seal != "saved" and view.is_leader:
            self._unsaved_index = view.configuration_index
        if own is None or roll.quorum_stays:  # A server outside the configuration has no part in the quorum.
            return "go"
        if self.is_saved:
            return "wait" if now - self._saved_at < LINGER_S and self._is_awaited(statuses, view) else "saved"
        # Gossip lists the `silent` servers as running, but they have not answered the roll call. Those that have sent
        # no notice may only be `busy`, and get `DOUBT_S` to answer that they stay.
        silent = {
            server_id for server_id, status in statuses.items() if status in _RUNNING and server_id not in roll.stops
        }
        busy = {server_id for server_id in silent if server_id not in noticed and now - self.began < DOUBT_S}
        if not roll.is_quorum(roll.stops):
            # Too few voters answer to make a backup, or to lift the seal. Wait only if the silent ones could change
            # that.
            if view.seal == "saved":
                return "wait" if roll.is_quorum({*roll.stops, *busy}) else "saved"
            return "wait" if roll.is_quorum({*roll.stops, *silent}) else "missed"
        if not view.seal and roll.is_quorum(roll.staying | busy):
            # The cluster may yet go on, so it must not be sealed too early.
            return "wait"
        # A standby does not start a final backup, because stopping voters may yet pass their votes on, and only they
        # know when that is over.
        return "ask" if view.is_leader and (own.voter or view.seal) else "wait"

    def _is_awaited(self, statuses: Mapping[str, str], view: RaftView) -> bool:
        """Whether this server must stay so that another can leave, or can learn how the cluster has ended."""
        if not view.is_leader:
            return False
        others = [
            server for server in view.servers if server.id != self.server_id and statuses.get(server.id) in _RUNNING
        ]
        if any(status == MemberStatus.LEAVING for server_id, status in statuses.items() if server_id != self.server_id):
            return True  # Even a server that is removed already needs a leader to tell it so.
        if others and view.seal == "held":
            return True  # This seal does not say that all is saved, so the others have to ask the leader.
        # A leader also stays until the servers that it hears have stored the last change of the seal.
        heard = [server for server in others if is_working(server, LINGER_S)]
        return view.local == self.server_id and any(
            (server.match_index or 0) < view.configuration_index for server in heard
        )
