"""Certificates, and an embedded server and clients that use them."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

import aiohttp
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from actors.config import NodeConfig
from actors.server.node import Node
from actors.web.http.certificates import Certificates
from tests.ports import free_ports
from tests.support.waiting import DEADLINE_S

CA, OTHER_CA = trustme.CA(), trustme.CA()
HOST = "127.0.0.1"
PEM = serialization.Encoding.PEM
ROOT = x509.load_pem_x509_certificate(CA.cert_pem.bytes())
ROOT_KEY = serialization.load_pem_private_key(CA.private_key_pem.bytes(), None)


def issue(folder, ca=CA, begins=2020, expires=2090):
    """A folder with cert, key and ca."""
    since, until = (datetime(year, 1, 1, tzinfo=UTC) for year in (begins, expires))
    leaf = ca.issue_cert(HOST, not_before=since, not_after=until)
    folder.mkdir(exist_ok=True)
    (folder / "cert").write_bytes(b"".join(one.bytes() for one in leaf.cert_chain_pems))
    leaf.private_key_pem.write_to_path(folder / "key")
    ca.cert_pem.write_to_path(folder / "ca")
    return folder


def load(folder):
    """The files that `issue` has made."""
    return Certificates(folder / "cert", folder / "key", folder / "ca")


def client(trusts=CA, issuer=None):
    """A client's context.  issuer: of its own certificate, if it has one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusts.configure_trust(context)
    if issuer:
        issuer.issue_cert("shop").configure_cert(context)
    return context


@asynccontextmanager
async def serving(tmp_path, files, **settings):
    """A node, and its ports for HTTP and etcd's API."""
    port = free_ports(3)
    tls = {"tls_cert": files / "cert", "tls_key": files / "key"}
    config = NodeConfig(tmp_path / "data", bind=f"{HOST}:{port}", etcd=f"{HOST}:{port + 2}", **tls, **settings)
    async with Node(config) as node, asyncio.timeout(DEADLINE_S):
        yield node, port + 1, port + 2


async def ask(port, path, context, method="GET", **more):
    """Status and body, on a new connection."""
    url = f"{'https' if context else 'http'}://{HOST}:{port}{path}"
    async with aiohttp.ClientSession() as http, http.request(method, url, ssl=context or True, **more) as answer:
        is_json = answer.content_type == "application/json"
        return answer.status, await (answer.json() if is_json else answer.read())


@asynccontextmanager
async def connected(port, context=None):
    """Reader and writer of a connection."""
    reader, writer = await asyncio.open_connection(HOST, port, ssl=context)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()


async def until(holds):
    """Wait, within the deadline of `serving`."""
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def reloaded(certificates):
    """What the reload signal leads to."""
    certificates.reload()
    await certificates.look()


def year(number):
    """Its first moment."""
    return datetime(number, 1, 1, tzinfo=UTC)


def crl(*revoked, begins=2021, expires=2080):
    """A CRL of the CA."""
    made = x509.CertificateRevocationListBuilder(ROOT.subject).last_update(year(begins)).next_update(year(expires))
    for leaf in revoked:
        serial = x509.load_pem_x509_certificate(leaf.cert_chain_pems[0].bytes()).serial_number
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(year(begins))
        made = made.add_revoked_certificate(entry.build())
    return made.sign(ROOT_KEY, hashes.SHA256()).public_bytes(PEM)


def append(path, pem):
    """As `>>` does."""
    path.write_bytes(path.read_bytes() + pem)


def holding(leaf):
    """The context of a client with this certificate."""
    context = client()
    leaf.configure_cert(context)
    return context


def travel(monkeypatch, number):
    """Set the year for the server's own checks.  OpenSSL keeps the real time."""
    clock = type("Clock", (), {"now": lambda _zone: year(number)})
    monkeypatch.setattr("actors.web.http.certificates.datetime", clock)
