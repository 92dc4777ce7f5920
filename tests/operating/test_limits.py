"""The limits that an operator sets, at every port of real servers."""

import asyncio
from hashlib import sha256

import pytest

from quorate import Client, StoreFull
from tests.support.other_ports import etcdctl, http
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.operating

ETCD_PUT = b'{"key": "aw=="}'


def start(cluster, count, *options):
    """Servers that serve etcd's API too."""
    for index in range(count):
        cluster.add("--etcd", f"127.0.0.1:{cluster.port(index) + 2}", *options).start()
    cluster.agree()
    for server in cluster.servers:
        server.wait_status("it has started", lambda status: not status["starting"])
    return cluster.servers


async def test_a_full_store_refuses_puts_until_keys_are_deleted(cluster):
    """Through a follower, at every port. Everything else goes on, and the alarm outlasts a restart."""
    start(cluster, 3, "--quota", "100kb")
    server = cluster.followers()[0]
    async with Client(server.address, timeout_s=DEADLINE_S) as client:
        kv = client.kv
        lease = await kv.grant(600)
        await kv.put_many({"large": bytes(100_000), "a": "1", "b": "2"})
        # These share a request.
        calls = kv.put("c", ""), kv.renew(lease), kv.delete("a"), kv.grant(5), kv.revoke(lease)
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(end) for end in ends if isinstance(end, Exception)] == [StoreFull, StoreFull]
        assert set(cluster.same_state()) == {"large", "b"}

        assert server.cli("kv", "put", "c", "3").code == 6
        assert http(server, "PUT", "/v1/kv/c?timeout=60").status == 507
        assert "etcdserver: mvcc: database space exceeded" in etcdctl(server, "put", "c", "3")
        assert etcdctl(server, "del", "b") == "1\n"
        assert server.cli("kv", "compact").code == 0

        assert "alarm:NOSPACE" in etcdctl(server, "alarm", "list")
        assert "ALARM" in server.cli("status").out
        server.wait_report("[!]alarm: the store is full")
        assert "quorate_store_full 1" in http(server, "GET", "/metrics").text
        server.wait_log("alarm: the store is full")
        wait_until("it stays in its balancer", lambda: http(server, "GET", "/ready").status == 200)

        server.ask("raft.snapshot")
        server.kill()
        server.start()
        server.wait_status("the alarm is back", lambda status: status["store_full"] and not status["starting"])
        await kv.delete("large")
        await kv.put("c", "3")
    server.wait_log("the alarm is over")
    assert etcdctl(server, "alarm", "list") == ""


async def test_a_client_is_slowed_down_and_keeps_its_lease(cluster):
    """Renewals go past more puts than a client has under way, or a session has room for."""
    server = start(cluster, 3, "--rate-limit", "50")[0]
    async with Client(server.address, timeout_s=DEADLINE_S) as client:
        kv = client.kv
        lease = await kv.grant(600)
        assert sorted(await asyncio.gather(*(kv.put(f"{n}", f"{n}") for n in range(100)))) == [*range(1, 101)]
        found = await asyncio.gather(*(kv.get(f"{n}") for n in range(100)))
        assert [int(one.value) for one in found] == [*range(100)]

        flood = [asyncio.create_task(kv.put("k", "", timeout_s=600)) for _ in range(10_000)]
        await flood[0]
        for _ in range(5):
            await kv.renew(lease)
        server.put("of another client", "")
        assert sum(task.cancel() for task in flood) > 5_000
        await asyncio.wait(flood)
    assert any(one.ask("metrics")["rate_limited"][0][1] for one in cluster.servers)


def test_http_and_etcd_count_by_address(cluster):
    """Renewals and probes are free."""
    (server,) = start(cluster, 1, "--rate-limit", "1")
    lease = server.cli("lease", "grant", "600", "--format", "json").json["lease"]
    for call in (("PUT", "/v1/kv/k"), ("POST", "/v3/kv/put", ETCD_PUT)):
        refusal = next(one for _ in range(100) if (one := http(server, *call)).status == 429)
        assert refusal.headers["Retry-After"] == "1"
    assert http(server, "PUT", "/v1/kv/k", source="127.0.0.2").status == 200
    assert any("etcdserver: too many requests" in etcdctl(server, "put", "k", "v") for _ in range(100))
    for _ in range(3):
        assert http(server, "PUT", f"/v1/leases/{lease}").status == 200
        assert "keepalived" in etcdctl(server, "lease", "keep-alive", "--once", f"{lease:x}")
        assert http(server, "GET", "/ready").status != 429
        assert "quorate_rate_limited_total 3" in http(server, "GET", "/metrics").text


def test_each_token_is_a_client(cluster, tmp_path):
    """From any address."""
    file = tmp_path / "tokens"
    entry = '[[token]]\nname = "{}"\nsha256 = "{}"\nrole = "write"\n'
    file.write_text("".join(entry.format(name, sha256(name.encode()).hexdigest()) for name in "abc"))
    file.chmod(0o600)
    (server,) = start(cluster, 1, "--rate-limit", "1", "--http-tokens", str(file))
    assert any(http(server, "PUT", "/v1/kv/k", source=f"127.0.0.{n}", token="a").status == 429 for n in range(1, 100))
    assert http(server, "PUT", "/v1/kv/k", token="b").status == 200
    assert http(server, "POST", "/v3/kv/put", ETCD_PUT, token="c").status == 200


def test_history_and_log_are_compacted_as_set(cluster):
    """For Quorate's clients and for etcd's."""
    (server,) = start(cluster, 1, "--compact-after", "1s", "--snapshot-count", "20")
    for number in range(30):
        server.put("k", f"{number}")
    wait_until("it is compacted", lambda: http(server, "GET", "/v1/kv/k?revision=29").status == 410)
    assert "has been compacted" in etcdctl(server, "get", "k", "--rev=29")
    server.wait_status("it has a snapshot", lambda status: status["snapshot_index"] >= 20)
    assert server.get("k") == b"29"
    assert "future revision" in server.cli("kv", "compact", "99").error
