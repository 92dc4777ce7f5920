"""Describes Raft's state for ``status``, ``raft peers`` and the reconciler.

Do not rename the fields of ``RaftStatus`` and ``PeerStatus``, because scripts read them as keys of JSON.

`StatusReporter.report` builds a `RaftStatus` in layers: `raft_status` fills in what the core knows, `with_comparison`
adds what the comparison of replicas has found, and `with_store` adds the size of the key-value store, if there is one.
`raft_view` makes the smaller `RaftView` for the reconciler, and `index_builds` estimates the progress of index builds.
"""

import os
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct, to_builtins
from msgspec.structs import asdict, replace

from actors.raft.core.messages import RaftView, ServerView
from actors.shared.progress import Progress, ProgressTracker, WorkDone
from storage.kv.messages.keys import prefix_span
from transport.telemetry.logs import logger
from transport.wire import message

if TYPE_CHECKING:
    from actors.raft.apply.applier import Applier
    from actors.raft.apply.comparison import Comparison
    from actors.raft.apply.replays import Replays
    from actors.raft.core.configuration import Server
    from actors.raft.core.core import RaftCore
    from actors.raft.core.peer_progress import PeerProgress
    from actors.raft.disk import Disk
    from actors.raft.parts import RaftParts
    from storage.kv.state.keyspace import Keyspace
    from storage.usage.quota import Quota

BEHIND_MAX_S: Final = 5.0
"""A server has caught up if it has applied all that was committed this long ago. Its own commit index cannot tell,
because that never goes beyond the end of its own log."""
_SAMPLED_BUILDS: Final = 16


class PeerStatus(Struct, frozen=True, kw_only=True):
    """A server of the configuration.  Only a leader knows how the others stand; elsewhere those fields are None."""

    name: str = ""
    id: str
    address: str = ""
    role: str = "none"
    voter: bool = False
    match_index: int | None = None
    """The last entry that it has on disk and that matches the leader's log. Each server also knows this of itself."""
    lag: int | None = None
    """How many committed entries it lacks."""
    heard_s_ago: float | None = None
    stalled: bool | None = None
    """Whether it answers the leader, but stores no entries."""
    unfit: bool = False
    """Whether the leader finds it silent, stalled or still loading its data. Followers hear this from the leader."""
    snapshot: dict[str, int] | None = None
    """How far a snapshot has come on its way there."""
    quarantined: bool | None = None
    """Whether its store is in quarantine. Each server also knows this of itself."""


@message("raft.status_reply")
class RaftStatus(Struct, frozen=True, kw_only=True):
    """One server's view of Raft and of its state machine."""

    role: str = "standby"
    term: int = 0
    voted_for: str | None = None
    leader: str = ""
    leader_id: str = ""
    leader_address: str = ""
    commit_index: int = 0
    applied_index: int = 0
    caught_up: bool = False
    last_index: int = 0
    last_term: int = 0
    durable_index: int = 0
    """The last entry that is on this server's disk."""
    snapshot_index: int = 0
    snapshot_arriving: dict[str, int] | None = None
    log_entries: int = 0
    configuration_index: int = 0
    configuration_committed: bool = False
    is_newcomer: bool = False
    """Whether this server has no vote, and no committed configuration lists it yet."""
    elections: int = 0
    """How often this server has stood for election."""
    follower_commits: int = 0
    """How many entries this server has committed before its leader said so (core/follower_commit.py)."""
    established: bool = False
    """Whether this server leads and has committed an entry of its term."""
    voters: list[str] = []
    standbys: list[str] = []
    level: int = 0
    """The cluster's level of features and formats."""
    level_error: str = ""
    """Why this server takes no entries at its leader's level."""
    sealed: bool = False
    quorum: bool = False
    storage_error: str = ""
    disk_stuck_s: float = 0.0
    commit_stalled_s: int = 0
    """How long the leader's entries have waited with none committed."""
    clock_offset_s: float = 0.0
    """How far this server's clock is ahead of the cluster's time."""
    divergence: str = ""
    """Why a leader contradicts what is committed here, which means that a data directory was put back."""
    peers: list[PeerStatus] = []

    # These fields describe the key-value store, if `has_keys`. `store_full` is the alarm of the quota, and
    # `store_over_budget` that of the memory budget. Each is "" while there is no alarm.
    store_keys: int = 0
    store_bytes: int = 0
    store_quota_bytes: int = 0
    store_full: str = ""
    store_budget_ratio: int | float = 0
    store_over_budget: str = ""

    warnings: list[str] = []
    progress: list[Progress] = []
    """The long jobs under way, such as an index build. For `status`, the gateway adds those that are not Raft's."""

    # The comparison of replicas (actors/raft/apply/comparison.py).
    compared_index: int = 0
    """The index at which the stores were last found equal."""
    differences: list[str] = []
    """The differences that need an operator. Those that heal by themselves are among the `warnings`."""
    quarantine: str = ""
    """Why this server's store is in quarantine, or ""."""
    doubt: str = ""
    """Why this server's copy may be wrong."""
    sides: list[list[str]] = []
    has_last_copy: bool = False
    """Whether this server is the only one left on its side of a dispute."""
    evidence: list[str] = []

    restoring: bool = False
    """Whether the latest configuration says that the cluster has yet to restore its backup."""
    serves: bool = True
    """False until this server has applied the end of that restore."""
    apply_error: str = ""
    """Why this server cannot apply its next entry, or ""."""
    app: str = ""
    """The name of the state machine that this server runs."""
    has_keys: bool = False

    def to_json(self) -> dict[str, Any]:
        """The fields that `status` shows.  The peers have a report of their own."""
        fields = asdict(self) | {"progress": to_builtins(self.progress)}
        del fields["peers"], fields["voted_for"]
        if not self.store_over_budget:
            del fields["store_over_budget"]
        return {name: value for name, value in fields.items() if self.has_keys or not name.startswith("store_")}


class StatusReporter:
    """Collects the status from the parts of the Raft actor.

    `replays` knows the entries that have failed to be applied. `evidence` lists the folders of stores that differed.
    """

    def __init__(self, parts: RaftParts, disk: Disk, replays: Replays, evidence: list[str]) -> None:
        self._parts, self._disk, self._replays, self._evidence = parts, disk, replays, evidence
        self.progress = ProgressTracker(logger("quorate.raft").info)

    def report(self, prefixes: tuple[str, ...]) -> RaftStatus:
        """Return the current status.

        `prefixes` are the keys that the reader may see. Warnings name tables and rows only under those prefixes.
        """
        parts = self._parts

        def with_largest(line: str) -> str:
            """Add the name of the largest table to a line about a lack of room, unless the line is empty."""
            largest = parts.sizes.largest(prefixes) if line else ""
            return f"{line}; {largest}" if largest else line

        evidence = [*filter(os.path.exists, self._evidence)]  # The operator ends a warning by removing its folder.
        status = replace(
            with_comparison(raft_status(parts.core, parts.applier, self._disk), parts.core, parts.comparison),
            warnings=[
                *map(with_largest, parts.guard.warnings()),
                *parts.snapshots.warnings(),
                *self._replays.warnings(parts.context.now()),
                *parts.wall_clock.warnings(),
                *parts.duplicates.warnings(prefixes),
                *(
                    f"a copy of the store that differed is kept in {folder}: remove it when you have examined it"
                    for folder in evidence
                ),
                *(() if parts.comparison.needs_operator else parts.comparison.lines()),
            ],
            clock_offset_s=parts.wall_clock.offset_s(),
            progress=self.progress.shown,
            evidence=evidence,
            restoring=parts.core.state.configuration.restoring,
            serves=not parts.restoring.refuses_clients(),
            apply_error=self._replays.error(parts.applier.applied),
            app=parts.identity.app,
        )
        keys = parts.applier.keyspace()
        if keys is None:
            return status
        status = replace(with_store(status, keys, parts.quota), **parts.guard.status_fields())
        return replace(
            status, store_full=with_largest(status.store_full), store_over_budget=with_largest(status.store_over_budget)
        )


def raft_status(core: RaftCore, applier: Applier, disk: Disk) -> RaftStatus:
    """The part of the status that consensus knows."""
    state = core.state
    configuration = state.configuration
    leader = configuration.get(state.leader or "")
    return RaftStatus(
        role=core.role,
        term=state.engine.term,
        voted_for=state.engine.voted_for,
        leader=leader.name if leader else "",
        leader_id=state.leader or "",
        leader_address=leader.address if leader else "",
        commit_index=state.engine.commit,
        applied_index=applier.applied,
        # `fresh_at` is when this server last had all committed entries applied. It also works on a follower.
        caught_up=state.now - core.leader.fresh_at() <= BEHIND_MAX_S,
        last_index=state.journal.last_index,
        last_term=state.journal.last_term,
        durable_index=state.journal.durable_index,
        snapshot_index=state.snapshot.index if state.snapshot else 0,
        snapshot_arriving=core.receiver.progress,
        log_entries=len(state.journal) - 1,  # The length includes the anchor, the position that the entries follow.
        configuration_index=state.configurations.latest_index,
        configuration_committed=state.configurations.latest_index <= state.engine.commit,
        is_newcomer=state.configurations.is_newcomer(state.self_id, state.engine.commit),
        elections=core.election.campaigns,
        follower_commits=core.follower_commit.count,
        established=core.leader.is_established,
        voters=[server.name for server in configuration.servers if server.voter],
        standbys=[server.name for server in configuration.servers if not server.voter],
        level=configuration.level,
        level_error=state.why_no_entries(state.leader) if state.leader and not state.engine.is_leader else "",
        sealed=bool(configuration.seal),
        quorum=_has_quorum(core),
        storage_error=disk.error or disk.other_error,
        disk_stuck_s=round(core.stuck_disk.waited_s, 1) if core.stuck_disk.is_stuck and not disk.error else 0.0,
        commit_stalled_s=state.commit_stalled_s if state.leader else 0,
        divergence=state.divergence.why,
        peers=[_peer(core, server) for server in configuration.servers],
    )


def with_comparison(status: RaftStatus, core: RaftCore, comparison: Comparison) -> RaftStatus:
    """The status with what the comparisons of replicas have found."""
    dispute, me = core.state.dispute, core.state.self_id
    servers = {server.id for server in core.state.configuration.servers}
    return replace(
        status,
        compared_index=comparison.agreed_index,
        differences=comparison.lines() if comparison.needs_operator else [],
        quarantine=core.state.quarantine.why,
        doubt=comparison.doubt,
        sides=[[party.name for party in side] for side in dispute.sides] if dispute else [],
        has_last_copy=dispute is not None and dispute.side_of(me) & servers == {me},
    )


def with_store(status: RaftStatus, keys: Keyspace, quota: Quota) -> RaftStatus:
    """The status with the size of the key-value store."""
    return replace(
        status,
        has_keys=True,
        store_keys=len(keys.stored_values),
        store_bytes=keys.charged_bytes,
        store_quota_bytes=quota.limit,
        store_full=quota.alarm(keys) if quota.is_full else "",
    )


def index_builds(keys: Keyspace) -> WorkDone:
    """How many rows the index builds have passed, of how many in all. Call this only while a build is under way.

    If there are many builds, the first ones are counted, and the result is scaled up to all of them.
    """
    building = keys.indexes.building
    sample = [*islice(building.values(), _SAMPLED_BUILDS)]
    # `table` is the prefix of a table's keys, and `next_row` is the key that its build has reached.
    done = sum(keys.stored_values.count(index.table, index.next_row or index.table) for index in sample)
    total = sum(keys.stored_values.count(*prefix_span(index.table)) for index in sample)
    return WorkDone("building indexes", done * len(building) // len(sample), total * len(building) // len(sample))


def _has_quorum(core: RaftCore) -> bool:
    """Whether a majority works.  A leader counts replies; a follower assumes so while it hears a leader."""
    state = core.state
    if not state.configuration.voters:
        # An empty server may hear a leader only because it has got the address of a voter that is gone.
        return False
    return state.is_quorum(core.leader.working_peers()) if state.engine.is_leader else state.hears_leader()


def _peer(core: RaftCore, server: Server) -> PeerStatus:
    match = _match(core, server.id)
    transfer = core.sender.progress_of(server.id)
    return PeerStatus(
        name=server.name,
        id=server.id,
        address=server.address,
        role=_role(core, server),
        voter=server.voter,
        match_index=match,
        lag=None if match is None else max(core.state.engine.commit - match, 0),
        heard_s_ago=_heard_s_ago(core, server.id),
        stalled=_is_stalled(core, server.id) if core.state.engine.is_leader else None,
        unfit=bool(core.state.leader) and server.id in core.state.unfit_peers,
        snapshot=asdict(transfer) if transfer else None,
        quarantined=_is_quarantined(core, server.id),
    )


def _is_quarantined(core: RaftCore, server_id: str) -> bool | None:
    if server_id == core.state.self_id:
        return bool(core.state.quarantine.why)
    progress = _progress(core, server_id)
    return None if progress is None else progress.is_in_quarantine


def _role(core: RaftCore, server: Server) -> str:
    if server.id == core.state.leader:
        return "leader"
    return "follower" if server.voter else "standby"


def raft_view(core: RaftCore) -> RaftView:
    """What the reconciler plans with."""
    state = core.state
    return RaftView(
        local=state.self_id,
        is_leader=state.engine.is_leader,
        # The configuration may be changed once this leader has committed an entry of its term, knows which voters
        # answer it, and has no earlier change still uncommitted.
        is_settled=(
            core.leader.is_established
            and core.leader.knows_who_answers
            and state.configurations.latest_index <= state.engine.commit
        ),
        configuration_index=state.configurations.latest_index,
        commit_index=state.engine.commit,
        servers=[_server_view(core, server) for server in state.configuration.servers],
        seal=state.configuration.seal,
    )


def _server_view(core: RaftCore, server: Server) -> ServerView:
    view = ServerView(
        server.id,
        server.name,
        server.address,
        server.voter,
        _match(core, server.id),
        _heard_s_ago(core, server.id),
        side=_side_of(core, server.id),
    )
    progress = _progress(core, server.id)
    if progress is None:
        return view
    return replace(
        view,
        is_stalled=progress.lag.is_stalled,
        stored_s_ago=core.stalled_peers.stored_s_ago(server.id),
        is_catching_up=progress.is_catching_up,
        round_trip_s=min(progress.latest_trips_s, default=None),
    )


def _side_of(core: RaftCore, server_id: str) -> int:
    """The number of a server's side in a dispute, from 1; or 0 if it is on no side."""
    sides = core.state.dispute.sides if core.state.dispute else ()
    for number, side in enumerate(sides, 1):
        if any(party.id == server_id for party in side):
            return number
    return 0


def _progress(core: RaftCore, server_id: str) -> PeerProgress | None:
    """What this server knows of a peer as its leader. It is None on a follower, and for the leader itself."""
    return core.leader.progress.get(server_id) if core.state.engine.is_leader else None


def _is_stalled(core: RaftCore, server_id: str) -> bool:
    progress = core.leader.progress.get(server_id)
    return progress is not None and progress.lag.is_stalled


def _match(core: RaftCore, server_id: str) -> int | None:
    """What a server has on disk: a leader knows it of everybody, another server only of itself."""
    if server_id == core.state.self_id:
        return core.state.journal.durable_index
    return core.state.engine.match_index[server_id] if core.state.engine.is_leader else None


def _heard_s_ago(core: RaftCore, server_id: str) -> float | None:
    progress = _progress(core, server_id)
    return None if progress is None else round(core.leader.silent_s(progress), 3)
