"""The answers as text for people."""

from actors.edge.backups.messages import BackupStatus
from actors.edge.console.views import _releases, health_view, status_view
from actors.edge.gateway.operations.reports import with_verdict
from actors.edge.gateway.operations.status import ServerStatus
from actors.raft.status import RaftStatus


def test_releases_are_listed_by_their_numbers():
    versions = {"s0": "0.10.0", "s1": None, "s2": "0.9.0", "s3": "0.10.0"}
    servers = [{"name": name, "version": version} for name, version in versions.items()]

    assert dict(_releases(servers, None))["releases"] == "0.9.0: s2; 0.10.0: s0, s3; no answer: s1"


def test_a_server_without_a_cluster_does_not_say_that_every_write_is_shipped():
    def shown(*, has_cluster):
        backups = BackupStatus("s3://acme/shop", latest="base" if has_cluster else "", ships=True)
        health = {"node": "a", "healthy": True, "ready": has_cluster, "checks": [], "unshipped_s": 0.0}
        status = ServerStatus(raft=RaftStatus(), known_level=1, backups=backups)
        return status_view(status.to_json()) + health_view(with_verdict(health))

    assert "shipped" not in shown(has_cluster=False)
    assert shown(has_cluster=True).count("every write is shipped") == 2
