"""Operators change real servers by every way in, and the logs say so, even at the level `error`."""

import asyncio
import os
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPSConnection

import pytest
import trustme

from tests.operating.harness import audit, logged
from tests.support.command import run, typed
from tests.support.waiting import wait_until
from tests.unit.actors.edge.console.telnet import Telnet
from transport.keys import load

pytestmark = pytest.mark.operating

QUIET = "--log-level", "error", "--log-format", "json"
HERE = {"from": "127.0.0.1"}


def test_a_command_is_logged_once_by_the_server_that_takes_it(cluster, tmp_path, monkeypatch):
    """The server that takes a change logs it, and the leader does not log it again."""
    monkeypatch.setenv("SUDO_USER", "ops")
    key, reader, new, backup = (str(tmp_path / name) for name in ("key", "reader", "new", "backup"))
    for arguments in ([key], [new], [reader, "--client-of", key, "--role", "read"]):
        typed("keys", "generate", *arguments)
    cluster.key = tmp_path / "key"
    for _ in range(2):
        cluster.add(*QUIET).start()
    cluster.agree()
    leader, (server,) = cluster.leader(), cluster.followers()
    server.put("secret-key", "secret-value")

    server.cli("tags", "set", "zone=secret-tag")
    who = {"who": "key:all", "via": "port", "user": "ops", **HERE}
    logged(server, "tags", "ok")
    assert audit(server) == [{"action": "tags", "outcome": "ok", "put": "1", **who}]
    server.cli("raft", "transfer", "nobody")
    logged(server, "raft.transfer", "refused", name="nobody")
    run("leave", "--address", server.address, "--key", reader)
    logged(server, "leave", "denied", who="key:read")
    server.cli("kv", "compact")
    logged(server, "compact", "ok", **who)
    server.cli("backup", backup)
    before = audit(server)
    assert "the store already has keys" in server.cli("restore", backup).error
    assert audit(server) == before
    server.cli("restore", backup, "--force")
    logged(server, "restore", "ok", stage="done", force="True", **who)
    server.cli("keys", "rotate", new)
    logged(server, "keys.step", "ok", **who)
    assert audit(leader) == []

    # Both keys are accepted now, so connections pass a proxy inside the server.
    def ask_from_elsewhere():
        with monkeypatch.context() as patch:
            patch.setattr("transport.address.Address.endpoint", f"tcp://127.0.0.9:0;{server.address}")
            return server.ask("tags", {"remove": ["zone"]})

    wait_until("an answer", ask_from_elsewhere)
    logged(server, "tags", "ok", **{"from": "127.0.0.9"})
    assert "secret-" not in server.log_text()
    assert load(new).server.secret.decode() not in server.log_text()

    server.stop()
    logged(server, "stop", "ok", via="signal")
    for arguments in ([], ["--yes"], ["--undo", "--yes"]):
        run("recover", "--data-dir", str(server.data_dir), *arguments)
    assert [line.partition(" ")[2] for line in (server.data_dir / "audit.log").read_text().splitlines()] == [
        f"action={action} outcome={outcome} who=uid:{os.getuid()} via=command user=ops"
        for action, outcome in (("recover", "refused"), ("recover", "ok"), ("recover.undo", "ok"))
    ]


async def test_etcds_api_the_console_and_files_leave_audit_lines(cluster, tmp_path):
    """etcd's callers are known by their tokens and certificates."""
    tokens, ca, cert = (str(tmp_path / name) for name in ("tokens.toml", "ca.pem", "cert.pem"))
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca)
    (tmp_path / "cert.pem").touch(0o600)
    authority.issue_cert("127.0.0.1", common_name="laptop").private_key_and_cert_chain_pem.write_to_path(cert)
    token = typed("tokens", "generate", tokens, "--name", "admin", "--role", "write").out.strip()
    etcd, console = f"127.0.0.1:{cluster.port(0) + 2}", cluster.port(0) + 3
    tls = "--tls-cert", cert, "--tls-key", cert, "--tls-client-ca", ca
    server = cluster.add(*QUIET, *tls, "--etcd", etcd, "--http-tokens", tokens, "--monitor-port", str(console))
    server.start()
    cluster.agree()
    server.wait_log("etcd  +https")

    def etcdctl(*arguments):
        access = f"--endpoints=https://{etcd}", f"--cacert={ca}", f"--cert={cert}", f"--key={cert}"
        patience = "--dial-timeout=60s", "--command-timeout=60s"
        subprocess.run(["etcdctl", *access, *patience, f"--user=admin:{token}", *arguments], check=False)

    etcdctl("alarm", "list")
    etcdctl("defrag")
    who = {"who": "token:admin", "via": "etcd", "certificate": "laptop", **HERE}
    logged(server, "Maintenance/Defragment", "ok")
    assert audit(server) == [{"action": "Maintenance/Defragment", "outcome": "ok", **who}]
    etcdctl("compact", "99")
    logged(server, "KV/Compact", "refused", revision="99", **who)
    etcdctl("user", "add", "shop:secret-password")
    logged(server, "Auth/UserAdd", "denied", **who)
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert)
    for path, bearer in (("kv/compaction", "secret-guess"), ("maintenance/alarm", token)):
        with closing(HTTPSConnection(etcd, context=context)) as connection:
            connection.request("POST", f"/v3/{path}", '{"action": 1}', {"Authorization": bearer})
            connection.getresponse().read()
    logged(server, "KV/Compact", "denied", who="anonymous", **HERE)
    logged(server, "Maintenance/Alarm", "denied", alarm="ACTIVATE:NONE", **who)

    typed("tokens", "generate", tokens, "--name", "shop")
    logged(server, "tokens.reload", "ok", via="file", added="shop")
    (tmp_path / "tokens.toml").write_text("secret-nonsense")
    logged(server, "tokens.reload", "refused")

    telnet = await Telnet.open_when_bound(console)
    await telnet.until(">>> ")
    for command, action, outcome in (
        ("kill-actor reconciler@1", "actors.kill", "ok"),
        ("cancel 1", "task.cancel", "refused"),
        ("signal SIGUSR1", "signal", "ok"),
    ):
        telnet.type(f"{command}\r")
        await asyncio.to_thread(logged, server, action, outcome, via="console")
    await telnet.close()
    logged(server, "reload", "ok", via="signal")
    logged(server, "tls.reload", "ok", via="file")
    assert token not in server.log_text()
    assert "secret-" not in server.log_text()
