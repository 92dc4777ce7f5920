"""Loads the files of --tls-cert, --tls-key and --tls-client-ca into the `SSLContext` for new connections.

A server has one `Certificates`, which its ports for HTTP and for etcd's API share.  An actor calls `look` every second,
which reads the files again if they have changed.  If they cannot be used then, those from before stay in force.  An
expired certificate does not keep a server from starting, because the cluster would lose a voter over it.

OpenSSL verifies a client's certificate only in a full handshake. That leaves two gaps, which this file closes for
tls.py. `admit` checks a client that resumes a TLS session, and `client_error` checks a connection that stays open while
its certificate expires or is revoked. A *trust anchor* is the public key of the trusted CA at which a client's chain
ends.

Each load of the files makes new contexts, while an open connection keeps the context of its handshake.  A TLS session
can only be resumed with the context that made it.
"""

import asyncio
import re
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple, NoReturn
from weakref import WeakKeyDictionary

from actors.config import ConfigError
from actors.web.http.x509 import Certificate, Crl, certificate_of, certificates_in, crls_in
from transport.telemetry.audit import ANONYMOUS, OK, REFUSED, AuditedChange
from transport.telemetry.logs import logger
from transport.util.paths import state_of
from transport.util.text import content_of, shortened

_CERTIFICATE: Final = "CERTIFICATE"
_KEY: Final = "PRIVATE KEY"
_EXPIRES: Final = attrgetter("expires")

log = logger("quorate.http")


class Validity(NamedTuple):
    """The period in which one certificate or CRL of the files is valid."""

    what: str
    begins: datetime
    expires: datetime

    @property
    def error(self) -> str:
        """Why it is not valid now; "" if it is."""
        now = datetime.now(UTC)
        if now < self.begins:
            return f"{self.what} is not valid before {self.begins}: check this machine's clock"
        return f"{self.what} expired at {self.expires}: renew it" if now > self.expires else ""


class Admitted(NamedTuple):
    """A client that has passed its handshake.

    certificate: its `expires` is the earliest expiry in the whole chain.  anchors: the anchor of its chain or, for a
    resumed session, all anchors that its issuer has led to.
    """

    certificate: Certificate
    anchors: frozenset[bytes]


class Certificates:
    """The certificates of one server.  Raises ConfigError, with one line about the file that cannot be used.

    names_tokens: a client certificate's common name stands for the token of that name.
    """

    def __init__(self, cert: Path, key: Path, client_ca: Path | None, *, names_tokens: bool = False) -> None:
        self.names_tokens = names_tokens
        self.checks: set[Callable[[], None]] = set()
        """Each open connection with a client certificate adds a function here, which every `look` calls."""
        self._files = cert, key, client_ca
        self._read = self._seen = [*map(state_of, self._files)]
        """The inode, size and time of each file when it was last read, and at the last `look`.  An empty `_read` forces
        a new read."""
        self.context, self.http2_context, self._validities, self._crls, self._ca_keys = _load_both(*self._files)
        self._issuer_expires: dict[str, datetime] = {}
        """By the name of a client's issuer, until when the CAs above the client are valid.  A chain ends with its
        earliest expiry.  If the issuer was seen with several chains, as after its renewal, the latest end counts."""
        self._anchors: WeakKeyDictionary[ssl.SSLContext, dict[str, set[bytes]]] = WeakKeyDictionary()
        """The anchors that full handshakes have led to, by context and by the name of the client's issuer."""
        self._refusal = self._logged = ""
        """Why the present files are not used, and the error that was logged last.  Both are empty if all is well."""

    @property
    def earliest(self) -> Validity:
        """What expires first: the certificate, one of its chain, a client CA or a CRL."""
        return min(self._validities, key=_EXPIRES)

    @property
    def expires(self) -> datetime:
        """The earliest expiry among the certificates and CRLs."""
        return self.earliest.expires

    @property
    def error(self) -> str:
        """Why the present files are not used, or handshakes will fail; "" if all is well."""
        return self._refusal or next((validity.error for validity in self._validities if validity.error), "")

    def admit(self, tls: ssl.SSLObject) -> Admitted | None:
        """Check the client of a finished handshake; None if it has shown no certificate.

        Raises ValueError, with the reason, if its certificate is no longer valid.
        """
        if (der := tls.getpeercert(binary_form=True)) is None:
            return None
        client = certificate_of(der)
        # A resumed session shows only the client's own certificate.  So each full handshake records, under the issuer's
        # name, where the chain above it leads and when that expires.
        anchors = self._anchors.setdefault(tls.context, {}).setdefault(client.issuer, set())
        if not tls.session_reused:
            chain = _verified_chain(tls)
            anchors.add(chain[-1].key)
            anchors = {chain[-1].key}  # For this client the anchor is known exactly.
            if issuers := chain[1:]:
                ends = min(certificate.expires for certificate in issuers)
                self._issuer_expires[client.issuer] = max(ends, self._issuer_expires.get(client.issuer, ends))
        client = client._replace(expires=min(client.expires, self._issuer_expires.get(client.issuer, client.expires)))
        admitted = Admitted(client, frozenset(anchors))
        error = self.client_error(admitted, tls.context)
        # In a full handshake, OpenSSL refuses a client whose issuer's CRL has expired.  A resumed one must fail too.
        if tls.session_reused and (crl := self._crls.get(client.issuer)) and datetime.now(UTC) > crl.expires:
            error = "CRL has expired"
        if not error:
            return admitted
        if self._is_present(tls.context) and not self._refusal:
            # The client may keep resuming this session, although it has a renewed certificate.  A new context knows no
            # sessions, so the next `look` loads the files again.  But files that were refused would only fail again.
            self._read = []
        raise ValueError(error)

    def client_error(self, admitted: Admitted, verified_by: ssl.SSLContext) -> str:
        """Why an admitted certificate is no longer valid; "" if it is.  verified_by: the context of its handshake."""
        client = admitted.certificate
        # With the present context, OpenSSL has already checked the client against these CRLs and CAs.
        if not self._is_present(verified_by):
            if (crl := self._crls.get(client.issuer)) and client.serial in crl.serials:
                return "certificate revoked"
            if not admitted.anchors <= self._ca_keys:
                return "its CA was removed"
        return "certificate has expired" if datetime.now(UTC) > client.expires else ""

    def _is_present(self, context: ssl.SSLContext) -> bool:
        return context is self.context or context is self.http2_context

    def reload(self) -> None:
        """Make the next `look` read the files, changed or not."""
        self._read, self._seen, self._logged = [], [*map(state_of, self._files)], ""

    async def look(self) -> None:
        """Reload the files if they have changed, log a new error, and check the open connections.

        The files must have stayed the same since the previous look, because a new key may still follow its certificate.
        """
        before, self._seen = self._seen, [*map(state_of, self._files)]
        is_steady = before == self._seen
        if is_steady and self._seen != self._read:
            self._read = self._seen
            refusal = await self._renew()
            # `_renew` empties `_read` for a certificate that is not valid yet, which is then read at every look.  Only
            # the first of those refusals is audited, when `_refusal` is still empty.
            if self._read or not self._refusal:
                AuditedChange("tls.reload", ANONYMOUS, "file").log(REFUSED if refusal else OK)
            self._refusal = refusal and f"{refusal}; the previous certificates remain in use"
        # An error is logged once, and not at every look.
        logged, self._logged = self._logged, self.error
        if self._logged not in ("", logged):
            log.error("%s", self._logged)
        for check in [*self.checks]:
            check()

    async def _renew(self) -> str:
        """Load the files, and use them for new connections.  Returns why they are refused, or "" if they are in use."""
        try:
            context, http2_context, validities, crls, ca_keys = await asyncio.to_thread(_load_both, *self._files)
        except ConfigError as error:
            return str(error)
        own = validities[0]
        # A valid certificate is never replaced by one that has expired or is not valid yet.
        if (reason := own.error) and not self._validities[0].error:
            if own.expires > datetime.now(UTC):
                self._read = []  # each look tries again, until it is valid
            return reason
        self.context, self.http2_context, self._validities, self._crls = context, http2_context, validities, crls
        self._ca_keys = ca_keys
        log.info("reloaded the certificates: %s expires at %s", self.earliest.what, self.expires)
        return ""


def reason_of(error: BaseException) -> str:
    """What OpenSSL or the system says, without numbers and locations in their source."""
    if isinstance(error, ssl.SSLError):
        reason = getattr(error, "verify_message", None) or error.reason or "PEM_LIB"
        return "it is truncated or damaged" if reason == "PEM_LIB" else reason.lower().replace("_", " ")
    return getattr(error, "strerror", None) or str(error)


def _load_both(
    cert: Path, key: Path, client_ca: Path | None
) -> tuple[ssl.SSLContext, ssl.SSLContext, list[Validity], dict[str, Crl], set[bytes]]:
    """A context that prefers HTTP/1.1, one that prefers HTTP/2, and the other results of `_load`.

    There are two because Python cannot choose the preference for each connection.
    """
    context, validities, crls, ca_keys = _load(cert, key, client_ca)
    http2_context, *_ = _load(cert, key, client_ca)
    # "h2" is offered even if the extra `grpc` is not installed, because a gRPC client can only be told so over HTTP/2.
    context.set_alpn_protocols(["http/1.1", "h2"])
    http2_context.set_alpn_protocols(["h2", "http/1.1"])
    return context, http2_context, validities, crls, ca_keys


def _load(
    cert: Path, key: Path, client_ca: Path | None
) -> tuple[ssl.SSLContext, list[Validity], dict[str, Crl], set[bytes]]:
    """The context, the validities with the server's own first, the CRL of each issuer, and the client CAs' keys."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20")
    context.options |= ssl.OP_NO_RENEGOTIATION
    with _reading("--tls-cert", cert, _CERTIFICATE) as pem:
        # `load_cert_chain` below reads the certificate and the key, and would not say which of them is damaged.  So a
        # throwaway context first reads the certificate alone.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(cert)
        own, *chain = certificates_in(pem)
    validities = [Validity(f"--tls-cert {cert}", own.begins, own.expires), *_ca_validities(chain, f"--tls-cert {cert}")]
    with _reading("--tls-key", key, _KEY):
        try:
            context.load_cert_chain(cert, key, _refuse_password)
        except ssl.SSLError as error:
            if error.reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise ValueError(f"the key does not match the first certificate in {cert}") from None
            if error.reason in ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK"):
                raise ConfigError(f"--tls-cert {cert} is too weak: use SHA-256, and 2048 bits for RSA") from None
            raise
    if not _can_shake_hands(context):
        raise ConfigError(
            f"--tls-key {key} cannot be used for a TLS handshake: create an RSA, P-256, P-384 or Ed25519 key"
        )
    crls: dict[str, Crl] = {}
    cas: list[Certificate] = []
    if client_ca is not None:
        with _reading("--tls-client-ca", client_ca, _CERTIFICATE) as pem:
            context.load_verify_locations(client_ca)
            validities += _ca_validities(cas := certificates_in(pem), f"--tls-client-ca {client_ca}")
            # If an issuer has several CRLs, the preferred one sorts last, and so wins.
            crls = {crl.issuer: crl for crl in sorted(crls_in(pem), key=_preference)}
        validities += [
            Validity(f"the CRL of {shortened(issuer)} in --tls-client-ca {client_ca}", crl.begins, crl.expires)
            for issuer, crl in crls.items()
        ]
        context.verify_mode = ssl.CERT_REQUIRED
        # As in etcd, an intermediate CA can be trusted without its root.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        # With this flag, OpenSSL refuses a client whose issuer has no CRL.  So it is set only if the file has a CRL.
        if context.cert_store_stats()["crl"]:
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context, validities, crls, {ca.key for ca in cas}


def _ca_validities(cas: list[Certificate], file: str) -> list[Validity]:
    """The validity periods of the CAs.  A renewed CA replaces its earlier certificate."""
    used = {(ca.subject, ca.key): ca for ca in sorted(cas, key=_preference)}
    return [Validity(f"the CA {shortened(ca.subject)} in {file}", ca.begins, ca.expires) for ca in used.values()]


def _preference(one: Certificate | Crl) -> tuple[bool, datetime, datetime]:
    """A sort key by which the newest version that is valid now comes last, and so wins in a dict."""
    return one.begins <= datetime.now(UTC) <= one.expires, one.begins, one.expires


def _can_shake_hands(context: ssl.SSLContext) -> bool:
    """Whether a context can answer an ordinary client's hello.

    OpenSSL also loads keys for which TLS has no signature scheme, and every handshake would then fail.
    """
    hello = ssl.MemoryBIO()
    # A client needs a host name, but this one never gets far enough to compare it with the certificate.
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname="localhost")
    try:
        # The client writes its hello, and the server reads it.  Each then stops, because it waits for more.
        for side in (client, context.wrap_bio(hello, ssl.MemoryBIO(), server_side=True)):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError:
        return False
    return True


def _verified_chain(tls: ssl.SSLObject) -> list[Certificate]:
    return [*map(certificate_of, tls.get_verified_chain())]


@contextmanager
def _reading(option: str, path: Path, kind: str) -> Iterator[bytes]:
    """Yield the file, which has a PEM block of that kind.  Any error becomes a ConfigError that names the file."""
    try:
        if path.exists() and not path.is_file():
            raise ValueError("it is not a regular file")
        with path.open("rb") as file:
            data = content_of(file)
        pem_block = re.search(rf"-----BEGIN [A-Z ]*{kind}-----(.+?)-----END".encode(), data, re.DOTALL)
        if pem_block is None:
            tool = "pkey" if kind == _KEY else "x509"
            # A file in DER begins with the tag of a sequence, 0x30.
            advice = f"; `openssl {tool} -inform der` converts DER" if data.startswith(b"\x30") else ""
            raise ValueError(f"it does not contain a complete {kind} in PEM format{advice}")
        yield data
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot use {option} {path}: {reason_of(error)}") from None


def _refuse_password() -> NoReturn:
    """Refuse an encrypted key: OpenSSL would prompt for its password at the terminal."""
    raise ValueError("it is encrypted; use `openssl pkey` to write a copy without a password")
