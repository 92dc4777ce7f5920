"""Certificates, CAs and CRLs that expire or are revoked while a server runs, and names that stand for tokens."""

from __future__ import annotations

import asyncio
import socket
import ssl
from base64 import b64encode
from contextlib import suppress
from hashlib import sha256

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from actors.config import ConfigError, NodeConfig
from actors.edge.console.views import status_view
from tests.support.certificates import (
    CA,
    HOST,
    PEM,
    ROOT,
    ROOT_KEY,
    append,
    ask,
    client,
    connected,
    crl,
    holding,
    issue,
    load,
    reloaded,
    serving,
    travel,
    until,
    year,
)
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

REQUEST = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"


def intermediate(expires, curve=ec.SECP256R1):
    """The certificate and the key of a CA below ours."""
    key = ec.generate_private_key(curve())
    made = x509.CertificateBuilder().issuer_name(ROOT.subject).subject_name(x509.Name.from_rfc4514_string("CN=middle"))
    made = made.public_key(key.public_key()).serial_number(7).not_valid_before(year(2020))
    made = made.not_valid_after(year(expires)).add_extension(x509.BasicConstraints(True, None), critical=True)
    made = made.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return made.sign(ROOT_KEY, hashes.SHA256()).public_bytes(PEM), secret


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("file", "pem", "what"),
    [
        ("cert", intermediate(2060)[0], "the CA 'middle' in --tls-cert"),
        ("ca", intermediate(2060)[0], "the CA 'middle' in --tls-client-ca"),
        ("ca", crl(expires=2022) + crl(begins=2022, expires=2060) + crl(expires=2023), "the CRL of"),
    ],
    ids=["chain", "client CA", "CRL"],
)
async def test_status_and_metrics_show_the_earliest_end(tmp_path, monkeypatch, file, pem, what):
    """Afterwards it is a fault.  A CRL that a newer one has replaced does not count."""
    append(issue(tmp_path) / file, pem)
    async with serving(tmp_path, tmp_path, tls_client_ca=tmp_path / "ca") as (_, http, _):
        for now, words, failing in ((2059, "expires at 2060", 0), (2061, "expired at 2060", 1)):
            travel(monkeypatch, now)
            shown = status_view((await ask(http, "/v1/status", client(issuer=CA)))[1])
            assert what in shown
            assert words in shown
            metrics = (await ask(http, "/metrics", client(issuer=CA)))[1].decode()
            assert "tls_expiry_timestamp_seconds 2.8401408e+09" in metrics
            assert f"\nquorate_tls_failing {failing}" in metrics


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("reason", ["revoked", "has expired"])
async def test_connections_end_with_their_certificate(tmp_path, monkeypatch, reason):
    """A watch and an idle connection end.  That of another client stays."""
    leaf = CA.issue_cert("shop", not_after=year(2060))
    async with (
        serving(tmp_path, issue(tmp_path), tls_client_ca=tmp_path / "ca") as (node, http, etcd),
        connected(http, holding(leaf)) as (watch, watcher),
        connected(etcd, holding(leaf)) as (idle, _),
        connected(etcd, client(issuer=CA)) as (reader, writer),
    ):
        watcher.write(b"GET /v1/watch?key=a HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b"200" in await watch.readline()
        if reason == "revoked":
            append(tmp_path / "ca", crl(leaf))
        else:
            travel(monkeypatch, 2061)
        await reloaded(node.tls)
        for ended in (watch, idle):
            with suppress(ConnectionError):
                await ended.read()
        writer.write(b"GET /version HTTP/1.0\r\n\r\n")
        assert b"200 OK" in await reader.read()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_resumed", [False, True])
async def test_connections_end_with_their_ca(tmp_path, caplog, is_resumed):
    """That of another CA's client stays."""
    retired, kept = trustme.CA(), (issue(tmp_path) / "ca").read_bytes()
    append(tmp_path / "ca", retired.cert_pem.bytes())
    context = client(issuer=retired)
    async with (
        serving(tmp_path, tmp_path, tls_client_ca=tmp_path / "ca") as (node, _, port),
        connected(port, client(issuer=CA)) as (reader, writer),
    ):
        _, session = await asyncio.to_thread(visit, port, context)
        plain = socket.create_connection((HOST, port), DEADLINE_S)
        with await asyncio.to_thread(
            context.wrap_socket, plain, server_hostname=HOST, session=session if is_resumed else None
        ) as link:
            link.sendall(REQUEST)
            assert await asyncio.to_thread(link.recv, 65_536)
            assert link.session_reused == is_resumed
            (tmp_path / "ca").write_bytes(kept)
            await reloaded(node.tls)
            assert "its CA was removed" in caplog.text
            with suppress(ConnectionError):
                while await asyncio.to_thread(link.recv, 65_536):
                    pass
        writer.write(REQUEST)
        assert b"200 OK" in await reader.readline()


def visit(port, context, session=None):
    """How a request gets in, and the session."""
    plain = socket.create_connection((HOST, port), DEADLINE_S)
    with suppress(ssl.SSLError), context.wrap_socket(plain, server_hostname=HOST, session=session) as link:
        link.sendall(b"GET /version HTTP/1.0\r\n\r\n")
        if link.recv(1):
            return "resumed" if link.session_reused else "verified", link.session
    return "refused", None


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("ending", ["certificate", "chain", "CRL"])
async def test_a_session_is_not_resumed_after_its_end(tmp_path, monkeypatch, ending, version):
    """A client that has a new certificate by then is not caught in its old session."""
    issue(tmp_path)
    leaf = CA.issue_cert("shop", not_after=year(2060 if ending == "certificate" else 2080))
    if ending == "chain":
        middle, key = intermediate(2060)
        below = trustme.CA.from_pem(middle, key).issue_cert("shop")
        leaf = trustme.LeafCert(below.private_key_pem.bytes(), below.cert_chain_pems[0].bytes(), [middle])
    elif ending == "CRL":
        append(tmp_path / "ca", crl(expires=2060))
    context = holding(leaf)
    context.maximum_version = version
    async with serving(tmp_path, tmp_path, tls_client_ca=tmp_path / "ca") as (node, _, port):
        _, session = await asyncio.to_thread(visit, port, context)
        assert (await asyncio.to_thread(visit, port, context, session))[0] == "resumed"
        travel(monkeypatch, 2061)
        before = node.tls.context
        assert (await asyncio.to_thread(visit, port, context, session))[0] == "refused"
        CA.issue_cert("shop").configure_cert(context)
        await node.tls.look()
        await until(lambda: node.tls.context is not before)
        assert (await asyncio.to_thread(visit, port, context, session))[0] == "verified"


def test_a_key_that_no_handshake_can_use_is_refused(tmp_path):
    """OpenSSL loads it without complaint."""
    for name, pem in zip(("cert", "key"), intermediate(2060, ec.SECP256K1), strict=True):
        (tmp_path / name).write_bytes(pem)
    with pytest.raises(ConfigError, match="cannot be used for a TLS handshake"):
        load(tmp_path)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_asked_for", [True, False])
async def test_a_common_name_stands_for_a_token(tmp_path, is_asked_for):
    """Only with --tls-client-names.  A token in the request comes first."""
    tokens = tmp_path / "tokens"
    tokens.write_text(f'[[token]]\nname="shop"\nrole="write"\nprefixes=["a"]\nsha256="{sha256(b"word").hexdigest()}"')
    shop, stranger, nameless = (holding(CA.issue_cert("shop", common_name=name)) for name in ("shop", "Shop", None))
    settings = {"tls_client_ca": tmp_path / "ca", "http_tokens": tokens, "tls_client_names": is_asked_for}
    async with serving(tmp_path, issue(tmp_path), **settings) as (_, http, etcd):

        async def may_put(context, key, **headers):
            body = {"key": b64encode(key.encode()).decode()}
            by_http, _ = await ask(http, f"/v1/kv/{key}?timeout=60", context, "PUT", headers=headers)
            by_etcd, _ = await ask(etcd, "/v3/kv/put", context, "POST", json=body, headers=headers)
            assert by_http == by_etcd == 200 or {by_http, by_etcd} <= {400, 401, 403}
            return by_http == 200

        assert await may_put(shop, "a") == is_asked_for
        assert not await may_put(shop, "b")
        assert not await may_put(shop, "a", Authorization="Bearer wrong")
        assert not await may_put(stranger, "a")
        assert not await may_put(nameless, "a")
        assert await may_put(stranger, "a", Authorization="Bearer word")


def test_names_need_a_ca_and_tokens():
    """Without tokens every certificate would allow everything."""
    with pytest.raises(ConfigError, match="--tls-client-names needs"):
        NodeConfig("d", tls_cert="c", tls_key="k", tls_client_ca="ca", tls_client_names=True).check()
