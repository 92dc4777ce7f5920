"""TLS with the certificates that docs/operations/security.md makes, and with curl, etcdctl and OpenSSL as clients."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from tests.support.command import PROGRAM, environment, run
from tests.support.pages import text_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.operating

PAGE = text_of("docs/operations/security.md#Turn on TLS")
CLIENT = "--cacert ca.crt --cert client.crt --key client.key"
ETCDCTL = f"etcdctl {CLIENT} --dial-timeout 60s --command-timeout 60s"


def shell(folder, lines):
    """Run them, with stderr in stdout."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run(["bash", "-ec", lines], cwd=folder, env=environment(), input="", check=False, **output)


def said(folder, lines):
    """The output of lines that end well."""
    done = shell(folder, lines)
    assert done.returncode == 0, done.stdout
    return done.stdout


def certify(folder, addresses=()):
    """Paste the page's lines, with the servers' addresses; returns the page's options of `start`."""
    lines = re.search(r"```bash\n(.*?)```", PAGE, re.DOTALL)[1]
    for number, address in enumerate(addresses, 1):
        lines = lines.replace(f"10.0.0.{number}", address)
    said(folder, lines)
    return [f"{option}={folder / file}" for option, file in re.findall(r"(--tls-\S+) (\w+\.\w+)", PAGE)]


def started(server):
    """Start it, and wait until it serves."""
    server.start()
    server.wait_status("serves", lambda status: status["quorum"] and not status["starting"])
    return server


def test_a_server_turns_to_tls_and_its_keys_move(cluster, tmp_path):
    """The member list follows the restart."""
    tls = certify(tmp_path)
    source, target = (f"127.0.0.1:{cluster.port(index) + 2}" for index in (0, 1))
    first = started(cluster.add("--etcd", source))
    first.stop()
    first.options += (*tls,)
    second = cluster.add()
    second.options = ("--etcd", target, *tls)  # without a peer
    for server in (first, second):
        started(server)

    assert f"https://{source}" in said(tmp_path, f"{ETCDCTL} --endpoints https://{source} member list")
    said(tmp_path, f"seq 100000 | {ETCDCTL} --endpoints https://{source} put numbers")
    files = {"cacert": "ca.crt", "cert": "client.crt", "key": "client.key"}
    options = [f"--{side}-{name}={tmp_path / file}" for side in ("source", "target") for name, file in files.items()]
    moved = run("move", f"https://{source}", f"https://{target}", *options)
    assert moved.code == 0, moved
    found = json.loads(said(tmp_path, f"curl -sS {CLIENT} https://{second.http}/v1/kv/numbers?timeout=60"))
    assert found["value"] == said(tmp_path, "seq 100000")
    # curl offers both versions of HTTP.
    version = said(tmp_path, f"curl -sS {CLIENT} -w ' by %{{http_version}}' https://{target}/version")
    assert re.search("etcdserver.* by 2", version)


def test_old_protocols_and_revoked_certificates_are_refused(cluster, tmp_path):
    """A list of revoked certificates is appended to the CA's file while the server runs."""
    server = started(cluster.add(*certify(tmp_path)))
    curl = re.search(r"\$ (curl .+)", PAGE)[1].replace("127.0.0.1:7947", server.http)
    assert "healthy" in said(tmp_path, f"{curl} --tls-max 1.2")
    said(tmp_path, "openssl verify -x509_strict -CAfile ca.crt server.crt client.crt")  # as Python does
    dial = f"openssl s_client -connect {server.http} -cert client.crt -key client.key"
    assert "alert protocol version" in shell(tmp_path, f"{dial} -tls1_1 -cipher ALL:@SECLEVEL=0").stdout
    assert "alert handshake failure" in shell(tmp_path, f"{dial} -tls1_2 -cipher kRSA:SHA1:SHA256").stdout

    (tmp_path / "ca.conf").write_text("[ca]\ndatabase = index\n")
    ca = "openssl ca -config ca.conf -name ca -cert ca.crt -keyfile ca.key -md sha256"
    said(tmp_path, f"touch index; {ca} -revoke client.crt; {ca} -gencrl -crldays 30 >>ca.crt")
    wait_until("the client is refused", lambda: "certificate revoked" in shell(tmp_path, curl).stdout)
    assert "healthy" in said(tmp_path, curl.replace("client.", "server."))


def test_a_client_updates_its_keys_several_times_in_a_row(cluster, tmp_path):
    """Each KeyUpdate asks for one of the server (RFC 8446, 4.6.3)."""
    server = started(cluster.add(*certify(tmp_path)))
    dial = f"openssl s_client -connect {server.http} -cert client.crt -key client.key".split()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(dial, cwd=tmp_path, bufsize=0, **pipes) as client:
        for _ in range(5):
            client.stdin.write(b"K\n")
            assert b"KEYUPDATE\n" in client.stderr
        client.stdin.write(b"GET / HTTP/1.0\r\n\r\n")
        assert b"200 OK" in client.stdout.read()


def test_three_hosts_change_their_ca_and_lose_one(hosts, tmp_path):
    """A client on a fourth host learns the servers' URLs from the member list.  Its certificate is all it has."""
    *servers, outside = map(hosts.add, ("one", "two", "three", "outside"))
    addresses = [host.address for host in servers]
    assert outside.cli("keys", "generate", "cluster.key").code == 0
    start = [*PROGRAM, "start", "--key=cluster.key", "--etcd=0.0.0.0:2379", "--bootstrap-expect=3"]
    start += [*certify(tmp_path, addresses), *(f"--peer={address}:7946" for address in addresses)]
    processes = [host.spawn(*start, f"--bind={host.address}:7946", f"--data-dir={host.name}") for host in servers]

    def etcdctl(line):
        done = outside.run(*f"etcdctl {CLIENT} --endpoints https://{addresses[0]}:2379 {line}".split())
        return done.out + done.err

    def are_healthy():
        return etcdctl("endpoint health --cluster").count("is healthy") == 3

    wait_until("all serve", are_healthy)
    wait_until("a write is taken", lambda: "OK" in etcdctl("put greeting hello"))
    certify(tmp_path, addresses)
    wait_until("all serve with the new CA", are_healthy)
    processes[1].kill()
    wait_until("the others go on", lambda: "hello" in etcdctl("get greeting"))
    assert outside.run("curl", "--cacert", "ca.crt", f"https://{addresses[0]}:2379/version").code != 0
