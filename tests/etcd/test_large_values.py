"""Values of 1.5 MiB, which Kubernetes needs: they wait for the last upgrade, and then go everywhere."""

import json
import os
import subprocess
from base64 import b64decode
from urllib.request import Request, urlopen

import pytest

from quorate import SyncClient, TooLarge
from storage.kv.messages.protocol import OLD_VALUE_BYTES_MAX, VALUE_BYTES_MAX
from tests.etcd.servers import PORT_OFFSET, call, endpoint, post, wait_serving
from tests.etcd.wires import Grpc, Json
from tests.support.command import environment, run
from tests.support.fixtures import level_2, made  # noqa: F401
from tests.support.server import HOST
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.etcd

FIRST, SECOND = os.urandom(VALUE_BYTES_MAX), os.urandom(VALUE_BYTES_MAX - 100)


def start(cluster, program=None):
    """One more server, with etcd's API and long election timeouts, because the tests depend on which server leads."""
    port = cluster.port(len(cluster.servers))
    server = cluster.add("--etcd", f"{HOST}:{port + PORT_OFFSET}")
    server.program = program or server.program
    server.start()
    wait_serving(endpoint(server))
    return server


def test_they_are_refused_beside_0_2_0_and_taken_after_its_upgrade(cluster, level_2):  # noqa: F811
    """Whichever release leads. The client's session goes on."""
    old, new = start(cluster, level_2), start(cluster)
    start(cluster)
    cluster.agree()
    for leader, why in ((old, "limit of 1048576|upgrade every server"), (new, "upgrade every server")):
        wait_until(
            f"{leader} leads",
            lambda leader=leader: cluster.leader() is leader or new.cli("raft", "transfer", leader.name).code == 0,
        )
        with SyncClient(new.address, timeout_s=DEADLINE_S) as client:
            for value, line in ((FIRST, why), (FIRST[: OLD_VALUE_BYTES_MAX + 1], "limit is 1044480")):
                with pytest.raises(TooLarge, match=line):
                    client.kv.put("large", value)
                for server in cluster.servers:
                    answer = post(endpoint(server), "kv/put", {"key": b"large", "value": value})[1]
                    assert answer["message"] == "etcdserver: request is too large"
                client.kv.put("small", "1")
    assert cluster.same_state().keys() == {"small"}

    old.stop()
    old.program = new.program
    old.start()
    new.wait_status("the level rises", lambda status: status["level"] >= 3)
    new.put("large", FIRST)
    assert cluster.same_state()["large"][0] == FIRST


def test_they_pass_every_port_a_snapshot_and_a_backup(cluster, level_2, tmp_path):  # noqa: F811
    """A client of 0.2.0 reads them too, and its server is spared half a restore."""
    for _ in range(3):
        start(cluster)
    cluster.agree()
    leader, (follower, absent) = cluster.leader(), cluster.followers()
    url = f"http://{follower.http}/v1/kv/large"
    urlopen(Request(url, FIRST, method="PUT"), timeout=DEADLINE_S).close()
    absent.stop()
    grpc = Grpc(endpoint(follower))
    update = {"success": [{"request_put": {"key": b"large", "value": SECOND, "prev_kv": True}}]}
    answer = grpc.ask("kv/txn", update)
    assert b64decode(answer["responses"][0]["response_put"]["prev_kv"]["value"]) == FIRST
    for wire in (grpc, Json(endpoint(follower))):
        answers = wire.watch({"key": b"large", "prev_kv": True, "start_revision": answer["header"]["revision"]})
        (event,) = next(one["events"] for one in answers if "events" in one)
        assert [b64decode(event[side]["value"]) for side in ("prev_kv", "kv")] == [FIRST, SECOND]
        answers.close()
        wire.close()
    with urlopen(url, timeout=DEADLINE_S) as response:
        assert b64decode(json.load(response)["value_base64"]) == SECOND
    get = [*level_2, "kv", "get", "large", "--address", follower.address]
    assert subprocess.run(get, capture_output=True, check=True, env=environment()).stdout.startswith(SECOND)

    for number in range(12):  # more than the log keeps behind a snapshot
        call(endpoint(follower), "kv/put", key=b"more/%d" % (number % 2), value=FIRST)
    assert leader.cli("raft", "snapshot").code == 0
    absent.start()
    absent.wait_log("restored the snapshot")
    assert cluster.same_state()["large"][0] == SECOND

    backup = str(tmp_path / "backup")
    assert absent.cli("backup", backup).code == 0
    absent.delete("large")
    assert absent.cli("restore", backup, "--replace").code == 0
    assert absent.get("large") == SECOND
    for other in made(tmp_path / "other"):
        old = start(other, level_2)
        assert "a cluster at level 3" in old.cli("restore", backup).error
        assert "bytes, but the limit is 1,044,480" in run("move", endpoint(absent), endpoint(old)).error
        assert old.state() == {}
