"""Builds the answers to operators' questions about a server and its cluster: `status`, `health`, `members` and others.

operations.py asks Raft, gossip and the other actors, and passes their answers to a function here, which only arranges
them. Most results are plain data that goes out as JSON, so their keys must stay as they are. The command line turns
them into text with actors/edge/console/views.py.

Two arguments recur: `raft` is this server's `RaftStatus`, whose `peers` are the servers in Raft's configuration, and
`view` is gossip's list of members, in which `local` is this server's id. `why_replaced` says which successor has taken
over from this cluster, and is otherwise empty.

Most of the file is about `health`. A check passes or fails, and decides the probes /health and /ready. An alarm or a
warning is only a line of text for the operator.
"""

import os
import platform
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from attrs import asdict
from msgspec import structs

from actors.edge.backups.messages import BackupStatus
from actors.edge.gateway.admission.histogram import BOUNDS_S
from actors.edge.gateway.data.leaderless import ASKS_TARGET, SEALED, why_no_quorum, why_unjoined
from actors.edge.gateway.operations.status import ServerStatus, TlsStatus
from actors.gossip.member import MemberStatus
from actors.raft.core.stalled_peers import SILENT_S
from actors.raft.status import PeerStatus, RaftStatus
from actors.raft.store.restoring import NOT_RESTORED
from actors.reconciler.zones import TAG, UNTAGGED, node_of, vital_zones, zone_of
from storage.levels import LEVEL, NEW_AT
from transport.system.descriptors import open_descriptors
from transport.system.memory import resident_bytes
from transport.version import __version__

if TYPE_CHECKING:
    from actors.edge.gateway.data.requests import GatewayCore
    from actors.edge.gateway.operations.server_interface import ServerInterface
    from actors.gossip.member import GossipMember
    from actors.gossip.messages import MembersView
    from actors.shared.identity import Identity

Json = dict[str, Any]

UNSHIPPED_GRACE_S: Final = 10.0
"""How long beyond --ship-every a write may wait without a warning: an election and a retry fit into it."""

SERF_NAMES: Final = {
    "lamport": "member_time",
    "event_clock": "event_time",
    "query_clock": "query_time",
    "queue": "intent_queue",
}
"""Serf's names for fields of gossip's status."""

COUNTED: Final = (
    MemberStatus.ALIVE,
    MemberStatus.SUSPECT,
    MemberStatus.FAILED,
    MemberStatus.LEAVING,
    MemberStatus.LEFT,
)

COMMIT_STALL_MAX_S: Final = 5
"""The command `health` fails once writes have waited this long with none committed."""

LOOP_LAG_MAX_S: Final = 1.0
"""A server whose event loop is later than this may lose leadership, and suspect members that are well."""

APPLY_LAG_MAX: Final = 1_000
"""Committed entries that a ready server may still have to apply."""

TOLERANT_FROM_SERVERS: Final = 3
"""A smaller cluster cannot survive a failure, and is warned of it only if its servers name their nodes."""


def status_report(
    server: ServerInterface, raft: RaftStatus, view: MembersView, gossip: Mapping[str, Any], why_replaced: str
) -> ServerStatus:
    """The answer to `status`: this server, its view of the cluster, and the servers that it wants to join."""
    identity = server.identity
    unjoined = why_unjoined(identity.name, gossip)
    counts = Counter(str(member.status) for member in view.members)
    return ServerStatus(
        cluster_id=identity.cluster_id,
        cluster_name=identity.cluster_name,
        node=identity.name,
        id=identity.id,
        address=identity.address,
        raft=raft,
        why_no_quorum=_why_no_quorum(server, raft, view, why_replaced) if identity.cluster_id else unjoined,
        members=dict(sorted(counts.items())),
        join_state=gossip["join_state"],
        seeking=gossip["seeking"],
        mustering=gossip["mustering"],
        turned_away=gossip["turned_away"],
        http=server.config.http_address,
        http_tokens_fault=server.tokens.error if server.tokens else "",
        tls=_tls(server),
        memory=server.memory_report(),
        unshipped_max_s=server.config.ship_every + UNSHIPPED_GRACE_S if server.config.backup_to else None,
        starting=server.is_starting,
        is_replaced=bool(why_replaced),
        recovering=server.survivor.is_recovering,
        recovery_fault=server.survivor.error,
        recovery_copy=server.survivor.copy,
        auto_recover_fault=server.survivor.auto_fault,
        auto_recover_blocked=server.survivor.is_auto_blocked,
        bootstrap_expect=server.config.bootstrap_expect,
        peer_options=[*server.config.peers],
        monitor_port=server.config.monitor_port or None,
        data_dir=str(server.config.data_dir.absolute()),
        uptime_s=round(server.uptime_s(), 3),
        loop_lag_s=round(server.system.loop_lag_s(), 4),
        boot=identity.boot,
        version=__version__,
        known_level=LEVEL,
        max_level=server.config.max_level or None,
    )


def releases_report(raft: RaftStatus, statuses: Mapping[str, ServerStatus]) -> Json:
    """The answer to `releases`, made of the `status` of the servers that have answered, by id.

    `upgrade` is null once the cluster has reached this release's level. Until then, it says what that level brings,
    which servers are not known to support it (`waits_for`), and which forbid it with --max-level (`held_by`).
    """
    servers = []
    for peer in sorted(raft.peers, key=lambda peer: peer.name):
        row: Json = {"name": peer.name, "id": peer.id, "version": None, "known_level": None, "max_level": None}
        if status := statuses.get(peer.id):
            row |= {"version": status.version, "known_level": status.known_level, "max_level": status.max_level}
        servers.append(row)
    upgrade = {
        "level": LEVEL,
        "brings": [news for level in range(raft.level, LEVEL) for news in NEW_AT.get(level + 1, ())],
        "waits_for": [row["name"] for row in servers if (row["known_level"] or 0) < LEVEL],
        "held_by": [row["name"] for row in servers if (row["max_level"] or LEVEL) < LEVEL],
    }
    return {"servers": servers, "upgrade": upgrade if servers and raft.level < LEVEL else None}


def info_report(
    server: ServerInterface, raft: RaftStatus, gossip: Mapping[str, Any], view: MembersView, handlers: Mapping[str, Any]
) -> Json:
    """The answer to `info`: this server in detail, in sections as Serf has them."""
    identity, config = server.identity, server.config
    counts = Counter(str(member.status) for member in view.members)
    own = next((member for member in view.members if member.id == view.local), None)
    return {
        "agent": {
            "name": identity.name,
            "id": identity.id,
            "address": identity.address,
            "cluster_id": identity.cluster_id,
            "version": __version__,
            "app": identity.app,
            "profile": config.timing_profile,
            "data_dir": str(config.data_dir.absolute()),
            "boot": identity.boot,
            "uptime_s": round(server.uptime_s(), 3),
        },
        "event_handlers": dict(handlers),
        "runtime": {**_process(), "loop_lag_s": round(server.system.loop_lag_s(), 4)},
        "gossip": {
            **{SERF_NAMES.get(key, key): value for key, value in _scalars(gossip).items() if key != "cluster_id"},
            **{status.value: counts[status.value] for status in COUNTED},
            "encrypted": config.key_file is not None,
        },
        "seeking": {
            seek["address"]: ", ".join(filter(None, [f"attempt {seek['attempts']}", seek["error"]]))
            for seek in gossip["seeking"]
        },
        "counters": dict(gossip["counters"]),
        "raft": {
            **_scalars(raft.to_json()),
            "peers": len(raft.peers),
            "voters": len(raft.voters),
            "standbys": len(raft.standbys),
        },
        "tags": dict(sorted(own.tags.items())) if own is not None else {},
    }


def _scalars(report: Mapping[str, Any]) -> Json:
    return {key: value for key, value in report.items() if isinstance(value, str | int | float | bool)}


def _process() -> Json:
    """This process and its machine."""
    return {
        "os": platform.system().lower(),
        "arch": platform.machine(),
        "python": platform.python_version(),
        "pid": os.getpid(),
        "cpu_count": os.cpu_count(),
        "cpu_s": round(time.process_time(), 3),
        "memory_bytes": resident_bytes(),
        "threads": threading.active_count(),
        "open_files": len(open_descriptors()),
    }


def member_rows(view: MembersView, raft: RaftStatus | None, rtts: Mapping[str, float]) -> list[Json]:
    """The answer to `members`.

    `role` is the member's role in Raft. It is "none" outside the configuration, and null if Raft has not answered.
    `status_age_s` says how long the member has had its status, and is null if it is alive. `rtt_ms` is the estimated
    round trip from this server, and is null until one has been measured.
    """
    roles = {peer.id: peer.role for peer in raft.peers} if raft is not None else {}
    rows = []
    for member in sorted(view.members, key=lambda member: (member.name, member.id)):
        role = None if raft is None else _role(roles.get(member.id, "none"), member.status)
        rows.append(_member_row(member, role, rtts.get(member.id), is_local=member.id == view.local))
    return rows


def peer_rows(raft: RaftStatus, reasons: Mapping[str, str], members: Sequence[GossipMember]) -> list[Json]:
    """The answer to `raft peers`: Raft's configuration, with the reconciler's reason for each server.

    `status` is the server's status in gossip, null if it has none.  Members outside the configuration come last, with
    the role "none".
    """
    inside = {peer.id for peer in raft.peers}
    statuses = {member.id: str(member.status) for member in members}
    outside = [member for member in members if member.id in reasons and member.id not in inside]
    rows = []
    for peer in [
        *raft.peers,
        *(PeerStatus(name=member.name, id=member.id, address=member.address) for member in outside),
    ]:
        status = statuses.get(peer.id)
        # `members` is empty if gossip has not answered, and a missing status then does not mean that a server is gone.
        role = _role(peer.role, status) if members else peer.role
        rows.append(structs.asdict(peer) | {"role": role, "status": status, "reason": reasons.get(peer.id, "")})
    return rows


def _role(role: str, status: str | None) -> str:
    """The role to show.  A follower that is gone follows nobody, but keeps its vote until the configuration changes."""
    return "voter" if role == "follower" and status in (MemberStatus.FAILED, MemberStatus.LEFT, None) else role


def why_report(view: MembersView, rows: Sequence[Json]) -> Json | None:
    """The answer to `members --why`: the member and the trail that led to its status; None for an unknown one."""
    by_id = {row["id"]: row for row in rows}
    for member_id, trail in view.why.items():
        if member_id in by_id:
            steps = [{"age_s": step.age_s, "event": step.event, "by": step.by, "detail": step.detail} for step in trail]
            return {"member": by_id[member_id], "why": steps}
    return None


def force_leave_report(member: Mapping[str, Any], raft: RaftStatus | None) -> Json:
    """The answer to `force_leave`. The member keeps its vote if there is no quorum, since only a leader removes it."""
    peers = raft.peers if raft is not None and not raft.quorum else ()
    return {**member, "keeps_vote": any(peer.id == member["id"] and peer.voter for peer in peers)}


def health_report(
    server: ServerInterface,
    raft: RaftStatus | None,
    view: MembersView | None,
    why_wait: str | None,
    unjoined: str = "",
    why_replaced: str = "",
) -> Json:
    """The answer to `health`: all checks and their results.

    A server is `healthy` if it works, and its cluster has a leader and a quorum. It is `ready` if it also listens at
    all its ports, is a member, is in the Raft configuration, has applied nearly all committed entries, and does not
    have to wait until it is made a voter.

    `raft`, `view` and `why_wait` are None where their actor does not answer.  `why_wait` is the reconciler's reason why
    a starting server still waits for its vote, or "" if it does not.  `unjoined`: why this server has no cluster yet.
    """
    why = unjoined
    if not why and raft and view:
        why = _why_no_quorum(server, raft, view, why_replaced)
    healthy = [_actors_check(server.system.actors()), _loop_check(server.system.loop_lag_s()), *_raft_checks(raft, why)]
    ready = [_member_check(view), *_serving_checks(raft, server.identity, why_wait)]
    # `serves` is false until a new cluster has restored its backup.
    if raft and raft.voters and not raft.serves:
        detail = NOT_RESTORED
        if not server.config.backup_to:
            detail += ": start every server with --backup-to, or with an empty data directory"
        ready.append(_check("restored", ok=False, detail=detail))
    # A sealed cluster accepts no more writes, so that its final backup is complete.
    if raft and raft.sealed:
        ready.append(_check("seal", ok=False, detail=SEALED))
    if server.is_starting:
        ready.append(_check("started", ok=False, detail="this server is not listening on all its ports yet"))
    of_raft = [*raft.warnings, *_failure_warnings(raft, view)] if raft else []
    return {
        "node": server.identity.name,
        "healthy": all(check["ok"] for check in healthy),
        "ready": all(check["ok"] for check in (*healthy, *ready)),
        "checks": [*healthy, *ready],
        # A full store fails no check.  A load balancer would take all servers out, and so block reads and deletes too.
        "alarms": [*filter(None, (raft.store_full, raft.store_over_budget))] if raft else [],
        # The next three fail the command `health`, but no probe, because a restart would not end them. `differences`
        # are those between the servers' copies of the store that need an operator.
        "differences": [*raft.differences] if raft else [],
        "other_clusters": view.other_clusters if view else [],
        "commit_stall": _commit_stall(raft),
        # Problems that an operator should see, but that fail no probe and change no exit code.
        "warnings": [*server.container_warnings(), *server.system.loop_warnings(), *of_raft, *server.survivor.warnings],
    }


def with_backups(health: Json, backups: BackupStatus, ship_every_s: float) -> Json:
    """The answer to `health` with the warnings about --backup-to, and the age of the oldest unshipped write."""
    warnings = list(health["warnings"])
    if error := backups.error or backups.ship_error:
        warnings.append(f"backups fail: {error}")
    if backups.unshipped_s > ship_every_s + UNSHIPPED_GRACE_S:
        warnings.append(
            f"the writes of the last {backups.unshipped_s:.0f} s have not been shipped, and would be lost if all "
            "disks were lost"
        )
    # `upkeep_error` is about testing and pruning the target.  While backups fail anyway, it is only worth a line if it
    # says that the target cannot be restored.
    if backups.upkeep_error and (backups.unrestorable or not error):
        warnings.append(backups.upkeep_error)
    warnings += backups.key_warnings
    health = health | {"warnings": warnings}
    if backups.ships:
        health["unshipped_s"] = backups.unshipped_s
    return health


def with_lease(health: Json, error: str, *, may_serve: bool = True) -> Json:
    """Add the state of the ownership lease to the answer to `health`.

    A server that may not serve without the lease is not ready.  The lease's error becomes an alarm, unless an alarm has
    that text already.
    """
    if health["ready"] and not may_serve:
        check = _check("target", ok=False, detail=error or ASKS_TARGET)
        health = health | {"ready": False, "checks": [*health["checks"], check]}
    if error and not any(error in alarm for alarm in health["alarms"]):
        health = health | {"alarms": [*health["alarms"], error]}
    return health


def with_verdict(health: Mapping[str, Any]) -> dict[str, Any]:
    """The answer to `health` with its `faults` and its `verdict`, which is "healthy", "not ready" or "unhealthy".

    The command `health` and the status page show the verdict. It is for people, so it is stricter than the probes.
    A fault makes the verdict "unhealthy" but fails no probe, because a restart would not end it. There are three kinds:
    the servers' copies of the data differ, this server has met another cluster, or writes wait and the leader commits
    nothing.
    """
    found = [
        *(("replicas", line) for line in health.get("differences", ())),
        *(("cluster", line) for line in health.get("other_clusters", ())),
        ("commits", health.get("commit_stall")),
    ]
    faults = [{"name": name, "ok": False, "detail": detail} for name, detail in found if detail]
    verdict = "unhealthy" if faults or not health["healthy"] else "healthy" if health["ready"] else "not ready"
    return {**health, "verdict": verdict, "faults": faults}


def failure_tolerance(raft: RaftStatus, view: MembersView) -> int:
    """How many more voters may fail before the quorum is lost, as far as this server knows."""
    voters = len(raft.voters)
    return max(0, (voters - 1) // 2 - sum(peer.voter for peer in _down(raft, view)))


def _down(raft: RaftStatus, view: MembersView) -> list[PeerStatus]:
    """The servers of the configuration that are not alive in gossip, or that the leader does not count on."""
    alive = {member.id for member in view.members if member.status == MemberStatus.ALIVE}
    return [peer for peer in raft.peers if peer.id not in alive or peer.unfit]


_KEEP_ITS_DATA: Final = "its store is in dispute and may be the right version, so keep its data and see `replicas diff`"


def _failure_warnings(raft: RaftStatus, view: MembersView | None) -> list[str]:
    """Warn of each stalled server, and of the failures that the cluster would not survive."""
    # When replicas differ and an operator has to decide, `sides` has the names of the servers with each version.
    in_dispute = {name for side in raft.sides for name in side}
    stalled = [
        f"{peer.name} counts as failed: it answers, but stays {peer.lag} entries behind; "
        + (_KEEP_ITS_DATA if peer.name in in_dispute else "check its disk")
        for peer in raft.peers
        if peer.stalled and (peer.heard_s_ago or 0) <= SILENT_S
    ]
    if view is None or not raft.quorum:
        return stalled
    down = _down(raft, view)
    # The size of the cluster counts all voters, and the standbys that are up.
    if sum(peer.voter or peer not in down for peer in raft.peers) < TOLERANT_FROM_SERVERS:
        # Servers that name their node run on a platform such as Kubernetes.  There, draining a node may leave two of
        # three pods, while the third waits for a node.
        if len(raft.voters) == 2 and any(node_of(member) != UNTAGGED for member in view.members):
            return [
                *stalled,
                "the cluster would not survive the loss of a node, because only two servers are running; add a third",
            ]
        return stalled
    return [
        *stalled,
        *_tolerance_warnings(raft, view, down),
        *_zone_warnings(raft, view, down),
        *_node_warnings(raft, view, down),
    ]


def _node_warnings(raft: RaftStatus, view: MembersView, down: Sequence[PeerStatus]) -> list[str]:
    """Warn of each machine whose loss would end the quorum.  `_tolerance_warnings` covers those with one vote."""
    members = {member.id: member for member in view.members}
    up = [node_of(members.get(peer.id)) for peer in raft.peers if peer.voter and peer not in down]
    voters = len(raft.voters)
    return [
        f"the cluster would not survive the loss of node {node!r}, which has {up.count(node)} of the {voters} votes: "
        "move a server to another node, and use at least three nodes"
        for node in vital_zones(up, voters)
        if node != UNTAGGED and up.count(node) > 1
    ]


def _zone_warnings(raft: RaftStatus, view: MembersView, down: Sequence[PeerStatus]) -> list[str]:
    """Warn of each zone whose loss would end the quorum, if any server has a tag that names its zone."""
    members = {member.id: member for member in view.members}
    zones = {peer.id: zone_of(members.get(peer.id)) for peer in raft.peers}
    if all(zone == UNTAGGED for zone in zones.values()):
        return []
    up = [zones[peer.id] for peer in raft.peers if peer.voter and peer not in down]
    voters = len(raft.voters)
    warnings = []
    for zone in vital_zones(up, voters):
        if zone == UNTAGGED:
            warnings.append(
                f"the cluster may not survive the loss of a zone: the tag `{TAG}` is missing on {up.count(zone)} of "
                f"the {voters} voters; set it with `tags set`"
            )
        else:
            warnings.append(
                f"the cluster would not survive the loss of zone {zone!r}, which has {up.count(zone)} of the {voters} "
                "votes: run more servers in other zones, and use at least three zones"
            )
    return warnings


def _tolerance_warnings(raft: RaftStatus, view: MembersView, down: Sequence[PeerStatus]) -> list[str]:
    """Warn if the failure of one more voter would end the quorum."""
    if failure_tolerance(raft, view):
        return []
    missing = ", ".join(peer.name for peer in down if peer.voter)
    if not missing:
        advice = "run `raft peers` to see why the other servers do not vote"
    elif raft.sides:
        advice = f"start {missing}, and do not replace any server until the dispute is decided"
    else:
        advice = f"start or replace {missing}"
        alive = {member.id for member in view.members if member.status == MemberStatus.ALIVE}
        if starting := ", ".join(peer.name for peer in down if peer.voter and peer.id in alive and not peer.stalled):
            advice += f", or wait if {starting} is still loading its data"
    return [f"the cluster would not survive the failure of one more voter: {advice}"]


def requests_report(core: GatewayCore) -> Json:
    """The answer to `requests`: how many requests about data this gateway had, and how long they took (Histogram)."""
    return {
        "in_progress": core.pending,
        **{name: value for name, value in asdict(core.stats).items() if name != "requests"},
        "bounds_s": BOUNDS_S,
        "writes": core.calls.writes.report(),
        "reads": core.calls.reads.report(),
    }


def version_report() -> Json:
    """The answer to `version`: the versions that belong into a bug report."""
    from importlib.metadata import version
    from sqlite3 import sqlite_version

    import zmq

    return {
        "version": __version__,
        "python": platform.python_version(),
        "pysyncobj": version("pysyncobj"),
        "pyzmq": version("pyzmq"),
        "libzmq": zmq.zmq_version(),
        "sqlite": sqlite_version,
    }


def _member_row(member: GossipMember, role: str | None, rtt_ms: float | None, *, is_local: bool) -> Json:
    return {
        "name": member.name,
        "id": member.id,
        "address": member.address,
        "status": str(member.status),
        "tags": dict(sorted(member.tags.items())),
        "role": role,
        "incarnation": member.incarnation,
        "status_age_s": None if member.status == "alive" else round(member.status_age_s, 3),
        "rtt_ms": rtt_ms,
        "local": is_local,
    }


def _check(name: str, ok: bool, detail: str) -> Json:
    return {"name": name, "ok": ok, "detail": detail}


def _actors_check(actors: Sequence[Mapping[str, Any]]) -> Json:
    down = [f"{row['name']} is {row['state']}" for row in actors if row["state"] != "running"]
    return _check("actors", not down, ", ".join(down) or f"all {len(actors)} run")


def _loop_check(lag_s: float) -> Json:
    return _check("loop", lag_s <= LOOP_LAG_MAX_S, f"the event loop is {lag_s * 1000:.0f} ms late")


def _raft_checks(raft: RaftStatus | None, why_none: str) -> list[Json]:
    """The checks of Raft that a healthy server passes. `why_none` says why there is no quorum, or is empty."""
    if raft is None:
        return [_check("raft", ok=False, detail="the raft actor does not answer")]
    leader = raft.leader
    checks = [
        _check("leader", bool(leader), f"{leader} leads in term {raft.term}" if leader else "no leader is known"),
        _quorum_check(raft, why_none),
        _disk_check(raft),
        _check("history", not raft.divergence, raft.divergence or "no leader has contradicted a committed entry"),
    ]
    # These checks are listed only when they fail.
    for name, error in (("level", raft.level_error), ("replica", raft.quarantine), ("apply", raft.apply_error)):
        if error:
            checks.append(_check(name, ok=False, detail=error))
    return checks


def _commit_stall(raft: RaftStatus | None) -> str:
    if raft is None or raft.commit_stalled_s < COMMIT_STALL_MAX_S:
        return ""
    return (
        f"writes are waiting, but {raft.leader} has committed nothing for {raft.commit_stalled_s} s: check the voters' "
        "disks, and the speed and the MTU of the network between them"
    )


def _disk_check(raft: RaftStatus) -> Json:
    if stuck_s := raft.disk_stuck_s:
        return _check("disk", ok=False, detail=f"a write to raft.db has been stuck for {stuck_s:.0f} s")
    return _check("disk", not raft.storage_error, raft.storage_error or "raft.db accepts writes")


def _why_no_quorum(server: ServerInterface, raft: RaftStatus, view: MembersView, why_replaced: str) -> str:
    identity = server.identity
    if not identity.cluster_id:
        return f"{identity.name} has not joined a cluster yet: run `status` to see what its peers answer"
    if raft.quorum:
        return ""
    return why_replaced or why_no_quorum(identity.name, raft, view, auto_recovers=server.survivor.can_auto_recover)


def _quorum_check(raft: RaftStatus, why_none: str) -> Json:
    because = f": {why_none}" if why_none else ""
    if not raft.voters:
        return _check("quorum", ok=False, detail=f"this server is not in a Raft configuration{because}")
    quorum = raft.quorum
    return _check("quorum", quorum, f"{'a' if quorum else 'no'} majority of the voters answers{because}")


def _member_check(view: MembersView | None) -> Json:
    if view is None:
        return _check("member", ok=False, detail="the gossip actor does not answer")
    status = next((str(member.status) for member in view.members if member.id == view.local), "not a member")
    return _check("member", status == "alive", f"this server is {status}")


def _serving_checks(raft: RaftStatus | None, identity: Identity, why_wait: str | None) -> list[Json]:
    """The further checks of Raft that a ready server passes. Without `raft`, `_raft_checks` has already failed."""
    if raft is None:
        return []
    if all(peer.id != identity.id for peer in raft.peers):
        outside = "the Raft configuration"
        if not identity.cluster_id:
            outside = "a Raft configuration, because it has not joined a cluster yet"
        return [
            _check("configuration", ok=False, detail=f"this server is not in {outside}"),
            _check("applied", ok=False, detail="this server does not know which entries are committed"),
        ]
    behind = max(0, raft.commit_index - raft.applied_index)
    detail = f"{behind} committed {'entry is' if behind == 1 else 'entries are'} not applied yet"
    if not raft.caught_up:
        detail = "this server has not caught up with a leader"
    return [
        _check("configuration", ok=True, detail=f"this server's role in Raft is {raft.role}"),
        _check("applied", raft.caught_up and behind <= APPLY_LAG_MAX, detail),
        _vote_check(raft, why_wait),
    ]


def _vote_check(raft: RaftStatus, why_wait: str | None) -> Json:
    """Passes if the server votes, or is a standby that need not wait for a promotion. See `health_report`."""
    # A promotion takes effect before it is committed, so the role alone is not enough.
    if raft.role != "standby" and (why_wait == "" or raft.configuration_committed):
        return _check("vote", ok=True, detail="this server votes")
    if why_wait is None:
        return _check("vote", ok=False, detail="the reconciler actor does not answer")
    return _check("vote", not why_wait, why_wait or "this server is a standby")


def _tls(server: ServerInterface) -> TlsStatus | None:
    tls = server.tls
    if tls is None:
        return None
    return TlsStatus(tls.expires.isoformat(), tls.earliest.what, tls.error)
