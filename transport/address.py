"""Addresses of servers: HOST:PORT as text, with brackets around an IPv6 literal, and what can be told from the text.

Nothing here asks a resolver or opens a socket.
"""

from ipaddress import IPv4Address, IPv6Address, ip_address

from msgspec import Struct

from transport.errors import AddressError

PORT_MAX = 65_535
DEFAULT_PORT = 7946
_HOST_CHARS_MAX = 253  # RFC 1035: the longest host name
_HOST_EXTRA = frozenset("-._*")
"""What a host may have beside letters and digits. "*" is ZeroMQ's name for all interfaces."""


class Address(Struct, frozen=True, order=True):
    """A host (name or IP literal, without brackets) and a port; port 0 stands for "any free one"."""

    host: str
    port: int

    def __str__(self) -> str:
        return format_address(self.host, self.port)

    @property
    def endpoint(self) -> str:
        """The address as ZeroMQ writes it."""
        return f"tcp://{self}"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address."""
        return is_loopback(self.host)

    @property
    def is_wildcard(self) -> bool:
        """Whether the address stands for every interface: good to bind, useless to connect to."""
        ip = _literal(self.host)
        return self.host == "*" or (ip is not None and ip.is_unspecified)

    @property
    def plain(self) -> Address:
        """The canonical form: lowercase, with IPv6 literals normalized and localhost equal to 127.0.0.1."""
        host = "127.0.0.1" if self.host.lower() == "localhost" else self.host.lower()
        return Address(str(_literal(host) or host), self.port)

    @property
    def is_name(self) -> bool:
        """Whether the host is a name that needs resolving."""
        return _literal(self.host) is None

    @property
    def is_ipv6(self) -> bool:
        """Whether the host is an IPv6 literal."""
        return ":" in self.host


def parse_address(text: str) -> Address:
    """The address in `text`, "HOST:PORT" or "[IPV6]:PORT". Raises AddressError, which says what is wrong with it."""
    if "://" in text:
        raise AddressError(
            f"{text!r} is a URL, and not an address: write HOST:PORT, and use the server's own port (by default 7946) "
            "instead of its HTTP port"
        )
    if "," in text:
        raise AddressError(f"{text!r} is not one address: give each HOST:PORT separately")
    if (number := text.removeprefix(":")).isascii() and number.isdigit() and len(number) <= len(str(PORT_MAX)):
        raise AddressError(f"{text!r} is only a port: add the host, as in 127.0.0.1:{number} for this machine")
    host, colon, port_text = text.rpartition(":")
    if not colon or not port_text:
        likely = (
            f"{_parse_host(host or text, text)}:{DEFAULT_PORT} if the server uses the default port"
            if text
            else "HOST:PORT"
        )
        raise AddressError(f"{text!r} is not an address: the port is missing, write {likely}")
    if not (port_text.isascii() and port_text.isdigit()) or len(port_text) > len(str(PORT_MAX)):
        raise AddressError(f"{text!r} is not an address: {port_text!r} is not a port")
    port = int(port_text)
    if port > PORT_MAX:
        raise AddressError(f"{text!r} is not an address: a port is at most {PORT_MAX}")
    return Address(_parse_host(host, text), port)


def parse_addresses(text: str) -> list[Address]:
    """The addresses in `text`, with commas between them. Raises AddressError."""
    return [parse_address(part.strip()) for part in text.split(",")]


def _parse_host(host: str, text: str) -> str:
    """Check the host of an address, and return it without brackets. text: the whole address, for error messages."""
    if host.startswith("[") and host.endswith("]"):
        bare = host[1:-1]
        # The name of an interface may follow, as in fe80::1%eth0. `ipaddress` accepts almost any text there, so
        # `_is_word` checks that part.
        if not isinstance(_literal(bare), IPv6Address) or not _is_word(bare):
            raise AddressError(f"{text!r} is not an address: {bare!r} is not an IPv6 address")
        return bare
    if ":" in host:
        raise AddressError(f"{text!r} is not an address: write an IPv6 address as [ADDRESS]:PORT")
    if not host:
        raise AddressError(f"{text!r} is not an address: the host is missing, write HOST:PORT")
    if len(host) > _HOST_CHARS_MAX or not all((c.isalnum() and c.isascii()) or c in _HOST_EXTRA for c in host):
        raise AddressError(f"{text!r} is not an address: {host[:80]!r} is not a host name")
    return host


def _is_word(text: str) -> bool:
    return text.isascii() and text.isprintable() and not {" ", "[", "]", "/"}.intersection(text)


def format_address(host: str, port: int) -> str:
    """The text of an address; the inverse of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback address.  The only name that counts is "localhost"."""
    ip = _literal(host)
    return host.lower() == "localhost" or (ip is not None and ip.is_loopback)


def _literal(host: str) -> IPv4Address | IPv6Address | None:
    """The host as an IP address, or None if it is a name."""
    try:
        return ip_address(host)
    except ValueError:
        return None
