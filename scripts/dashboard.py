"""The Grafana dashboard, which `make reference` writes to deploy/monitoring/dashboard.json."""

import json
from typing import Any, Final

from actors.edge.gateway.operations.metrics import DEFINITIONS, PREFIX

Panel = dict[str, Any]

_METRICS: Final = {one.name: one for one in DEFINITIONS}
_CHOSEN: Final = '{job="$job", instance=~"$instance"}'
_LAST_BACKUP_MS = f"1000 * max(max_over_time(quorate_backup_timestamp_seconds{_CHOSEN}[25h]))"
_TABLE_BYTES: Final = (
    f'label_replace(max by (kind, class, table) (quorate_table_bytes{_CHOSEN}), "kind", "everything else", "kind", "")'
)
_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_COLUMNS: Final = 24


def _panel(kind: str, title: str, defaults: Panel, queries: dict[str, str]) -> Panel:
    targets = [
        {"refId": chr(ord("A") + index), "expr": query, "legendFormat": legend, "instant": kind == "stat"}
        for index, (legend, query) in enumerate(queries.items())
    ]
    fields = {"defaults": defaults, "overrides": []}
    return {"type": kind, "title": title, "datasource": _SOURCE, "fieldConfig": fields, "targets": targets}


def _stat(title: str, query: str, below: str, limit: int, above: str) -> Panel:
    """A number of the whole cluster, with one colour below a limit and another from there on."""
    steps = [{"color": below, "value": None}, {"color": above, "value": limit}]
    return _panel("stat", title, {"thresholds": {"mode": "absolute", "steps": steps}}, {title: query})


def _plot(title: str, unit: str, query: str, legend: str = "{{instance}}") -> Panel:
    return _panel("timeseries", title, {"unit": unit}, {legend: query})


def _graph(title: str, unit: str, *names: str) -> Panel:
    """Gauges as they are, counters as rates, and histograms by their 99th percentile."""
    queries = {}
    for name in names:
        metric = _METRICS[name]
        legend = " ".join(f"{{{{{label}}}}}" for label in ("instance", *metric.labels))
        queries[f"{legend} {name.partition('_')[2]}" if len(names) > 1 else legend] = {
            "gauge": f"{PREFIX}{name}{_CHOSEN}",
            "counter": f"rate({PREFIX}{name}_total{_CHOSEN}[$__rate_interval])",
            "histogram": f"histogram_quantile(0.99, rate({PREFIX}{name}_bucket{_CHOSEN}[$__rate_interval]))",
        }[metric.kind]
    description = "\n\n".join(f"`{name}`: {_METRICS[name].help}" for name in names)
    return _panel("timeseries", title, {"unit": unit}, queries) | {"description": description}


def _of_methods(series: str, by: str = "") -> str:
    """A rate for each method, summed over the servers, because a program may report to any of them."""
    return f"sum by (class, method{by}) (rate({PREFIX}method_{series}{_CHOSEN}[$__rate_interval]))"


ROWS: Final = {
    "Cluster": [
        _stat("Quorum", 'max(quorate_raft_quorum{job="$job"}) or vector(0)', "red", 1, "green"),
        _stat("Servers down", 'sum(1 - up{job="$job"})', "green", 1, "red"),
        _stat("Voters", 'max(quorate_raft_voters{job="$job"})', "orange", 3, "green"),
        _stat("Standbys", 'max(quorate_raft_standbys{job="$job"})', "text", 1, "green"),
        _stat("Failing disks", 'sum(quorate_storage_failing{job="$job"})', "green", 1, "red"),
        _stat("Diverged", 'sum(quorate_raft_diverged{job="$job"})', "green", 1, "red"),
        _stat("Store full", 'max(quorate_store_full{job="$job"})', "green", 1, "red"),
        _stat("Failing TLS", 'sum(quorate_tls_failing{job="$job"}) or vector(0)', "green", 1, "red"),
    ],
    "Requests": [
        _graph(
            "Requests",
            "reqps",
            "gateway_requests",
            "gateway_forwards",
            "gateway_follower_answers",
            "local_socket_requests",
        ),
        _graph("Duration, 99th percentile", "s", "gateway_request_seconds"),
        _graph("Failures", "reqps", "gateway_refused", "rate_limited", "gateway_unknown_outcomes"),
        _graph("In progress", "short", "gateway_pending", "gateway_watches", "http_streams"),
        _graph("Retries", "ops", "gateway_retried", "gateway_late_answers"),
        _graph("HTTP", "reqps", "http_requests"),
    ],
    "Methods": [
        _plot("Time in calls, per second", "s", _of_methods("seconds_sum"), "{{method}}"),
        _plot("Calls", "ops", _of_methods("seconds_count"), "{{method}}"),
        _plot(
            "Calls, 99th percentile",
            "s",
            f"histogram_quantile(0.99, {_of_methods('seconds_bucket', ', le')})",
            "{{method}}",
        ),
        _plot("Errors", "ops", _of_methods("errors_total"), "{{method}}"),
        _plot("Rows read", "rowsps", _of_methods("rows_read_total"), "{{method}}"),
        _plot("Rows written", "rowsps", _of_methods("rows_written_total"), "{{method}}"),
        _plot("Fetches", "ops", _of_methods("fetches_total"), "{{method}}"),
        _plot("Lost commits", "ops", _of_methods("lost_commits_total"), "{{method}}"),
        _plot("Contested tables", "ops", _of_methods("contested_total", ", table"), "{{method}} {{table}}"),
    ],
    "Store": [
        _graph("Keys", "short", "store_keys"),
        _graph("Size and quota", "bytes", "store_bytes", "store_quota_bytes"),
        _graph("Memory budget", "percentunit", "store_budget_ratio"),
        _plot("Largest tables", "bytes", _TABLE_BYTES, "{{kind}} {{class}} {{table}}"),
        _graph("Files", "bytes", "storage_bytes"),
        _graph("Errors of the disk", "ops", "storage_errors"),
        _graph("Items in queues", "short", "queue_items"),
        _graph("Wait of the oldest item", "s", "queue_oldest_seconds"),
        _graph("Replicas that differ", "short", "replicas_differ", "replica_quarantined", "replica_evidence"),
        _graph("Replicas were equal at", "none", "replicas_compared_index"),
    ],
    "Raft": [
        _plot("Leader", "none", 'quorate_raft_role{job="$job", role="leader"}'),
        _graph("Term", "none", "raft_term"),
        _graph("Syncs, 99th percentile", "s", "storage_commit_seconds"),
        _graph("Knows a leader", "bool_yes_no", "raft_leader_known"),
        _graph("Elections", "ops", "raft_elections"),
        _graph("Follower commits", "ops", "raft_follower_commits"),
        _graph("Log", "none", *(f"raft_{one}_index" for one in ("last", "durable", "commit", "applied"))),
        _graph("Voters that may fail", "short", "raft_failure_tolerance"),
        _graph("Entries that followers lack", "short", "raft_peer_lag"),
        _graph("Silence of followers", "s", "raft_peer_heard_seconds"),
        _graph("Snapshot", "none", "raft_snapshot_index"),
    ],
    "Gossip": [
        _plot("Members", "none", f"max by (status) (quorate_gossip_members{_CHOSEN})", "{{status}}"),
        _graph(
            "Probes", "ops", "gossip_probes", "gossip_indirect_probes", "gossip_failed_probes", "gossip_refutations"
        ),
        _graph("Strain", "short", "gossip_health_score", "gossip_queue"),
        _graph("Other clusters met", "short", "gossip_other_clusters"),
    ],
    "Process": [
        _plot("Processor", "percentunit", f"rate(process_cpu_seconds_total{_CHOSEN}[$__rate_interval])"),
        _plot("Memory", "bytes", f"process_resident_memory_bytes{_CHOSEN}"),
        _plot("Open files", "percentunit", f"process_open_fds{_CHOSEN} / process_max_fds"),
        _graph("Lag of the event loop", "s", "loop_lag_seconds"),
        _graph("Offset of the clock", "s", "clock_offset_seconds"),
        _graph("Messages", "ops", "actor_handled"),
        _graph("Mailboxes", "short", "mailbox_depth"),
        _graph("Lost messages", "ops", "mailbox_refused", "dead_letters"),
        _graph("Restarts of actors", "ops", "actor_restarts"),
    ],
    "Access": [
        _plot("Certificate expires in", "s", f"quorate_tls_expiry_timestamp_seconds{_CHOSEN} - time()"),
        _plot("Last backup", "dateTimeFromNow", _LAST_BACKUP_MS, "cluster"),
        _graph("Backups fail", "short", "backup_failing"),
        _graph("Oldest unshipped write", "s", "backup_unshipped_seconds"),
        _graph("Operators' changes", "ops", "audit_changes"),
        _graph("Dropped log lines", "ops", "log_dropped_lines"),
    ],
}


def _placed() -> list[Panel]:
    panels: list[Panel] = []
    top = 0
    for title, row in ROWS.items():
        place = {"x": 0, "y": top, "w": _COLUMNS, "h": 1}
        panels.append({"type": "row", "title": title, "collapsed": False, "panels": [], "gridPos": place})
        width, height = (3, 4) if row[0]["type"] == "stat" else (8, 8)
        for index, panel in enumerate(row):
            line, left = divmod(index * width, _COLUMNS)
            place = {"x": left, "y": top + 1 + line * height, "w": width, "h": height}
            panels.append(panel | {"gridPos": place})
        top = place["y"] + height
    return [{"id": number, **panel} for number, panel in enumerate(panels, 1)]


def dashboard() -> str:
    """The file, with a line for each panel."""
    choice = {"type": "query", "datasource": _SOURCE, "refresh": 2, "sort": 1}
    every = {"multi": True, "includeAll": True, "allValue": ".+", "current": {"text": "All", "value": "$__all"}}
    variables = [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        {"name": "job", "label": "Cluster", "query": "label_values(quorate_raft_term, job)", **choice},
        {"name": "instance", "label": "Server", "query": 'label_values(up{job="$job"}, instance)', **choice, **every},
    ]
    head = {
        "uid": "quorate",
        "title": "Quorate",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
    }
    panels = ",\n    ".join(map(json.dumps, _placed()))
    return json.dumps(head, indent=2).removesuffix("\n}") + f',\n  "panels": [\n    {panels}\n  ]\n}}\n'
