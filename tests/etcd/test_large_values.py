"""Values of 1.5 MiB, which Kubernetes needs: they wait for the last upgrade, and then go everywhere."""

import json
import os
from base64 import b64decode
from urllib.request import Request, urlopen

import pytest

from storage.kv.messages.protocol import VALUE_BYTES_MAX
from tests.etcd.servers import PORT_OFFSET, call, endpoint, wait_serving
from tests.etcd.wires import Grpc, Json
from tests.support.server import HOST
from tests.support.waiting import DEADLINE_S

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


def test_they_pass_every_port_a_snapshot_and_a_backup(cluster, tmp_path):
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
