"""The protocol of the local socket: a Unix socket by which a client's threads reach the server on their host.

It gives no access of its own.  A client asks for a `SocketTicket` at the server's port, and each local connection then
counts as that client's connection to the port: the same key, rights and limits.

A frame is a length and a body.  The handshake shows that both ends know the ticket's secret, without sending it:

1. The server sends a nonce.
2. The client sends its own nonce, its proof and the ticket's `holder`.
3. The server sends its proof.

Then the client sends one request at a time and gets its `Response` (protocol.py).  Any error ends the connection.
"""

import hmac
import struct
from typing import Final, Literal

from msgspec import Struct

TICKET: Final = "local.ticket"
"""The operation that asks for a ticket. Its answer is a SocketTicket, or nil if the server has no local socket."""

LENGTH: Final = struct.Struct(">I")
NONCE_BYTES: Final = 16
PROOF_BYTES: Final = 32
READ_BYTES: Final = 64 << 10
LOCAL_BYTES_MAX: Final = 128 << 10
"""The largest request.  Larger ones go to the port."""


class SocketTicket(Struct, frozen=True, array_like=True):
    """What a client needs to use a local socket.

    name: the address of the Unix socket.
    user: the server's uid.
    port: the TCP port on which the server listens.
    holder: who the client is, in the server's own format.  The secret is derived from it, so servers keep no tickets.
    """

    name: bytes
    user: int
    port: int
    holder: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"SocketTicket({self.name!r})"  # without the secret


def proof(secret: bytes, side: Literal[b"client", b"server"], nonces: bytes) -> bytes:
    """What one side sends in the handshake.  nonces: the server's, then the client's."""
    return hmac.digest(secret, side + nonces, "sha256")


def framed(body: bytes) -> bytes:
    """A body with its length."""
    return LENGTH.pack(len(body)) + body
