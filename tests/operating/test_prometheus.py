"""The files of deploy/monitoring under promtool, and in a Prometheus that scrapes real servers."""

import json
import re
import ssl
import subprocess
from contextlib import chdir, contextmanager, suppress
from functools import partial
from string import Template
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pytest
import trustme

from quorate import Queue, Replicated, SyncClient, command
from tests.support.command import typed
from tests.support.promtool import FILES, promtool
from tests.support.waiting import wait_until
from transport.client.errors import ClientError

pytestmark = pytest.mark.operating

ALERTS = (FILES / "alerts.yml").read_text()

# Half an hour of a healthy server, a sample a minute: START+STEPxCOUNT.
HEALTHY = {
    "up": "1x30",
    "process_start_time_seconds": "1x20 2x9",
    "process_open_fds": "40x30",
    "process_max_fds": "1024x30",
    "quorate_raft_quorum": "1x30",
    "quorate_raft_voters": "3x30",
    "quorate_raft_failure_tolerance": "1x30",
    "quorate_raft_diverged": "0x30",
    "quorate_replicas_differ": "0x30",
    "quorate_replica_quarantined": "0x30",
    "quorate_replica_evidence": "0x30",
    "quorate_raft_term": "1x20 2 3 4x7",
    'quorate_raft_peer_lag peer="b"': "5x30",
    'quorate_gossip_members status="failed"': "0x30",
    'quorate_gossip_members status="alive"': "3x30",
    "quorate_gossip_queue": "0x30",
    "quorate_gossip_other_clusters": "0x30",
    'quorate_storage_bytes file="raft.db"': "9x30",
    "quorate_storage_failing": "0x30",
    'quorate_storage_commit_seconds_bucket file="raft.db",le="0.1"': "0+99x30",
    'quorate_storage_commit_seconds_bucket file="raft.db",le="5"': "0+99x30",
    'quorate_storage_commit_seconds_bucket file="raft.db",le="+Inf"': "0+99x30",
    'quorate_gateway_request_seconds_bucket le="0.1"': "0+99x30",
    'quorate_gateway_request_seconds_bucket le="5"': "0+99x30",
    'quorate_gateway_request_seconds_bucket le="+Inf"': "0+99x30",
    "quorate_gateway_requests_total": "0+99x30",
    "quorate_gateway_refused_total": "0+1x30",
    "quorate_gateway_unknown_outcomes_total": "7x30",
    "quorate_store_bytes": "90x30",
    "quorate_store_quota_bytes": "0x30",
    "quorate_store_budget_ratio": "0.5x30",
    "quorate_store_full": "0x30",
    'quorate_queue_items class="site",queue="outbox",state="ready"': "5000x30",
    'quorate_queue_items class="site",queue="outbox",state="failed"': "0x30",
    'quorate_queue_oldest_seconds class="site",queue="outbox"': "60x30",
    'quorate_queue_oldest_seconds class="",queue=""': "0x30",
    'quorate_method_seconds_count class="django-tasks",method="shop.nightly"': "0x27 1x2",
    'quorate_method_seconds_count class="site",method="Site.pay"': "0x27 50x2",
    'quorate_method_errors_total class="site",method="Site.pay"': "0x27 25x2",
    "quorate_backup_timestamp_seconds": "0x30",
    "quorate_backup_failing": "0x30",
    "quorate_backup_unshipped_seconds": "1x30",
    "quorate_rate_limited_total": "7x30",
    "quorate_loop_lag_seconds": "0.01x30",
    "quorate_clock_offset_seconds": "0.2x30",
    'quorate_actor_restarts_total actor="raft"': "1x20 0x9",
    "quorate_tls_expiry_timestamp_seconds": "2000000x30",
    "quorate_tls_failing": "0x30",
    'quorate_audit_changes_total outcome="ok"': "0+1x30",
    'quorate_audit_changes_total outcome="denied"': "7x30",
}

# An alert, the servers that are ill, and what differs on them.
FAULTS = [
    ("ServerDown", "a", "up", "1x28 0 0"),
    ("NotScraped", "ab", "up", "1 stale"),
    ("MetricsMissing", "a", "quorate_raft_quorum", "1 stale"),
    ("MetricsMissing", "a", 'quorate_storage_bytes file="raft.db"', "1 stale"),
    ("NoQuorum", "ab", "quorate_raft_quorum", "1x28 0 0"),
    ("ServerCutOff", "a", "quorate_raft_quorum", "0x30"),
    ("MemberFailed", "ab", 'quorate_gossip_members status="failed"', "1x30"),
    ("TooFewVoters", "ab", "quorate_raft_voters", "2x30"),
    ("NoFailureTolerance", "ab", "quorate_raft_failure_tolerance", "0x30"),
    ("TwoClusters", "a", "quorate_gossip_other_clusters", "0x29 1"),
    ("Diverged", "a", "quorate_raft_diverged", "0x29 1"),
    ("ReplicasDiffer", "ab", "quorate_replicas_differ", "0x29 1"),
    ("StoreInQuarantine", "a", "quorate_replica_quarantined", "0x29 1"),
    ("StoreDiffered", "a", "quorate_replica_evidence", "0x29 1"),
    ("FrequentElections", "ab", "quorate_raft_term", "1+1x30"),
    ("FollowerBehind", "a", 'quorate_raft_peer_lag peer="b"', "0+99x30"),
    ("DiskFailing", "a", "quorate_storage_failing", "0x29 1"),
    ("DiskSlow", "a", 'quorate_storage_commit_seconds_bucket file="raft.db",le="0.1"', "0+90x30"),
    ("StoreFull", "ab", "quorate_store_full", "0x29 1"),
    ("StoreNearBudget", "ab", "quorate_store_budget_ratio", "0.8x30"),
    ("StoreNearQuota", "ab", "quorate_store_quota_bytes", "100x30"),
    ("MethodFailing", "ab", 'quorate_method_errors_total class="site",method="Site.pay"', "0x27 50x2"),
    ("MethodFailing", "ab", 'quorate_method_errors_total class="django-tasks",method="shop.nightly"', "0x27 1x2"),
    ("QueueBacklog", "ab", 'quorate_queue_oldest_seconds class="site",queue="outbox"', "0+60x30"),
    ("QueueBacklog", "a", 'quorate_queue_oldest_seconds class="",queue=""', "0+60x30"),  # the other has restarted
    ("QueueItemsFailed", "ab", 'quorate_queue_items class="site",queue="outbox",state="failed"', "0x28 1 1"),
    ("BackupMissing", "ab", "quorate_backup_timestamp_seconds", "-90000+0x30"),  # the clock begins at 0
    ("WritesNotShipped", "ab", "quorate_backup_unshipped_seconds", "0x26 60+60x3"),
    ("BackupFailing", "ab", "quorate_backup_failing", "1x30"),
    ("RequestsSlow", "a", 'quorate_gateway_request_seconds_bucket le="0.1"', "0+90x30"),
    ("RequestsFailing", "a", "quorate_gateway_unknown_outcomes_total", "0+9x30"),
    ("ClientsLimited", "a", "quorate_rate_limited_total", "0+1x30"),
    ("Overloaded", "a", "quorate_loop_lag_seconds", "0.5x30"),
    ("ActorRestarted", "a", 'quorate_actor_restarts_total actor="raft"', "0x29 1"),
    ("ServerRestarting", "a", "process_start_time_seconds", "1+60x30"),
    ("FilesRunningOut", "a", "process_open_fds", "900x30"),
    ("ClockWrong", "a", "quorate_clock_offset_seconds", "-600+0x30"),
    ("CertificateExpiring", "a", "quorate_tls_expiry_timestamp_seconds", "1000000x30"),
    ("CertificateFailing", "a", "quorate_tls_failing", "1x30"),
    ("ChangesDenied", "a", 'quorate_audit_changes_total outcome="denied"', "0x29 1"),
    ("", "", "", ""),
    ("", "a", "quorate_backup_timestamp_seconds", "-90000+0x30"),  # backups come from the other server
    ("", "ab", "quorate_backup_timestamp_seconds", "0 -90000+0x29"),  # restarts after a backup
    ("", "ab", "quorate_backup_unshipped_seconds", "0x28 10 70"),  # a short outage of the target
    ("", "a", "up", "1x29 0"),  # a restart
    ("", "ab", "quorate_raft_quorum", "1x29 0"),  # an election
]


def test_each_fault_fires_its_alert_and_no_other(tmp_path):
    """A restart, an election and a store without a quota fire none."""
    assert {alert for alert, *_ in FAULTS if alert} == set(re.findall(r"alert: Quorate(\w+)", ALERTS))
    tests = []
    for alert, ill, changed, ill_values in FAULTS:
        series = []
        for server in "ab":
            for metric, values in (HEALTHY | ({changed: ill_values} if server in ill else {})).items():
                name, _, labels = metric.partition(" ")
                series.append({"series": f'{name}{{job="quorate",instance="{server}",{labels}}}', "values": values})
        firing = {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": "30m",
            "exp_samples": [{"labels": f'{{alertname="Quorate{alert}"}}', "value": 1}] if alert else [],
        }
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [firing]})
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": tests}))
    promtool("test", "rules", tmp_path / "tests.yml")
    promtool("check", "rules", "--lint-fatal", FILES / "alerts.yml")


@contextmanager
def prometheus(folder, cluster):
    """Run the sample configuration with these servers and with shorter times; yields a function for queries."""
    targets = json.dumps([server.http for server in cluster.servers])
    config, count = re.subn(r"- targets: .*", f"- targets: {targets}", (FILES / "prometheus.yml").read_text())
    assert count == 1
    (folder / "prometheus.yml").write_text(re.sub(r"# (\w+_file:)", r"\1", config).replace("15s", "2s"))
    (folder / "alerts.yml").write_text(re.sub(r"for: (30s|1m)\n", "for: 0s\n", ALERTS))
    promtool("check", "config", folder / "prometheus.yml")
    address = f"127.0.0.1:{cluster.port(0) + 5}"

    def query(expression):
        with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': expression})}") as answer:
            return [one["metric"] for one in json.load(answer)["data"]["result"]]

    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    log = folder / "prometheus.log"
    with log.open("w") as output, subprocess.Popen(["prometheus", *options], cwd=folder, stderr=output) as process:
        try:
            wait_until("Prometheus is ready", lambda: "ready to receive web requests" in log.read_text())
            yield query
        finally:
            process.kill()


def make_token(folder):
    """Run the command that the sample configuration gives."""
    words, file = re.search(r"# +quorate (.+) > (\S+)", (FILES / "prometheus.yml").read_text()).groups()
    with chdir(folder):
        token = typed(*words.split()).out
    (folder / file).write_text(token)
    return token.strip()


def panel_queries():
    """Each query of the dashboard, with the title of its panel."""
    for panel in json.loads((FILES / "dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            query = Template(target["expr"]).substitute(job="quorate", instance=".+", __rate_interval="5m")
            yield panel["title"], query.removesuffix(" or vector(0)")


class Shop(Replicated, name="shop"):
    outbox: Queue[str]

    @command
    def order(self) -> None:
        self.outbox.append("thank you")

    @command
    def pay(self) -> None:
        raise ValueError


def burst(server, method):
    with SyncClient(server.address) as client:
        for _ in range(20):
            with suppress(ValueError):
                getattr(Shop.on(client), method)()
        wait_until("the calls are reported", lambda: f"Shop.{method}" in str(server.ask("methods")))


def test_prometheus_fills_the_dashboard_and_alerts_of_killed_servers(cluster, tmp_path):
    """By TLS, with a client certificate and a token. Bursts before and after the first scrape are both seen."""
    authority, tls = trustme.CA(), ssl.create_default_context()
    certificate = authority.issue_cert("127.0.0.1")
    authority.configure_trust(tls)
    certificate.configure_cert(tls)
    ca, cert, key, tokens = (str(tmp_path / name) for name in ("ca.crt", "client.crt", "client.key", "tokens.toml"))
    authority.cert_pem.write_to_path(ca)
    certificate.cert_chain_pems[0].write_to_path(cert)
    (tmp_path / "client.key").touch(0o600)
    certificate.private_key_pem.write_to_path(key)
    headers = {"Authorization": f"Bearer {make_token(tmp_path)}"}
    for _ in range(3):
        cluster.add("--tls-cert", cert, "--tls-key", key, "--tls-client-ca", ca, "--http-tokens", tokens).start()
    cluster.agree()
    burst(cluster.leader(), "order")

    with prometheus(tmp_path, cluster) as query:

        def firing():
            found = query('ALERTS{alertstate="firing"}')
            return {(one["alertname"].removeprefix("Quorate"), one.get("instance")) for one in found}

        leader, (first, _) = cluster.leader(), cluster.followers()
        leader.put("k", "v")
        with leader.client() as client, suppress(ClientError):
            client.call(7, timeout_s=0.1)  # a dead letter, whose metric has no sample before
        wait_until("all are scraped, and no alert fires", lambda: len(query("up == 1")) == 3 and not firing())

        first.kill()
        wait_until("two alerts fire", lambda: firing() == {("ServerDown", first.http), ("MemberFailed", None)})
        for title, expression in panel_queries():
            wait_until(f"data for {title}", partial(query, expression))

        def shows(title, label, value):
            return any(one.get(label) == value for one in query(f"({dict(panel_queries())[title]}) > 0"))

        burst(leader, "pay")
        for expected in (
            ("Calls", "method", "Shop.order"),
            ("Rows written", "method", "Shop.order"),
            ("Errors", "method", "Shop.pay"),
            ("Calls, 99th percentile", "method", "Shop.pay"),
            ("Items in queues", "queue", "outbox"),
            ("Largest tables", "table", "outbox"),
            ("Largest tables", "kind", "everything else"),
            ("Lost messages", "instance", leader.http),
        ):
            wait_until(f"the dashboard shows {expected}", partial(shows, *expected))
        wait_until("the failing method is reported", lambda: ("MethodFailing", None) in firing())
        scrape = Request(f"https://{cluster.leader().http}/metrics", headers=headers)
        with urlopen(scrape, context=tls) as answer:
            promtool("check", "metrics", stdin=answer.read().decode())

        leader.kill()
        wait_until("the lost majority is reported", lambda: ("NoQuorum", None) in firing())
