"""A cluster's life on imitations of hosted services."""

import os
import signal

import pytest

from actors.edge.backups.lease import NAME, decode
from tests.support.command import environment, run
from tests.support.imitated_bucket import SERVICES, imitated
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


@pytest.fixture(params=[service for service in SERVICES if service != "amazon"])
def bucket(request, monkeypatch):
    """With its own variables and no others."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    with imitated(request.param) as bucket:
        monkeypatch.setattr("tests.support.server.environment", lambda more: environment(more | bucket.environment))
        yield bucket


def test_a_cluster_starts_stops_in_time_and_comes_back_from_zero(bucket, cluster):
    """The leader finds out whether conditions hold, and warns if they do not."""

    def lease():
        return decode(bucket.objects[f"app/{NAME}"].data, bucket.url)

    servers = [cluster.add("--backup-to", bucket.url) for _ in range(3)]
    for server in servers:
        server.start()
    cluster.agree()
    leader = cluster.leader()
    wait_until("there is a backup", lambda: lease().latest)
    if "generations" in bucket.habits or not bucket.habits & {"ignores conditions", "rejects conditions"}:
        wait_until("the conditions are probed", lambda: lease().fences)
    else:
        wait_until("the leader warns", lambda: "the conditions of a put" in str(leader.ask("health")))
        assert not lease().fences
    leader.put("seat", "Ann")
    # The leader goes first and hands over, so its successor has yet to probe the service.
    leader.signal(signal.SIGTERM)
    followers = [server for server in servers if server is not leader]
    cluster.leader(followers)
    for server in followers:
        server.signal(signal.SIGTERM)
    assert [server.wait_exit() for server in servers] == [0, 0, 0]
    assert lease().released
    assert "own-secret" not in leader.log_text()
    assert run("check", bucket.url, env=bucket.environment).code == 0

    cluster.servers.clear()
    new = cluster.add("--backup-to", bucket.url, index=3)
    new.start()
    new.wait_ready()
    assert new.get("seat") == b"Ann"
