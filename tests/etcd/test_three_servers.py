"""etcd's API on a cluster whose servers stop, die and are cut off."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from threading import Event
from urllib.request import Request, urlopen

import pytest

from tests.etcd.servers import call, encode, endpoint, form, post, wait_serving
from tests.support.command import run
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.etcd


def opened(server, path, request, headers=None):
    """The response to a call, to be read as a stream."""
    return urlopen(Request(f"http://{endpoint(server)}/v3/{path}", encode(request), headers or {}), timeout=DEADLINE_S)


def test_cluster_up_serves_it_and_each_url_leads_to_its_server(cluster, tmp_path):
    """The member that answers there has the listed id."""
    folder = ("--data-dir", str(tmp_path / "local"))
    try:
        up = run("cluster", "up", "3", "--etcd", "--base-port", str(cluster.port(0)), "--format", "json", *folder)
        first = json.loads(up.out)[0]["etcd"]
        members = call(first, "cluster/member/list", linearizable=True)["members"]
        assert len(members) == 3
        for member in members:
            address = member["clientURLs"][0].removeprefix("http://")
            assert call(address, "maintenance/status")["header"]["member_id"] == member["ID"]
    finally:
        run("cluster", "down", *folder)


def test_a_token_of_one_server_works_on_all(cluster, tmp_path):
    """No server remembers a login."""
    password = run("tokens", "generate", str(tmp_path / "tokens"), "--name", "app", "--role", "write").out.strip()
    form(cluster, "--http-tokens", str(tmp_path / "tokens"))
    token = call(endpoint(cluster.servers[0]), "auth/authenticate", name="app", password=password)["token"]
    for server in cluster.servers:
        opened(server, "kv/put", {"key": b"a"}, {"Authorization": token}).close()


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_writes_through_a_follower_outlive_the_leader_and_are_applied_once(cluster, end):
    """No client sees an error, and the key's version counts the answers."""
    three = form(cluster)  # patient servers would take longer over a split vote than a write may wait
    leader, address, enough = three.leader(), endpoint(three.followers()[0]), Event()
    answers = []

    def write():
        while not enough.is_set():
            answers.append(call(address, "kv/put", key=b"a"))

    with ThreadPoolExecutor(8) as pool:
        writers = [pool.submit(write) for _ in range(8)]
        try:
            wait_until("writes begin", lambda: len(answers) > 50)
            getattr(leader, end)()
            before = len(answers)
            wait_until("writes go on", lambda: len(answers) > before + 50)
        finally:
            enough.set()

    assert [writer.exception() for writer in writers] == [None] * 8
    found = call(address, "kv/range", key=b"a")
    assert int(found["kvs"][0]["version"]) == len(answers)
    assert int(found["header"]["raft_term"]) > int(answers[0]["header"]["raft_term"])


def test_renewals_on_one_stream_outlive_the_leader_and_are_answered_in_order(cluster):
    """Thousands are on their way when it dies."""
    three = form(cluster)
    leader, address = three.leader(), endpoint(three.followers()[0])
    leases = [call(address, "lease/grant", TTL=600)["ID"] for _ in range(7)] * 3_000

    def requests():
        for number, lease in enumerate(leases):
            if number == 5_000:
                has_begun.wait(DEADLINE_S)
                leader.kill()
            data = encode({"ID": lease})
            link.send(b"%x\r\n%b\r\n" % (len(data), data))

    has_begun = Event()
    with closing(HTTPConnection(address, timeout=DEADLINE_S)) as link, ThreadPoolExecutor(1) as pool:
        link.putrequest("POST", "/v3/lease/keepalive")
        link.putheader("Transfer-Encoding", "chunked")
        link.endheaders()
        sending = pool.submit(requests)
        stream = link.getresponse()
        has_begun.set()
        answers = [json.loads(stream.readline())["result"] for _ in leases]
        sending.result()

    assert [(one["ID"], one["TTL"]) for one in answers] == [(lease, "600") for lease in leases]
    assert int(answers[-1]["header"]["raft_term"]) > int(answers[0]["header"]["raft_term"])


def test_watchers_are_sent_away_by_a_server_that_is_cut_off_or_stops(three):
    """Without a leader only those are that have asked for it."""
    server, watch = three.followers()[0], {"create_request": {"key": b"a"}}
    call(endpoint(server), "kv/put", key=b"b")
    three.same_state()
    with opened(server, "watch", watch) as left:
        left.readline()
    with (
        opened(server, "watch", watch) as plain,
        opened(server, "watch", watch, {"Grpc-Metadata-Hasleader": "true"}) as strict,
    ):
        three.isolate(server)
        assert b"etcdserver: no leader" in strict.read()
        assert post(endpoint(server), "kv/put", {"key": b"a"}, DEADLINE_S)[1]["error"] == "etcdserver: no leader"
        assert call(endpoint(server), "kv/range", key=b"b", serializable=True)["count"] == "1"
        assert server.stop() == 0
        assert b"etcdserver: server stopped" in plain.read()
    assert "Traceback" not in server.log_text()
    assert "from gateway to etcd" not in server.log_text(), "a watcher that has left is no dead letter"


def test_it_is_served_again_after_an_actor_was_killed(cluster):
    """Headers then have the new term."""
    (server,) = form(cluster, count=1).servers
    before = call(endpoint(server), "kv/put", key=b"a")["header"]
    for name in ("etcd", "gateway", "raft"):
        server.cli("actors", "kill", f"{name}@1")
        wait_until(f"{name} is back", lambda name=name: server.actor(name)["incarnation"] == 2)
        wait_serving(endpoint(server))
    assert int(call(endpoint(server), "kv/put", key=b"a")["header"]["raft_term"]) > int(before["raft_term"])
