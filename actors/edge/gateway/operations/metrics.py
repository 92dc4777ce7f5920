"""The metrics of a server: their definitions, their values from what its actors report, and their reference page.

Each function `*_samples` turns one actor's report into samples, by the name of the metric.  For example, `{"raft_role":
[(["leader"], 1), (["follower"], 0)]}` has two samples with one label each.  actors/web/http/metrics.py writes them as
Prometheus' text.

Every label has a limited set of values, which its definition names, so a scrape cannot grow without bound.  Counters
begin at 0 whenever the actor that counts restarts, which Prometheus' `rate` allows for.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, Literal

from attrs import asdict
from msgspec import Struct

from actors.edge.backups.messages import BackupStatus
from actors.edge.gateway.admission.histogram import BOUNDS_S, Histogram
from actors.edge.gateway.data.requests import GatewayCore
from actors.raft.status import RaftStatus
from actors.raft.store.table_sizes import may_be_secret
from transport.method_stats import CONTESTED_MAX, METHODS_MAX
from transport.util.text import escaped

if TYPE_CHECKING:
    from actors.web.http.certificates import Certificates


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
TABLE_SERIES_MAX: Final = 20

Json = Mapping[str, Any]
Sample = tuple[list[str], Any]
"""The values of the labels in their order, and the number.  A histogram has a dict of buckets, count and sum_s instead.
"""

Samples = dict[str, list[Sample]]


class Metric(Struct, frozen=True):
    """One metric.  labels: for the name of each label, a description of its values."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: Mapping[str, str] = {}


_PEER: Final = {"peer": "the id of a server in the Raft configuration"}
_ACTOR: Final = {"actor": "the name of an actor"}
_FILE: Final = {"file": "raft.db, serf.db"}
_QUEUE: Final = {
    "class": f"the name of the class, for up to {QUEUE_SERIES_MAX} pairs of class and queue",
    "queue": (
        "the name of the queue's field. Both labels are empty for any further pairs, and for classes that the caller "
        "may not see"
    ),
}
_METHOD: Final = {"class": "the name of the class", "method": f"one of up to {METHODS_MAX} methods"}

DEFINITIONS: Final = (
    Metric("raft_term", "gauge", "The current Raft term."),
    Metric("raft_role", "gauge", "1 for this server's current role.", {"role": ", ".join(ROLES)}),
    Metric("raft_leader_known", "gauge", "1 if this server knows who the leader is."),
    Metric(
        "raft_quorum",
        "gauge",
        "1 if this server is a leader in contact with a majority, or is in contact with a leader.",
    ),
    Metric("raft_commit_index", "gauge", "The index of the last log entry that is known to be committed."),
    Metric("raft_applied_index", "gauge", "The index of the last log entry that was applied to the state machine."),
    Metric("raft_last_index", "gauge", "The index of the last entry in the log."),
    Metric("raft_durable_index", "gauge", "The index of the last log entry on this server's disk."),
    Metric(
        "raft_snapshot_index", "gauge", "The index of the last log entry in the snapshot, or 0 if there is no snapshot."
    ),
    Metric("raft_voters", "gauge", "The number of servers that vote."),
    Metric("raft_failure_tolerance", "gauge", "How many more voters can fail without the cluster losing its quorum."),
    Metric("raft_standbys", "gauge", "The number of servers in the Raft configuration that do not vote."),
    Metric("raft_elections", "counter", "How often this server stood for election."),
    Metric(
        "raft_follower_commits",
        "counter",
        "Entries that this server committed without waiting for the leader to announce the commit.",
    ),
    Metric(
        "raft_diverged",
        "gauge",
        "1 if the leader's log contradicts entries that this server has committed. The server then refuses reads.",
    ),
    Metric(
        "replicas_compared_index",
        "gauge",
        "The index of the last log entry at which the replicas were compared and found equal.",
    ),
    Metric("replicas_differ", "gauge", "1 if the replicas differ and an operator has to intervene."),
    Metric(
        "replica_quarantined",
        "gauge",
        "1 if this server's store is in quarantine because it differs from the other replicas.",
    ),
    Metric(
        "replica_evidence",
        "gauge",
        "The number of differing copies of the store that are kept as evidence in this server's data directory.",
    ),
    Metric(
        "raft_peer_lag",
        "gauge",
        "The number of committed entries that a server has not stored yet. The leader reports this for every server, "
        "and any other server only for itself.",
        _PEER,
    ),
    Metric("raft_peer_heard_seconds", "gauge", "Time since the leader last heard from a server.", _PEER),
    Metric("gossip_members", "gauge", "The number of members with each status.", {"status": ", ".join(STATUSES)}),
    Metric("gossip_health_score", "gauge", "Lifeguard's local health score: 0 is healthy, 8 is the worst."),
    Metric("gossip_probes", "counter", "Direct probes sent."),
    Metric("gossip_indirect_probes", "counter", "Probes sent through other members."),
    Metric("gossip_failed_probes", "counter", "Probes that got neither a direct nor an indirect answer."),
    Metric("gossip_refutations", "counter", "How often this server refuted a claim that it was suspect or had failed."),
    Metric("gossip_queue", "gauge", "Membership updates waiting to be gossiped."),
    Metric("gossip_other_clusters", "gauge", "Other clusters with the same key that this server has met recently."),
    Metric("actor_restarts", "counter", "Restarts of an actor since the server was started.", _ACTOR),
    Metric("actor_handled", "counter", "Messages handled.", _ACTOR),
    Metric("mailbox_depth", "gauge", "Messages waiting in an actor's mailbox.", _ACTOR),
    Metric("mailbox_refused", "counter", "Messages that were rejected because the mailbox was full.", _ACTOR),
    Metric(
        "dead_letters",
        "counter",
        "Messages that could not be delivered.",
        {"reason": "one of a fixed set of reasons"},
    ),
    Metric("loop_lag_seconds", "gauge", "How far the event loop lagged during the last two seconds."),
    Metric(
        "clock_offset_seconds",
        "gauge",
        "How far this server's clock is ahead of the cluster's time. The value is negative if the clock is behind.",
    ),
    Metric("storage_commit_seconds", "histogram", "Time to write and sync a transaction.", _FILE),
    Metric("storage_bytes", "gauge", "The size of a database file, including its write-ahead log.", _FILE),
    Metric("storage_errors", "counter", "Writes, checkpoints and attempts to shrink a file that failed on the disk."),
    Metric("storage_failing", "gauge", "1 if the disk is refusing writes, or a write is stuck."),
    Metric("store_keys", "gauge", "Keys in the store."),
    Metric("store_bytes", "gauge", "The size of all keys and values, plus 8 to 33 bytes of overhead for each pair."),
    Metric("store_quota_bytes", "gauge", "This server's `--quota`, or 0 if it has no quota."),
    Metric(
        "store_budget_ratio",
        "gauge",
        "The fraction of its memory budget that the store uses, or 0 if there is no budget.",
    ),
    Metric("store_full", "gauge", "1 if the store is full and refuses writes that would make it grow."),
    Metric(
        "table_bytes",
        "gauge",
        "An estimate of what a table and its indexes take of the memory budget or the quota, summed over instances.",
        {
            "class": "the name of the class",
            "table": f"the field, or the first segment of plain keys, for the {TABLE_SERIES_MAX} largest",
            "kind": "table, queue, topic, fields, keys. All labels are empty for the rest of the store",
        },
    ),
    Metric(
        "queue_items",
        "gauge",
        "Items in the queues of replicated classes, summed over instances.",
        _QUEUE | {"state": ", ".join(QUEUE_STATES)},
    ),
    Metric("queue_oldest_seconds", "gauge", "A lower bound on how long the oldest due item has been waiting.", _QUEUE),
    Metric(
        "method_seconds",
        "histogram",
        "Duration of the method calls that programs have reported to this server. `_count` is the number of calls.",
        _METHOD,
    ),
    Metric("method_errors", "counter", "Method calls that raised an exception.", _METHOD),
    Metric("method_rows_read", "counter", "Rows that method calls have read.", _METHOD),
    Metric("method_rows_written", "counter", "Rows that method calls have written or deleted.", _METHOD),
    Metric("method_fetches", "counter", "Fetches that method calls have waited for.", _METHOD),
    Metric("method_lost_commits", "counter", "Commits that method calls have lost to other writers.", _METHOD),
    Metric(
        "method_contested",
        "counter",
        "How often method calls lost a commit over a table, or waited for its rows.",
        _METHOD | {"table": f"one of up to {CONTESTED_MAX} tables or fields"},
    ),
    Metric("rate_limited", "counter", "Requests that were fully or partly rejected by `--rate-limit`."),
    Metric("gateway_pending", "gauge", "Commands and queries in progress."),
    Metric("gateway_requests", "counter", "Read and write requests from clients."),
    Metric("gateway_forwards", "counter", "Batches of requests that other servers forwarded to this one."),
    Metric(
        "gateway_follower_answers",
        "counter",
        "Forwarded writes that this server answered itself, before the leader's response arrived.",
    ),
    Metric("local_socket_requests", "counter", "Requests that arrived through the local socket."),
    Metric("gateway_refused", "counter", "Requests that were refused because they were invalid or exceeded a limit."),
    Metric("gateway_retried", "counter", "Requests that the server retried."),
    Metric("gateway_unknown_outcomes", "counter", "Writes answered with an unknown outcome."),
    Metric("gateway_late_answers", "counter", "Responses that arrived after their request had already finished."),
    Metric(
        "gateway_request_seconds",
        "histogram",
        "Duration of reads and writes, measured at this server.",
        {"kind": "read, write"},
    ),
    Metric("gateway_watches", "gauge", "Watches that are waiting for a change."),
    Metric("audit_changes", "counter", "Audited administrative changes.", {"outcome": "ok, denied, refused, unknown"}),
    Metric(
        "log_dropped_lines",
        "counter",
        "Log lines that were dropped because stderr or stdout was stuck, slow or failing.",
    ),
    Metric(
        "http_requests",
        "counter",
        "HTTP requests, by route and status class.",
        {"route": "a route of the API, or unmatched for any other path", "status": "1xx to 5xx"},
    ),
    Metric("http_streams", "gauge", "Open streams of server-sent events."),
    Metric(
        "backup_timestamp_seconds",
        "gauge",
        "When the `backup` command last stored a backup from this server, or when --backup-to was last up to date, "
        "whichever is later. The value is 0 after a start.",
    ),
    Metric("backup_failing", "gauge", "1 if backups to --backup-to are failing."),
    Metric(
        "backup_unshipped_seconds", "gauge", "The age of the oldest write that has not been shipped to --backup-to yet."
    ),
    Metric(
        "tls_expiry_timestamp_seconds",
        "gauge",
        "The earliest expiry time of the certificate, its chain, the CAs and the CRLs.",
    ),
    Metric("tls_failing", "gauge", "1 if the TLS files are invalid, or a certificate or CRL is out of date."),
)
"""In the order of the page; a counter's name gets _total in Prometheus' text."""


def table_samples(sizes: Json) -> Samples:
    """The samples from the answer to `sizes`. Long names are cut, so two tables may have the same labels."""
    sums = Counter[tuple[str, str, str]]()
    # A table whose name may be a secret gets no label.  It counts with the rest of the store, under empty labels.
    for line in [line for line in sizes["tables"] if not may_be_secret(line)][:TABLE_SERIES_MAX]:
        sums[escaped(line["class"]), escaped(line["name"]), line["kind"]] += line["bytes"]
    sums["", "", ""] = sizes["total_bytes"] - sums.total()
    return {"table_bytes": [([*labels], size) for labels, size in sums.items()]}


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
        "clock_offset_seconds": _one(raft.clock_offset_s),
        "store_keys": _one(raft.store_keys),
        "store_bytes": _one(raft.store_bytes),
        "store_quota_bytes": _one(raft.store_quota_bytes),
        "store_budget_ratio": _one(raft.store_budget_ratio),
        "store_full": _one(int(bool(raft.store_full))),
        "storage_failing": _one(int(bool(raft.storage_error or raft.disk_stuck_s))),
    }


def gossip_samples(statuses: Iterable[str], gossip: Json) -> Samples:
    """The samples from gossip.  statuses: the status of each member.  gossip: the actor's report about itself."""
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
    """The samples about backups.  supplied_at: when the command `backup` last stored one from this server, or 0."""
    is_failing = bool(backups.error or backups.ship_error)
    # Shipping, which uploads the latest changes, keeps the target up to date however old the last whole backup is.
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
    """The gateway's own samples.  Each counter in `core.stats` becomes a metric, so it needs a line in DEFINITIONS."""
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
    """A histogram as Prometheus wants it, where each bucket counts all durations up to its bound.

    The last bucket has no bound, so `zip` leaves it out.  Its total is `count`.
    """
    report = histogram.report()
    totals = accumulate(report["buckets"])
    buckets = [list(pair) for pair in zip(BOUNDS_S, totals, strict=False)]
    return {"buckets": buckets, "count": report["requests"], "sum_s": report["sum_s"]}


def _one(value: float) -> list[Sample]:
    return [([], value)]


def reference() -> str:
    """The text of docs/reference/metrics.md."""
    rows = [
        f"- `{PREFIX}{metric.name}{_SUFFIX.get(metric.kind, '')}` ({metric.kind}): {metric.help}{_labels(metric)}"
        for metric in DEFINITIONS
    ]
    return "\n".join([_HEAD, *rows, ""])


_SUFFIX: Final = {"counter": "_total"}


def _labels(one: Metric) -> str:
    """A label's values are described only at the first metric that has this label with these values."""
    described = {label for earlier in DEFINITIONS[: DEFINITIONS.index(one)] for label in earlier.labels.items()}
    return "".join(
        f"\n  - `{name}`" if (name, bound) in described else f"\n  - `{name}`: {bound}"
        for name, bound in one.labels.items()
    )


_HEAD: Final = """# Metrics

<!-- made by make reference -->

Every server exposes these metrics at `GET /metrics`, in Prometheus' text format. See
[Monitoring](../operations/monitoring.md) for a scrape configuration, alerts and a dashboard.

A server also reports the standard metrics for its process: `process_cpu_seconds_total`,
`process_resident_memory_bytes`, `process_open_fds`, `process_max_fds`, `process_virtual_memory_bytes` and
`process_start_time_seconds`.

A counter is reset to 0 when the actor that owns it restarts. Prometheus' `rate` and `increase` handle such resets.
They ignore what a series has counted before its first sample, so a server gives Prometheus 0 for a new series, and the
count one scrape later. This applies to requests with the header `X-Prometheus-Scrape-Timeout-Seconds`. If two scrapers
share an address, give each its own token, so that both get the 0.

A metric's labels stand below it. A label without a description has the same values as in the metric above.

## All metrics
"""
