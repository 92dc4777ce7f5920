"""Explains why no leader can be reached, in one line for errors, `health` and `status`.

The gateway knows only that a request has found no leader. Before it tells the client, `Leaderless` asks Raft and gossip
what they know, and adds a reason such as "1 of 3 voters can be reached, but a quorum needs 2". Requests that fail
together share one question to each of the two actors.

It also decides when the gateway refuses watches (`why_no_watches`). A cluster that has been replaced, or that stays
sealed, sees no more changes, so its watches would stay silent while the data changes in its successor.
"""

from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from actors.gossip.member import MemberStatus
from actors.gossip.messages import GossipStatusRequest, MembersRequest
from actors.raft.core.messages import RaftStatusRequest
from actors.raft.status import RaftStatus
from actors.raft.store.restoring import NOT_RESTORED
from actors.runtime.actor import AskError
from actors.shared.verdict import OwnershipVerdict
from transport.frozen_texts import NOTHING_CHANGED
from transport.util.program_name import MANUAL
from transport.util.text import counted

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from actors.edge.gateway.data.requests import AnswerClient
    from actors.gossip.member import GossipMember
    from actors.gossip.messages import MembersView
    from actors.runtime.actor import Context
    from actors.shared.identity import Identity

ASK_TIMEOUT_S: Final = 0.15
"""Short, since the client has waited until its deadline."""

SEAL_CHECK_S: Final = 1.0
"""How often the gateway calls `check_seal`, while it has watches or the cluster is sealed."""
LONG_SEAL_S: Final = 10.0
"""A seal ends the watches once it has lasted this long.  The seal of an ordinary restart is lifted sooner."""

SHOWN_MAX: Final = 3
"""At most so many servers are named."""

_ADVICE: Final = (
    "start the missing servers with their data directories, or, if a majority is permanently lost, run "
    "`recover --address` with the address of a server that has data"
)
_ADVICE_TO_WAIT: Final = (
    "--auto-recover will restore the cluster if the missing servers are replaced or leave the DNS name; after a few "
    "seconds, `health` shows what the recovery is waiting for"
)
_ADVICE_TO_ASK: Final = "to learn whether --auto-recover can act, run `health` on a server that has data"
_ADVICE_BESIDE_ANOTHER: Final = (
    "this server has met another cluster, which `health` shows. If that cluster was recovered from this cluster and "
    "has your data, join it with an empty --data-dir; otherwise see "
    f"{MANUAL}/operations/recovery.md#two-clusters-have-met"
)

SEALED: Final = (
    "the cluster answers only stale reads, because it was sealed for a final backup or for a successor. It will "
    "serve again when a majority of its voters is running and it holds the ownership lease at the backup target "
    f"({MANUAL}/operations/backups.md)"
)
ASKS_TARGET: Final = (
    "after a start or a loss of contact, the leader must first check the backup target to see whether another "
    "cluster has replaced this cluster. If this lasts, `health` at the leader says why"
)


class Leaderless:
    """Answers requests that found no leader, with the reason.

    auto_recovers: whether --auto-recover could act without an operator.  has_target: whether --backup-to is set.
    """

    def __init__(
        self, context: Context, identity: Identity, auto_recovers: Callable[[], bool], *, has_target: bool = False
    ) -> None:
        self.has_target = has_target
        self._sealed_since = inf
        """When `check_seal` first saw the present seal, or infinity if the cluster is not sealed."""
        self.verdict = OwnershipVerdict()
        """Whether the ownership lease lets this server serve, or names a successor.  The gateway keeps it up to date.
        """
        self._context = context
        self._identity = identity
        self._auto_recovers = auto_recovers
        self._answers: list[AnswerClient] = []
        """The answers that wait for the reason.  The task `_ask` runs whenever there are any."""

    def answer(self, answer: AnswerClient) -> None:
        """Send this answer with the reason added."""
        self._answers.append(answer)
        if len(self._answers) == 1:  # Otherwise the question is under way, and this answer shares it.
            self._context.spawn(self._ask(), name="why no leader")

    async def _ask(self) -> None:
        why = await self.why()
        answers, self._answers = self._answers, []
        for answer in answers:
            # The reason goes before "; nothing was changed", if the message has that, and otherwise at the end.
            no_leader, outcome, rest = answer.response.message.partition(NOTHING_CHANGED)
            message = f"{no_leader}: {why}{outcome}{rest}"
            self._context.reply(answer.sender, replace(answer.response, message=message))

    @property
    def is_sealed(self) -> bool:
        """Whether the cluster was sealed at the last `check_seal`."""
        return self._sealed_since < inf

    async def check_seal(self) -> None:
        """Ask Raft whether the cluster is sealed."""
        with suppress(AskError):
            raft: RaftStatus = await self._context.ref("raft").ask(RaftStatusRequest(), timeout_s=LONG_SEAL_S)
            self._sealed_since = min(self._sealed_since, self._context.now()) if raft.sealed else inf

    def why_no_watches(self) -> str:
        """Why watches must be refused, because the data may be changing in another cluster; "" if they are allowed."""
        is_long_sealed = self._context.now() >= self._sealed_since + LONG_SEAL_S
        return self.verdict.why_replaced or (SEALED if is_long_sealed else "")

    async def why(self) -> str:
        """Why no leader can be reached, in one line.

        The first of these that applies is the reason: the server has not joined a cluster, its cluster has been
        replaced, a new cluster has not restored its backup yet, or the ownership lease has not been confirmed.
        Otherwise `why_no_quorum` looks at the seal and the voters.
        """
        try:
            if not self._identity.cluster_id:
                gossip = await self._context.ref("gossip").ask(GossipStatusRequest(), timeout_s=ASK_TIMEOUT_S)
                return why_unjoined(self._identity.name, gossip.value)
            raft: RaftStatus = await self._context.ref("raft").ask(RaftStatusRequest(), timeout_s=ASK_TIMEOUT_S)
            view = await self._context.ref("gossip").ask(MembersRequest(), timeout_s=ASK_TIMEOUT_S)
        except AskError as error:
            return f"{self._identity.name} cannot determine the reason ({error})"
        if replaced := self.verdict.why_replaced:
            return f"the cluster is sealed: {replaced}" if raft.sealed else replaced
        # `serves` is false until a new cluster has restored its backup.
        if raft.quorum and not raft.serves and raft.voters:
            return f"{NOT_RESTORED}: run `health` to see the state of the restore"
        may_serve = not self.has_target or self.verdict.may_serve(self._context.boot_now())
        if raft.quorum and not (may_serve or raft.sealed):
            return ASKS_TARGET
        return why_no_quorum(self._identity.name, raft, view, auto_recovers=self._auto_recovers())


def why_no_quorum(name: str, raft: RaftStatus, view: MembersView, *, auto_recovers: bool) -> str:
    """The reason of a server that has joined a cluster, and what to try."""
    if raft.sealed and raft.quorum:
        return SEALED
    members = view.members
    alive = [member for member in members if member.status == MemberStatus.ALIVE]
    if not any(peer.voter for peer in raft.peers):
        return _why_empty(name, raft, members, auto_recovers=auto_recovers)
    statuses = {member.id: str(member.status) for member in members}
    known = {peer.id for peer in raft.peers}
    # A server that has lost its disk comes back with its old name or address, but with a new id.  It would be confusing
    # to call the old one just "failed" while the new one is alive.
    newcomers = {label for member in alive if member.id not in known for label in (member.name, member.address)}
    for peer in raft.peers:
        if statuses.get(peer.id) != MemberStatus.ALIVE and newcomers & {peer.name, peer.address}:
            statuses[peer.id] = "replaced by a new server, which has no vote"
    advice = _ADVICE_TO_WAIT if auto_recovers else _ADVICE
    why = why_leaderless(name, raft, statuses, _ADVICE_BESIDE_ANOTHER if view.other_clusters else advice)
    return f"the cluster is sealed for a final backup, and {why}" if raft.sealed else why


def _why_empty(name: str, raft: RaftStatus, members: Sequence[GossipMember], *, auto_recovers: bool) -> str:
    """The reason of a server that has no log yet.  It knows no voters, and has to wait until a leader adds it."""
    if raft.storage_error:
        return f"{name} has no data yet, and its disk does not accept writes ({raft.storage_error})"
    others = [
        f"{member.name} at {member.address}"
        for member in members
        if member.status == MemberStatus.ALIVE and member.name != name
    ]
    ask = f"see `status` at {_some(others)}" if others else "no other member is alive"
    # Only a server that still has data knows whether --auto-recover can act.
    advice = _ADVICE_TO_ASK if auto_recovers else _ADVICE
    return (
        f"{name} has no data yet, and is waiting for a leader to add it. If this continues, the cluster has no quorum "
        f"or cannot reach this server: {ask}; {advice}"
    )


def _some(texts: Sequence[str]) -> str:
    more = f" and {len(texts) - SHOWN_MAX} more" if len(texts) > SHOWN_MAX else ""
    return f"{', '.join(texts[:SHOWN_MAX])}{more}"


def why_unjoined(name: str, gossip: Mapping[str, Any]) -> str:
    """The reason of a server that belongs to no cluster yet, from gossip's status.

    `mustering` says what a founder still waits for, and `seeking` has the peers that the server asks to let it in.
    """
    mustering = gossip.get("mustering") or []
    if mustering:
        return f"{name} has not started a cluster yet ({'; '.join(mustering[:SHOWN_MAX])})"
    seeking = gossip.get("seeking") or []
    heard = [f"{seek['address']}: {seek['error'] or 'no answer yet'}" for seek in seeking[:SHOWN_MAX]]
    return f"{name} has not joined a cluster yet ({'; '.join(heard) or 'it knows no peer to ask'})"


def why_leaderless(name: str, raft: RaftStatus, statuses: Mapping[str, str], advice: str = _ADVICE) -> str:
    """Say how many voters can be reached, and which are missing.  statuses: each server's status in gossip, by id.

    Only this server's own disk is mentioned, because it knows nothing about the others' disks.
    """
    disk = f"; the disk of {name} does not accept writes ({raft.storage_error})" if raft.storage_error else ""
    voters = [peer for peer in raft.peers if peer.voter]
    missing = [peer for peer in voters if statuses.get(peer.id) != "alive"]
    quorum = len(voters) // 2 + 1
    there = f"{len(voters) - len(missing)} of {counted(len(voters), 'voter')} can be reached"
    named = [f"{peer.name} at {peer.address} ({statuses.get(peer.id, 'unknown')})" for peer in missing]
    gone = f"; missing: {_some(named)}" if named else ""
    if len(voters) - len(missing) < quorum:
        return f"{there}, but a quorum needs {quorum}{gone}{disk}; {advice}"
    # A server that cannot write neither stands for election nor votes.
    outlook = "" if disk else ": an election may be in progress, so try again"
    return f"{there}, which is a quorum{outlook}{gone}{disk}"
