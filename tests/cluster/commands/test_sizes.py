"""`quorate sizes`, and the other places that say what fills the store."""

import json
from urllib.request import Request, urlopen

import pytest

from quorate import StoreFull, SyncClient
from tests.support.command import run, typed
from tests.support.waiting import wait_until
from transport import keys

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CLASS = "replicated/rendered/"


def page(server, path, token=""):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with urlopen(Request(f"http://{server.http}{path}", headers=headers)) as response:
        return response.read().decode()


def test_a_full_store_names_its_largest_table_to_those_who_may_read_the_class(cluster, tmp_path):
    cluster.key, tokens = tmp_path / "cluster.key", str(tmp_path / "tokens.toml")
    keys.save(cluster.key, keys.generate())
    token = {}
    for name, prefix in {"class": CLASS, "instance": f"{CLASS}hunter2/", "scraper": "metrics-only/"}.items():
        keys.save(tmp_path / name, keys.limited_client(keys.load(cluster.key), "read", (prefix,)))
        token[name] = typed("tokens", "generate", tokens, "--name", name, "--prefix", prefix).out.strip()
    server = cluster.add("--http-tokens", tokens, "--quota", "1MiB")
    server.start()
    cluster.agree()
    with SyncClient(server.address, key=cluster.key, timeout_s=60) as client:
        client.kv.put(f"{CLASS}hunter2/pages/hunter2", bytes(800_000))
        wait_until("health warns", lambda: "rendered.pages" in str(server.ask("health")["warnings"]))
        client.kv.put("hunter2", bytes(300_000))
        with pytest.raises(StoreFull, match="quorate sizes"):
            client.kv.put("more", b"1")
    server.wait_log("rendered.pages")

    for name, secret in token.items():
        with SyncClient(server.address, key=tmp_path / name, timeout_s=60) as client:
            shown = [str(client.call(op, {"prefixes": [""]})) for op in ("sizes", "health")]
            assert "rendered" not in str(client.call("status")) + page(server, "/v1/status", secret)
        shown += [page(server, path, secret) for path in ("/v1/sizes", "/health", "/metrics")]
        assert ["rendered" in text for text in shown] == [name == "class"] * 4 + [name != "instance"]
        assert "hunter2" not in str(shown)
        report = json.loads(shown[2])
        named = sum(line["bytes"] for line in report["tables"])
        assert named + report["hidden_bytes"] == pytest.approx(800_000, rel=0.01)
        assert named + report["hidden_bytes"] + report["other_bytes"] == server.status()["store_bytes"]
    assert "rendered" not in page(server, "/health")


def test_a_server_without_a_leader_answers_and_names_stay_text(cluster):
    first, second = cluster.add("--quota", "1MiB"), cluster.add()
    first.start()
    second.start()
    cluster.agree()
    with SyncClient(first.address, timeout_s=60) as client:
        for key in "ab":
            client.kv.put(f'\x1b[2J"\nodd/{key}', bytes(600_000))
    first.wait_log("odd/")
    second.kill()
    wait_until("the quorum is lost", lambda: not first.status()["quorum"])
    shown = [run(word, "--address", first.address).out for word in ("sizes", "health")]
    for text in (*shown, first.log_text(), page(first, "/metrics")):
        assert "odd/" in text
        assert "\nodd" not in text
        assert "\x1b" not in text


def test_another_state_machine_has_no_tables(cluster):
    server = cluster.add("--app", "examples.counter:Counter")
    server.start()
    cluster.agree()
    assert "own state machine, so it has no tables" in run("sizes", "--address", server.address).err
