"""Names, times and serial numbers of certificates and CRLs (RFC 5280), which `ssl` does not tell.

Nothing is verified here, because OpenSSL has accepted the data before. The package `cryptography` is stricter than
OpenSSL. For example, it warns of a CA with the serial number 0, and announces that it will refuse it. With that
package, an upgrade could lock out clients whose certificates are valid.

certificates.py uses these fields to report expiry, and to check open connections against a certificate revocation list
(CRL). Both are encoded in DER, where each element is a tag, a length and the content. The content of a sequence is more
elements. PEM is DER in base64, between lines such as `-----BEGIN CERTIFICATE-----`.

A certificate or a CRL is a sequence whose first element holds the signed fields.  Brackets mark the optional ones:

    certificate: [version], serial number, algorithm, issuer, (begins, expires), subject, public key, ...
    CRL:         [version], algorithm, issuer, begins, [next update], [entries], ...

Each entry of a CRL begins with the serial number of a revoked certificate.
"""

import re
from base64 import b64decode
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

NEVER: Final = datetime(9999, 1, 1, tzinfo=UTC)
"""The expiry of a CRL that names no next update."""

_INTEGER, _UTC_TIME, _GENERALIZED_TIME, _SEQUENCE, _VERSION = 0x02, 0x17, 0x18, 0x30, 0xA0
"""Tags of DER.  The last one marks the version field of a certificate, while a CRL's version is a plain integer."""
_LONG_FORM: Final = 0x80
"""If the first byte of a length has this bit, its other bits say how many bytes follow with the real length."""


class Certificate(NamedTuple):
    """The fields of one certificate."""

    serial: int
    issuer: str
    begins: datetime
    expires: datetime
    subject: str
    key: bytes
    """The public key.  A renewed CA that has kept its key is recognized by it."""


class Crl(NamedTuple):
    """A list of revoked certificates."""

    issuer: str
    begins: datetime
    expires: datetime
    serials: frozenset[int]


class _Element(NamedTuple):
    tag: int
    content: bytes


def certificates_in(pem: bytes) -> list[Certificate]:
    """The certificates of a PEM file, in order.  Raises ValueError."""
    return [*map(certificate_of, _pem_blocks(pem, b"CERTIFICATE"))]


def crls_in(pem: bytes) -> list[Crl]:
    """The CRLs of a PEM file.  Raises ValueError."""
    return [*map(_crl_of, _pem_blocks(pem, b"CRL"))]


def certificate_of(der: bytes) -> Certificate:
    """Decode one certificate.  Raises ValueError."""
    serial, _, issuer, validity, subject, key, *_ = _signed_fields(der, version_tag=_VERSION)
    begins, expires = map(_time, _elements(validity.content))
    return Certificate(_integer(serial), _name(issuer), begins, expires, _name(subject), key.content)


def _crl_of(der: bytes) -> Crl:
    _, issuer, begins, *optional = _signed_fields(der, version_tag=_INTEGER)
    # The time of the next update and the list of entries may both be missing, so they are found by their tags.
    expires = next((_time(element) for element in optional if element.tag in (_UTC_TIME, _GENERALIZED_TIME)), NEVER)
    entries = next((element.content for element in optional if element.tag == _SEQUENCE), b"")
    serials = frozenset(_integer(next(_elements(entry.content))) for entry in _elements(entries))
    return Crl(_name(issuer), _time(begins), expires, serials)


def _pem_blocks(pem: bytes, kind: bytes) -> Iterator[bytes]:
    """The DER of each PEM block of this kind in a file. A byte order mark may come before one."""
    begin = rb"^(?:\xef\xbb\xbf)?-----BEGIN [A-Z0-9 ]*%b-----" % kind
    return map(b64decode, re.findall(begin + rb"(.+?)-----END", pem, re.DOTALL | re.MULTILINE))


def _signed_fields(der: bytes, version_tag: int) -> list[_Element]:
    whole, *_ = _elements(der)
    signed, *_ = _elements(whole.content)
    first, *others = _elements(signed.content)
    return others if first.tag == version_tag else [first, *others]


def _elements(der: bytes) -> Iterator[_Element]:
    """The elements that follow each other in these bytes, without looking into them."""
    end = 0
    while end < len(der):
        tag, size = der[end : end + 2]
        start = end + 2
        if size >= _LONG_FORM:
            start += size - _LONG_FORM
            size = int.from_bytes(der[end + 2 : start])
        end = start + size
        yield _Element(tag, der[start:end])


def _integer(element: _Element) -> int:
    return int.from_bytes(element.content, signed=True)


def _name(element: _Element) -> str:
    """The values of a name, joined by slashes.  Case and spacing are normalized, because OpenSSL ignores them too."""
    # A name is a sequence of sets, and each set holds pairs of a type, such as the common name, and a value.
    pairs = [_elements(pair.content) for part in _elements(element.content) for pair in _elements(part.content)]
    return b"/".join(b" ".join(value.content.lower().split()) for _, value in pairs).decode(errors="replace")


def _time(element: _Element) -> datetime:
    text = element.content.decode()
    if element.tag == _UTC_TIME:
        # This form has a year of two digits, which stands for 1950 to 2049.
        text = ("19" if text >= "50" else "20") + text
    # The text is now like 20300131235959Z, which lacks only the T of ISO 8601.
    return datetime.fromisoformat(f"{text[:8]}T{text[8:]}").astimezone(UTC)
