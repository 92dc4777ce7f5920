"""TLS between a socket's transport and an API's protocol.  OpenSSL does the work; this carries its bytes.

asyncio has such a layer, which does not fit a Raft server.  It shakes hands in the event loop, before a connection can
be counted.  It takes 256 KiB for each connection, hides unsent bytes from the limit for slow readers, and tells no
client why it is refused.

Here the API gets a connection at once, and hears nothing until the handshake is done.  So its limits and time-outs for
silent connections hold for handshakes too.
"""

from __future__ import annotations

import asyncio
import ssl
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any, Final, cast

from actors.http.certificates import Admitted, Certificates, reason_of
from actors.http.checks import request_log

_RECORD_BYTES: Final = 16 << 10
_REPLY_BYTES_MAX: Final = 2 << 10
"""How much of OpenSSL's own replies may wait for a client: those to 75 KeyUpdates."""
_NOT_TLS: Final = b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\n\r\nthis port speaks TLS: use https://\n"


class TlsConnection(asyncio.BufferedProtocol, asyncio.Transport):
    """The socket's protocol, and the transport of `protocol`.  handshakes: runs their steps, of milliseconds each."""

    def __init__(
        self,
        protocol: asyncio.BaseProtocol,
        certificates: Certificates,
        handshakes: Executor,
        prefers_http2: bool = False,
    ) -> None:
        self.set_protocol(protocol)
        self._handshakes = handshakes
        self._buffer = memoryview(bytearray(_RECORD_BYTES))
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._certificates = certificates
        self._context = certificates.http2_context if prefers_http2 else certificates.context
        self._tls = self._context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._client: Admitted | None = None
        self._extra: dict[str, object] = {"sslcontext": self._context}
        self._reply_bytes = 0
        self._step: asyncio.Future[None] | None = None
        self._is_established = self._is_refused = False

    # --- what the socket's transport calls ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("asyncio.Transport", transport)
        self._protocol.connection_made(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._is_refused:
            return
        self._incoming.write(self._buffer[:nbytes])
        if self._is_established:
            self._decrypt()
        elif self._step is None and bytes(self._buffer[:1]).isalpha():
            self._socket.write(_NOT_TLS)
            self._refuse("the client does not use TLS, and needs https:// in its URL")
        else:
            # Nothing else may touch OpenSSL's objects while the thread has them.
            self._socket.pause_reading()
            self._step = asyncio.get_running_loop().run_in_executor(self._handshakes, self._tls.do_handshake)
            self._step.add_done_callback(self._stepped)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._step is not None:
            self._step.cancel()
        self._certificates.checks.discard(self._check)
        self._protocol.connection_lost(exc)
        # At once: the garbage collector does not know how large they are, and Admission keeps closed connections.
        del self._tls, self._incoming, self._outgoing, self._buffer, self._protocol, self._step

    # --- what the API calls -------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._is_established and not self._socket.is_closing():
            plain, records = memoryview(data), []
            # Record by record, since OpenSSL's buffer never shrinks.
            for start in range(0, len(plain), _RECORD_BYTES):
                self._tls.write(plain[start : start + _RECORD_BYTES])
                records.append(self._outgoing.read())
            self._socket.write(b"".join(records))

    def close(self) -> None:
        if self._is_established and not self._socket.is_closing():
            with suppress(ssl.SSLError):  # the client's close_notify is not waited for
                self._tls.unwrap()
            self._socket.write(self._outgoing.read())
        self._socket.close()

    def abort(self) -> None:
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        if self._is_established:
            self._socket.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "peercert" and self._is_established and not self._socket.is_closing():
            return self._tls.getpeercert()
        return self._extra[name] if name in self._extra else self._socket.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    # ------------------------------------------------------------------------------------------------------------------

    def _stepped(self, step: asyncio.Future[None]) -> None:
        if step.cancelled():
            return
        error = step.exception()
        if self._socket.is_closing():
            return
        self._socket.resume_reading()
        if error is None:
            self._establish()
            return
        self._socket.write(self._outgoing.read())
        if not isinstance(error, ssl.SSLWantReadError):
            self._refuse(reason_of(error))

    def _establish(self) -> None:
        try:
            self._client = self._certificates.admit(self._tls)
        except ValueError as error:
            self._refuse(str(error))
            return
        if self._client is not None:
            self._certificates.checks.add(self._check)
            if self._certificates.names_tokens:
                subject = cast("dict[str, Any]", self._tls.getpeercert())["subject"]
                self._extra["token_name"] = dict(pair for part in subject for pair in part).get("commonName")
        self._socket.write(self._outgoing.read())
        self._is_established = True
        self._decrypt()

    def _check(self) -> None:
        """End the connection if the client's certificate is no longer valid.  `close` would wait for a slow reader."""
        if self._client and (error := self._certificates.client_error(self._client, self._context)):
            request_log.warning("closed the TLS connection from %s: %s", self._host(), error)
            self.abort()

    def _host(self) -> str:
        host, *_ = self._socket.get_extra_info("peername") or ["a client"]
        return str(host)

    def _refuse(self, reason: str) -> None:
        self._is_refused = True
        request_log.warning("the TLS handshake with %s has failed: %s", self._host(), reason)
        # Closing a socket with unread bytes would make the client's system drop the reason.
        with suppress(OSError):
            self._socket.write_eof()

    def _decrypt(self) -> None:
        """Hand on all whole records, so that none waits here while the socket is silent."""
        records, has_ended = [], True
        try:
            while record := self._tls.read(_RECORD_BYTES):
                records.append(record)
        except ssl.SSLWantReadError:
            has_ended = bool(self._outgoing.pending) and not self._reply()
        except ssl.SSLError:
            records.clear()  # nothing can be answered any more
        if records:
            self._protocol.data_received(b"".join(records))
        if has_ended:
            self.close()

    def _reply(self) -> bool:
        """Send OpenSSL's reply to a KeyUpdate, or its refusal to renegotiate TLS 1.2.  Returns whether to go on."""
        if not self._socket.get_write_buffer_size():
            self._reply_bytes = 0
        self._reply_bytes += self._outgoing.pending
        self._socket.write(self._outgoing.read())
        return self._tls.version() != "TLSv1.2" and self._reply_bytes <= _REPLY_BYTES_MAX
