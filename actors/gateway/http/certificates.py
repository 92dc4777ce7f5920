"""The files of --tls-cert, --tls-key and --tls-client-ca, as a context for new connections.

They are read again when they change.  If they cannot be used then, those from before stay in force.  An expired
certificate does not end a start: the cluster would lose a voter over it.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NoReturn

from actors.config import ConfigError
from transport.audit import ANONYMOUS, OK, REFUSED, Change
from transport.logs import logger
from transport.paths import state_of
from transport.text import content_of

_CERTIFICATE: Final = "CERTIFICATE"
_KEY: Final = "PRIVATE KEY"
_TIME: Final = rb"(?:\x17\x0d|\x18\x0f)(\d{12}|\d{14})Z"
"""A time in DER.  The first two of a certificate are its validity, which `ssl` tells only of a peer's."""

log = logger("quorate.http")


class Certificates:
    """The certificates of one server.  Raises ConfigError, with one line about the file that cannot be used."""

    def __init__(self, cert: Path, key: Path, client_ca: Path | None) -> None:
        self._files = cert, key, client_ca
        self._read = self._seen = [*map(state_of, self._files)]
        self.context, self._begins, self.expires = _load(*self._files)
        self._refusal = self._logged = ""

    @property
    def fault(self) -> str:
        """Why the present files are not used, or clients will refuse the certificate; "" if all is well."""
        return self._refusal or self._untimely(self._begins, self.expires)

    def reload(self) -> None:
        """Make the next look read the files, changed or not."""
        self._read, self._seen, self._logged = [], [*map(state_of, self._files)], ""

    async def look(self) -> None:
        """Read the files if they have changed, but not since the last look: a key may be yet to follow."""
        before, self._seen = self._seen, [*map(state_of, self._files)]
        if before == self._seen != self._read:
            self._read = self._seen
            refusal = await self._renew()
            if self._read or not self._refusal:  # a certificate that waits for its time is read at each look
                Change("tls.reload", ANONYMOUS, "file").log(REFUSED if refusal else OK)
            self._refusal = refusal and f"{refusal}; the certificates from before stay in force"
        logged, self._logged = self._logged, self.fault
        if self._logged not in ("", logged):
            log.error("%s", self._logged)

    async def _renew(self) -> str:
        """Take the present files, or return why not."""
        try:
            context, begins, expires = await asyncio.to_thread(_load, *self._files)
        except ConfigError as error:
            return str(error)
        if (fault := self._untimely(begins, expires)) and not self._untimely(self._begins, self.expires):
            if expires > datetime.now(UTC):
                self._read = []  # each look tries again, until it is valid
            return fault
        self.context, self._begins, self.expires = context, begins, expires
        log.info("the certificates were read anew: %s expires at %s", self._files[0], expires)
        return ""

    def _untimely(self, begins: datetime, expires: datetime) -> str:
        now, subject = datetime.now(UTC), f"--tls-cert {self._files[0]}"
        if now < begins:
            return f"{subject} is not valid before {begins}: check this machine's clock"
        return f"{subject} expired at {expires}: renew it" if now > expires else ""


def reason_of(error: BaseException) -> str:
    """What OpenSSL or the system says, without numbers and places in their source."""
    if isinstance(error, ssl.SSLError):
        reason = getattr(error, "verify_message", None) or error.reason or "PEM_LIB"
        return "it is cut off or damaged" if reason == "PEM_LIB" else reason.lower().replace("_", " ")
    return getattr(error, "strerror", None) or str(error)


def _load(cert: Path, key: Path, client_ca: Path | None) -> tuple[ssl.SSLContext, datetime, datetime]:
    """The context, and from when to when its certificate is valid."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20")
    context.options |= ssl.OP_NO_RENEGOTIATION
    # HTTP/2 is for gRPC alone, whose clients offer nothing else.
    context.set_alpn_protocols(["http/1.1", "h2"])
    with _reading("--tls-cert", cert, _CERTIFICATE) as first:
        # Below, OpenSSL would not say which of two files is damaged.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(cert)
        begins, expires = map(_time, re.findall(_TIME, b64decode(first))[:2])
    with _reading("--tls-key", key, _KEY):
        try:
            context.load_cert_chain(cert, key, _refuse_password)
        except ssl.SSLError as error:
            if error.reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise ValueError(f"it is not the key of the first certificate in {cert}") from None
            if error.reason in ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK"):
                raise ConfigError(f"--tls-cert {cert} is too weak: use SHA-256, and 2048 bits for RSA") from None
            raise
    if client_ca is not None:
        with _reading("--tls-client-ca", client_ca, _CERTIFICATE):
            context.load_verify_locations(client_ca)
        context.verify_mode = ssl.CERT_REQUIRED
        # As in etcd, an intermediate CA can be trusted without its root.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if context.cert_store_stats()["crl"]:
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context, begins, expires


@contextmanager
def _reading(option: str, path: Path, kind: str) -> Iterator[bytes]:
    """Yield the file's first PEM block of that kind.  Any error becomes a ConfigError that names the file."""
    try:
        if path.exists() and not path.is_file():
            raise ValueError("it is not a regular file")
        with path.open("rb") as file:
            data = content_of(file)
        block = re.search(rf"-----BEGIN [A-Z ]*{kind}-----(.+?)-----END".encode(), data, re.DOTALL)
        if block is None:
            tool = "pkey" if kind == _KEY else "x509"
            advice = f"; `openssl {tool} -inform der` converts DER" if data.startswith(b"\x30") else ""
            raise ValueError(f"it has no whole {kind} in PEM format{advice}")
        yield block[1]
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot use {option} {path}: {reason_of(error)}") from None


def _refuse_password() -> NoReturn:
    """OpenSSL would ask at the terminal."""
    raise ValueError("it is encrypted; `openssl pkey` writes it without its password")


def _time(digits: bytes) -> datetime:
    century = "19" if digits >= b"50" else "20"  # for years of two digits, as RFC 5280 says
    text = (century + digits.decode())[-14:]
    return datetime.fromisoformat(f"{text[:8]}T{text[8:]}Z")
