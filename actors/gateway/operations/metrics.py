"""The metrics of a server: their definitions, and their values from what its actors report.

Every label has a bound, which its definition names, so a scrape has a largest size.  Counters begin at 0 with each
incarnation of the actor that counts, which Prometheus' `rate` allows for.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, Literal

from attrs import asdict
from msgspec import Struct

from actors.backups.messages import BackupStatus
from actors.gateway.admission.histogram import BOUNDS_S, Histogram
from actors.gateway.data.requests import GatewayCore
from actors.raft.status import RaftStatus

if TYPE_CHECKING:
    from actors.http.certificates import Certificates


PREFIX: Final = "quorate_"
ROLES: Final = ("leader", "follower", "candidate", "standby")
STATUSES: Final = ("alive", "suspect", "failed", "leaving", "left")
QUEUE_STATES: Final[tuple[Literal["ready", "delayed", "claimed", "failed"], ...]] = (
    "ready",
    "delayed",
    "claimed",
    "failed",
)
QUEUE_SERIES_MAX: Final = 100

Json = Mapping[str, Any]
Sample = tuple[list[str], Any]
"""The values of the labels in their order, and the number; of a histogram {"buckets", "count", "sum_s"}."""

Samples = dict[str, list[Sample]]


class Metric(Struct, frozen=True):
    """One metric.  labels: name to what bounds its values."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: Mapping[str, str] = {}


_PEER: Final = {"peer": "id of a server in the Raft configuration"}
_ACTOR: Final = {"actor": "the name of an actor"}
_FILE: Final = {"file": "raft.db, serf.db"}
_QUEUE: Final = {
    "class": f"with `queue`, up to {QUEUE_SERIES_MAX} pairs",
    "queue": "the field. Both are empty for further pairs, and for classes that the caller may not read",
}

DEFINITIONS: Final = (
    Metric("raft_term", "gauge", "The current term."),
    Metric("raft_role", "gauge", "1 for the role that this server has.", {"role": ", ".join(ROLES)}),
    Metric("raft_leader_known", "gauge", "1 while this server knows a leader."),
    Metric("raft_quorum", "gauge", "1 while the leader hears a majority, or this server hears a leader."),
    Metric("raft_commit_index", "gauge", "The last entry known to be committed."),
    Metric("raft_applied_index", "gauge", "The last entry applied to the state machine."),
    Metric("raft_last_index", "gauge", "The last entry of the log."),
    Metric("raft_durable_index", "gauge", "The last entry that is on this server's disk."),
    Metric("raft_snapshot_index", "gauge", "The last entry in the snapshot; 0 without one."),
    Metric("raft_voters", "gauge", "Servers with a vote."),
    Metric("raft_failure_tolerance", "gauge", "How many more voters may fail before the quorum is lost."),
    Metric("raft_standbys", "gauge", "Servers of the configuration without a vote."),
    Metric("raft_elections", "counter", "How often this server stood for election."),
    Metric("raft_follower_commits", "counter", "Entries that this server committed before its leader said so."),
    Metric("raft_diverged", "gauge", "1 while the leader's log contradicts committed entries here. Reads are refused."),
    Metric("replicas_compared_index", "gauge", "The last entry at which the replicas' states were found equal."),
    Metric("replicas_differ", "gauge", "1 while replicas differ in a way that needs an operator."),
    Metric(
        "replica_quarantined", "gauge", "1 while this server's store is in quarantine for differing from the others."
    ),
    Metric("replica_evidence", "gauge", "Copies of stores that differed, in this server's data directory."),
    Metric("raft_peer_lag", "gauge", "At the leader: committed entries that a server has not acknowledged.", _PEER),
    Metric("raft_peer_heard_seconds", "gauge", "Time since the leader last heard from a server.", _PEER),
    Metric("gossip_members", "gauge", "Members by status.", {"status": ", ".join(STATUSES)}),
    Metric("gossip_health_score", "gauge", "Lifeguard's local health score: 0 is healthy, 8 is the worst."),
    Metric("gossip_probes", "counter", "Direct probes sent."),
    Metric("gossip_indirect_probes", "counter", "Probes sent through other members."),
    Metric("gossip_failed_probes", "counter", "Probes that got no direct or indirect answer."),
    Metric("gossip_refutations", "counter", "How often this server denied that it was suspect or failed."),
    Metric("gossip_queue", "gauge", "Membership updates that wait to be gossiped."),
    Metric("gossip_other_clusters", "gauge", "Other clusters with the same key that this server has met lately."),
    Metric("actor_restarts", "counter", "Restarts of an actor since the server was started.", _ACTOR),
    Metric("actor_handled", "counter", "Messages handled.", _ACTOR),
    Metric("mailbox_depth", "gauge", "Messages waiting in an actor's mailbox.", _ACTOR),
    Metric("mailbox_refused", "counter", "Messages that a full mailbox turned away.", _ACTOR),
    Metric(
        "dead_letters",
        "counter",
        "Messages that could not be delivered.",
        {"reason": "one of a fixed set of reasons"},
    ),
    Metric("loop_lag_seconds", "gauge", "How late the event loop was within the last two seconds."),
    Metric("storage_commit_seconds", "histogram", "Time to write and sync a transaction.", _FILE),
    Metric("storage_bytes", "gauge", "Size of a file with its write-ahead log.", _FILE),
    Metric("storage_errors", "counter", "Writes, checkpoints and steps of shrinking that the disk has refused."),
    Metric("storage_failing", "gauge", "1 while the disk refuses writes, or one is stuck."),
    Metric("store_keys", "gauge", "Keys in the store."),
    Metric("store_bytes", "gauge", "Size of the keys and values, with 8 to 33 bytes more for each."),
    Metric("store_quota_bytes", "gauge", "This server's `--quota`; 0 without one."),
    Metric("store_budget_ratio", "gauge", "The share of its memory budget that the store takes; 0 without one."),
    Metric("store_full", "gauge", "1 while the store refuses growth."),
    Metric(
        "queue_items",
        "gauge",
        "Items in the queues of replicated classes, summed over instances.",
        _QUEUE | {"state": ", ".join(QUEUE_STATES)},
    ),
    Metric("queue_oldest_seconds", "gauge", "How long the oldest ready item has waited at least.", _QUEUE),
    Metric("rate_limited", "counter", "Requests that `--rate-limit` turned away, wholly or in part."),
    Metric("gateway_pending", "gauge", "Commands and queries in progress."),
    Metric("gateway_requests", "counter", "Read and write requests from clients."),
    Metric("gateway_forwards", "counter", "Batches of requests that other servers forwarded to this one."),
    Metric("gateway_follower_answers", "counter", "Forwarded writes answered here, ahead of the leader's answer."),
    Metric("local_socket_requests", "counter", "Requests that came by the local socket."),
    Metric("gateway_refused", "counter", "Requests refused for exceeding a limit, or as invalid."),
    Metric("gateway_retried", "counter", "Requests that the server retried."),
    Metric("gateway_unknown_outcomes", "counter", "Writes answered with an unknown outcome."),
    Metric("gateway_late_answers", "counter", "Answers that came after their request had ended."),
    Metric(
        "gateway_request_seconds",
        "histogram",
        "Duration of reads and writes, measured at this server.",
        {"kind": "read, write"},
    ),
    Metric("gateway_watches", "gauge", "Watches that wait for a change."),
    Metric("audit_changes", "counter", "Audited administrative changes.", {"outcome": "ok, denied, refused, unknown"}),
    Metric("log_dropped_lines", "counter", "Lines dropped because stderr or stdout was stuck, slow or failing."),
    Metric(
        "http_requests",
        "counter",
        "Requests by route and class of status.",
        {"route": "the routes of the API, else unmatched", "status": "1xx to 5xx"},
    ),
    Metric("http_streams", "gauge", "Streams of server-sent events that are open."),
    Metric(
        "backup_timestamp_seconds",
        "gauge",
        "When a backup from this server was last stored, or that at --backup-to was last up to date; 0 after a start.",
    ),
    Metric("backup_failing", "gauge", "1 while the backups to --backup-to fail."),
    Metric("backup_unshipped_seconds", "gauge", "The age of the oldest write that is not shipped to --backup-to."),
    Metric("tls_expiry_timestamp_seconds", "gauge", "The earliest expiry of the certificate, chain, CAs and CRLs."),
    Metric("tls_failing", "gauge", "1 while the TLS files are invalid, or a certificate or CRL is out of date."),
)
"""In the order of the page; a counter's name gets _total in Prometheus' text."""


def raft_samples(raft: RaftStatus) -> Samples:
    """The samples from Raft's status."""
    return {
        "raft_term": _one(raft.term),
        "raft_commit_index": _one(raft.commit_index),
        "raft_applied_index": _one(raft.applied_index),
        "raft_last_index": _one(raft.last_index),
        "raft_durable_index": _one(raft.durable_index),
        "raft_snapshot_index": _one(raft.snapshot_index),
        "raft_elections": _one(raft.elections),
        "raft_follower_commits": _one(raft.follower_commits),
        "raft_role": [([role], int(raft.role == role)) for role in ROLES],
        "raft_leader_known": _one(int(bool(raft.leader_id))),
        "raft_quorum": _one(int(raft.quorum)),
        "replicas_compared_index": _one(raft.compared_index),
        "replicas_differ": _one(int(bool(raft.differences))),
        "replica_quarantined": _one(int(bool(raft.quarantine))),
        "replica_evidence": _one(len(raft.evidence)),
        "raft_diverged": _one(int(bool(raft.divergence))),
        "raft_voters": _one(len(raft.voters)),
        "raft_standbys": _one(len(raft.standbys)),
        "raft_peer_lag": [([peer.id], peer.lag) for peer in raft.peers if peer.lag is not None],
        "raft_peer_heard_seconds": [
            ([peer.id], peer.heard_s_ago) for peer in raft.peers if peer.heard_s_ago is not None
        ],
        "store_keys": _one(raft.store_keys),
        "store_bytes": _one(raft.store_bytes),
        "store_quota_bytes": _one(raft.store_quota_bytes),
        "store_budget_ratio": _one(raft.store_budget_ratio),
        "store_full": _one(int(bool(raft.store_full))),
        "storage_failing": _one(int(bool(raft.storage_error or raft.disk_stuck_s))),
    }


def gossip_samples(statuses: Iterable[str], gossip: Json) -> Samples:
    """The samples from the members' statuses and gossip's own."""
    counts = Counter(statuses)
    counters = gossip["counters"]
    return {
        "gossip_members": [([status], counts[status]) for status in STATUSES],
        "gossip_health_score": _one(gossip["health_score"]),
        "gossip_probes": _one(counters.get("probes", 0)),
        "gossip_indirect_probes": _one(counters.get("indirect probes", 0)),
        "gossip_failed_probes": _one(counters.get("failed probes", 0)),
        "gossip_refutations": _one(gossip.get("refutations", 0)),
        "gossip_queue": _one(gossip["queue"]),
        "gossip_other_clusters": _one(len(gossip.get("other_clusters", ()))),
    }


def actor_samples(actors: Iterable[Json], mailboxes: Iterable[Json], dead_letters: Json, loop_lag_s: float) -> Samples:
    """The samples from the actor system."""
    actors, mailboxes = list(actors), list(mailboxes)
    return {
        "actor_restarts": [([row["name"]], row["restarts"]) for row in actors],
        "actor_handled": [([row["name"]], row["handled"]) for row in actors],
        "mailbox_depth": [([row["name"]], row["depth"]) for row in mailboxes],
        "mailbox_refused": [([row["name"]], row["refused"]) for row in mailboxes],
        "dead_letters": [([reason], count) for reason, count in sorted(dead_letters["by_reason"].items())],
        "loop_lag_seconds": _one(loop_lag_s),
    }


def storage_samples(storage: Json) -> Samples:
    """The samples from the persistence actor."""
    return {
        "storage_commit_seconds": [([file], times) for file, times in sorted(storage["commits"].items())],
        "storage_bytes": [([file], size) for file, size in sorted(storage["bytes"].items())],
        "storage_errors": _one(storage["errors"]),
    }


def backup_samples(backups: BackupStatus, supplied_at: float, now: float) -> Samples:
    """How the backups go.  supplied_at: when this server last gave a backup to a client."""
    is_failing = bool(backups.error or backups.ship_error)
    # Shipping keeps the target up to date, however long ago the last whole backup was made.
    shipped_at = now - backups.unshipped_s if backups.ships and not is_failing else 0.0
    return {
        "backup_timestamp_seconds": [([], max(supplied_at, backups.current_at, shipped_at))],
        "backup_failing": [([], int(is_failing))],
        "backup_unshipped_seconds": [([], backups.unshipped_s)],
    }


def tls_samples(tls: Certificates) -> Samples:
    """The samples from the TLS certificates."""
    return {"tls_expiry_timestamp_seconds": _one(tls.expires.timestamp()), "tls_failing": _one(int(bool(tls.error)))}


def gateway_samples(core: GatewayCore, watches: int, local_requests: int = 0) -> Samples:
    """The gateway's own samples."""
    return {
        **{f"gateway_{name}": _one(count) for name, count in asdict(core.stats).items()},
        "rate_limited": _one(core.calls.rate.refused if core.calls.rate else 0),
        "local_socket_requests": _one(local_requests),
        "gateway_pending": _one(core.pending),
        "gateway_request_seconds": [
            (["read"], _durations(core.calls.reads)),
            (["write"], _durations(core.calls.writes)),
        ],
        "gateway_watches": _one(watches),
    }


def _durations(histogram: Histogram) -> Json:
    report = histogram.report()
    totals = accumulate(report["buckets"])
    buckets = [list(pair) for pair in zip(BOUNDS_S, totals, strict=False)]
    return {"buckets": buckets, "count": report["requests"], "sum_s": report["sum_s"]}


def _one(value: float) -> list[Sample]:
    return [([], value)]


def reference() -> str:
    """The text of docs/reference/metrics.md."""
    rows = [
        f"| `{PREFIX}{one.name}{_SUFFIX.get(one.kind, '')}` | {one.kind} | {_labels(one)} | {one.help} |"
        for one in DEFINITIONS
    ]
    return "\n".join([_HEAD, "| metric | kind | labels and their values | meaning |", "|---|---|---|---|", *rows, ""])


_SUFFIX: Final = {"counter": "_total"}


def _labels(one: Metric) -> str:
    return "; ".join(f"`{name}`: {bound}" for name, bound in one.labels.items())


_HEAD: Final = """# Metrics

<!-- made by make reference -->

Every server serves these at `GET /metrics`, in Prometheus' text format. [Monitoring](../how-to/monitoring.md) has a
scrape configuration, alerts and a dashboard.

A server also shows its process: `process_cpu_seconds_total`, `process_resident_memory_bytes`, `process_open_fds`,
`process_max_fds`, `process_virtual_memory_bytes` and `process_start_time_seconds`.

Counters start again at 0 when their actor restarts; `rate` and `increase` allow for it.

## All metrics
"""
