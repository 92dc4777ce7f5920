"""HTTP and etcd's API by TLS, on an embedded server."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from base64 import b64decode, b64encode
from contextlib import suppress
from hashlib import sha256
from threading import Event

import pytest
import trustme
from aiohttp import web
from cryptography.hazmat.primitives import serialization

from actors.config import ConfigError, NodeConfig
from actors.edge.console.views import status_view
from actors.server.process import banner
from actors.web.etcd.grpc.port import IDLE_S
from actors.web.http.certificates import Certificates
from tests.support.certificates import (
    CA,
    HOST,
    OTHER_CA,
    append,
    ask,
    client,
    connected,
    issue,
    load,
    reloaded,
    serving,
    until,
)
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster


async def test_both_ports_speak_only_tls_and_say_so(tmp_path):
    """A large value goes in by one and comes out of the other.  The certificate has a chain."""
    value = os.urandom(900_000)
    async with serving(tmp_path, issue(tmp_path, CA.create_child_ca())) as (node, http, etcd):
        assert (await ask(http, "/v1/kv/a?timeout=60", client(), "PUT", data=value))[0] == 200
        _, found = await ask(etcd, "/v3/kv/range", client(), "POST", json={"key": b64encode(b"a").decode()})
        assert b64decode(found["kvs"][0]["value"]) == value
        _, found = await ask(etcd, "/v3/cluster/member/list", client(), "POST")
        assert found["members"][0]["clientURLs"] == [f"https://{HOST}:{etcd}"]
        assert f"https://{HOST}:{http}" in status_view((await ask(http, "/v1/status", client()))[1])
        assert f"https://{HOST}:{http}" in banner(node.config, node.identity)
        assert "--tls-key" in banner(node.config, node.identity)
        assert b"tls_expiry_timestamp_seconds 3.786912e+09" in (await ask(http, "/metrics", client()))[1]
        for port in (http, etcd):
            assert await ask(port, "/health", None, "DELETE") == (400, b"this port speaks TLS: use https://\n")


async def test_only_the_port_of_etcd_prefers_http2(tmp_path):
    """A proxy of gRPC offers both versions, and needs the second."""
    both = client()
    both.set_alpn_protocols(["http/1.1", "h2"])
    async with serving(tmp_path, issue(tmp_path)) as (_, http, etcd):
        for port, picked in ((http, "http/1.1"), (etcd, "h2")):
            async with connected(port, both) as (_, writer):
                assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == picked


async def test_a_certificate_admits_and_a_token_gives_rights(tmp_path):
    """A refused client is told why."""
    tokens = tmp_path / "tokens"
    tokens.write_text(f'[[token]]\nname = "shop"\nrole = "read"\nsha256 = "{sha256(b"word").hexdigest()}"')
    token = {"Authorization": "Bearer word"}
    async with serving(tmp_path, issue(tmp_path), tls_client_ca=tmp_path / "ca", http_tokens=tokens) as (_, *ports):
        for port in ports:
            for issuer, alert in ((None, "CERTIFICATE_REQUIRED"), (OTHER_CA, "UNKNOWN_CA")):
                with pytest.raises(ssl.SSLError, match=alert):
                    await asyncio.to_thread(listen, port, client(issuer=issuer))
            assert (await ask(port, "/metrics", client(issuer=CA)))[0] in (400, 401)
            assert (await ask(port, "/metrics", client(issuer=CA), headers=token))[0] == 200


def listen(port, context):
    """Wait for the server's alert.  asyncio would lose it."""
    with context.wrap_socket(socket.create_connection((HOST, port), DEADLINE_S), server_hostname=HOST) as connection:
        connection.recv(1)


@pytest.mark.slow
async def test_a_swapped_link_renews_all_files_and_connections_stay(tmp_path):
    """As Kubernetes and certbot do it.  Without HTTP, etcd's actor has to watch the files."""
    live = tmp_path / "live"
    live.symlink_to(issue(tmp_path / "1"))
    kept = trustme.CA()
    for folder in live, issue(tmp_path / "2", OTHER_CA, expires=2091):
        append(folder / "ca", kept.cert_pem.bytes())
    async with (
        serving(tmp_path, live, tls_client_ca=live / "ca", http="off") as (node, _, port),
        connected(port, client(issuer=kept)) as (reader, writer),
    ):
        (tmp_path / "next").symlink_to(tmp_path / "2")
        (tmp_path / "next").replace(live)
        await until(lambda: node.tls.expires.year == 2091)

        assert (await ask(port, "/version", client(OTHER_CA, OTHER_CA)))[0] == 200
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            await asyncio.to_thread(listen, port, client(OTHER_CA, CA))
        writer.write(b"GET /version HTTP/1.0\r\n\r\n")
        assert b"200 OK" in await reader.read()


async def test_a_stalled_handshake_makes_room(tmp_path, monkeypatch):
    """It counts as a connection without a request."""
    monkeypatch.setattr("actors.web.http.actor.CONNECTIONS_MAX", 1)
    async with serving(tmp_path, issue(tmp_path)) as (_, *ports):
        for port in ports:
            async with connected(port) as (reader, writer):
                writer.write(b"\x16\x03")
                assert (await ask(port, "/nothing", client()))[0] == 404
                with suppress(ConnectionResetError):
                    assert await asyncio.wait_for(reader.read(), IDLE_S / 2) == b""


async def test_a_stalled_handshake_times_out(tmp_path, monkeypatch):
    """After the time of a silent connection."""
    for module in ("http.actor", "etcd.grpc.port"):
        monkeypatch.setattr(f"actors.web.{module}.IDLE_S", 0.1)
    async with serving(tmp_path, issue(tmp_path)) as (_, *ports):
        for port in ports:
            async with connected(port) as (reader, writer):
                writer.write(b"\x16\x03")
                with suppress(ConnectionResetError):
                    assert await reader.read() == b""


async def test_the_server_works_during_a_handshake(tmp_path):
    """OpenSSL is held up in the middle of one."""
    began, may_end = Event(), Event()

    def hold(*_):
        began.set()
        assert may_end.wait(DEADLINE_S)

    async with serving(tmp_path, issue(tmp_path)) as (node, http, _):
        node.tls.context.sni_callback = hold
        asking = asyncio.create_task(ask(http, "/", client()))
        await until(began.is_set)
        await node.status()
        may_end.set()
        assert (await asking)[0] == 200


async def test_a_slow_reader_counts_as_unsent(tmp_path, monkeypatch):
    """The API learns that the socket is full, as it does without TLS."""
    paused, pause = [], web.RequestHandler.pause_writing
    monkeypatch.setattr(web.RequestHandler, "pause_writing", lambda self: paused.append(pause(self)))
    async with serving(tmp_path, issue(tmp_path)) as (_, http, _), connected(http, client()) as (_, writer):
        await ask(http, "/v1/kv/a?timeout=60", client(), "PUT", data=bytes(1_000_000))
        writer.write(b"GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n" * 20)
        await until(lambda: paused)


def encrypted(pem):
    """The key with a password."""
    how = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
    return serialization.load_pem_private_key(pem, None).private_bytes(*how)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("name", "spoil", "line"),
    [
        ("key", lambda _: OTHER_CA.private_key_pem.bytes(), "--tls-key .* does not match the first certificate"),
        ("key", encrypted, "--tls-key .* encrypted"),
        ("key", lambda pem: pem[:40] + pem[60:], "--tls-key .* damaged"),
        ("key", lambda _: CA.cert_pem.bytes(), "--tls-key .* not contain a complete PRIVATE KEY"),
        ("cert", lambda pem: ssl.PEM_cert_to_DER_cert(pem.decode()), "--tls-cert .* converts DER"),
        ("cert", lambda pem: pem[:300], "--tls-cert .* not contain a complete CERTIFICATE"),
        ("cert", lambda pem: pem + pem[:300], "--tls-cert .* truncated"),
        ("ca", lambda _: b"", "--tls-client-ca .* not contain a complete CERTIFICATE"),
    ],
)
async def test_a_bad_file_ends_a_start_and_later_changes_nothing(tmp_path, name, spoil, line):
    """The line names the option and the fault.  Mended files are taken."""
    running = load(issue(tmp_path))
    before = running.context
    (tmp_path / name).write_bytes(spoil((tmp_path / name).read_bytes()))
    with pytest.raises(ConfigError, match=line) as refusal:
        load(tmp_path)

    await reloaded(running)
    assert running.error == f"{refusal.value}; the previous certificates remain in use"
    assert running.context is before
    issue(tmp_path)
    await reloaded(running)
    assert not running.error
    assert running.context is not before


@pytest.mark.parametrize(("years", "line"), [((1999, 2021), "expired at 2021"), ((2080, 2081), "before 2080")])
async def test_an_untimely_certificate_starts_but_replaces_no_valid_one(tmp_path, caplog, years, line):
    """The log says so once."""
    running = load(issue(tmp_path))
    assert line in load(issue(tmp_path, CA, *years)).error
    await reloaded(running)
    await running.look()
    assert caplog.text.count(line) == 1
    assert running.expires.year == 2090


def test_files_from_windows_and_one_file_for_all(tmp_path):
    """A byte-order mark and CRLF, and a key in front of its certificate."""
    for path in [*issue(tmp_path).iterdir()]:
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert not load(tmp_path).error
    both = tmp_path / "both"
    CA.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(both)
    assert not Certificates(both, both, None).error


def test_tls_secures_a_port_only_with_client_certificates():
    """Encryption alone keeps nobody out."""
    with pytest.raises(ConfigError, match="needs both"):
        NodeConfig("d", tls_client_ca="ca").check()
    with pytest.raises(ConfigError, match=r"anyone on the network.*--tls-client-ca"):
        NodeConfig("d", http="0.0.0.0:443", tls_cert="c", tls_key="k").check()
    NodeConfig("d", http="0.0.0.0:443", tls_cert="c", tls_key="k", tls_client_ca="ca").check()


async def test_the_port_of_http_points_to_that_of_etcd(tmp_path):
    """For a client that was given the wrong one."""
    async with serving(tmp_path, issue(tmp_path)) as (_, http, _):
        status, error = await ask(http, "/v3/kv/put", client(), "POST")
    assert status == 404
    assert "--etcd" in error["message"]
