"""TLS between a socket's transport and an API's protocol.  OpenSSL does the work, and this file carries its bytes.

With TLS, the actor (actor.py) makes a `TlsConnection` for every socket that it accepts.  Encrypted bytes go from the
socket into the buffer `_incoming`, and from `_outgoing` to the socket.  `_tls` converts between those buffers and the
plain bytes of the API.

asyncio has such a layer, but it does not fit a Raft server.  It shakes hands in the event loop, before a connection can
be counted.  It takes 256 KiB for each connection, hides unsent bytes from the limit for slow readers, and tells no
client why it is refused.

Here the API gets a connection at once, and hears nothing until the handshake is done.  So its limits and time-outs for
silent connections hold for handshakes too.  A connection goes through these phases:

1. During the handshake, each arrival of bytes starts a step of OpenSSL in a thread. The socket is not read until
   `_stepped` has the result.
2. After a good handshake, `_is_established` is set. TLS records are now decrypted and encrypted on the event loop.
3. After a failed one, `_is_refused` is set instead.  The connection ignores all input until the client closes it, or
   until the API does so because it is silent.
"""

import asyncio
import ssl
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any, Final, cast

from actors.web.http.certificates import Admitted, Certificates, reason_of
from actors.web.http.checks import request_log

_TLS_RECORD_BYTES: Final = 16 << 10
"""The most plain bytes in one TLS record."""
_REPLY_BYTES_MAX: Final = 2 << 10
"""How many bytes of OpenSSL's own replies may wait for a client that does not read.  That is enough for 75 KeyUpdates,
the messages with which a client asks for new keys.  Without a limit, such requests could fill the server's memory."""
_NOT_TLS: Final = b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\n\r\nthis port speaks TLS: use https://\n"


class TlsConnection(asyncio.BufferedProtocol, asyncio.Transport):
    """One connection.  To the socket it is the protocol, and to the API's `protocol` it is the transport.

    handshakes: the thread that runs each step of a handshake, because a step takes milliseconds.
    """

    def __init__(
        self,
        protocol: asyncio.BaseProtocol,
        certificates: Certificates,
        handshakes: Executor,
        prefers_http2: bool = False,
    ) -> None:
        self.set_protocol(protocol)
        self._handshakes = handshakes
        self._buffer = memoryview(bytearray(_TLS_RECORD_BYTES))
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._certificates = certificates
        self._context = certificates.http2_context if prefers_http2 else certificates.context
        self._tls = self._context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._client: Admitted | None = None
        """The client's certificate, if the handshake is done and it has shown one."""
        self._extra: dict[str, object] = {"sslcontext": self._context}
        """What `get_extra_info` adds to the socket's answers.  By "sslcontext", aiohttp knows that this is HTTPS."""
        self._reply_bytes = 0
        """The bytes of OpenSSL's own replies since the socket last had nothing waiting."""
        self._step: asyncio.Future[None] | None = None
        """The latest step of the handshake; None before the client's first bytes."""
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
            # TLS never begins with a letter, but the method of a plain HTTP request does.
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
        # Free these at once.  The garbage collector does not know how large OpenSSL's objects are, and the port's
        # count of connections (actor.py) may refer to this one long after it is closed.
        del self._tls, self._incoming, self._outgoing, self._buffer, self._protocol, self._step

    # --- what the API calls -------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._is_established and not self._socket.is_closing():
            plain, tls_records = memoryview(data), []
            # Each TLS record is taken out before the next is made, because `_outgoing` never shrinks once it has grown.
            for start in range(0, len(plain), _TLS_RECORD_BYTES):
                self._tls.write(plain[start : start + _TLS_RECORD_BYTES])
                tls_records.append(self._outgoing.read())
            self._socket.write(b"".join(tls_records))

    def close(self) -> None:
        if self._is_established and not self._socket.is_closing():
            # `unwrap` makes TLS's closing message, and then raises because the client's has not come, which is fine.
            with suppress(ssl.SSLError):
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
        # During the handshake the thread may be at work, so only `_stepped` may resume reading.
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

    # --- the handshake and the TLS records ----------------------------------------------------------------------------

    def _stepped(self, step: asyncio.Future[None]) -> None:
        """Go on after a step of the handshake, which is now complete, needs more bytes, or has failed."""
        if step.cancelled():
            return
        # This comes before the next return, or asyncio would log an error that nobody has retrieved.
        error = step.exception()
        if self._socket.is_closing():
            return
        self._socket.resume_reading()
        if error is None:
            self._establish()
            return
        # OpenSSL has left its next message for the client, or the alert that says why the handshake has failed.
        self._socket.write(self._outgoing.read())
        if not isinstance(error, ssl.SSLWantReadError):
            self._refuse(reason_of(error))

    def _establish(self) -> None:
        """Check the client's certificate after a complete handshake, and begin to pass on its data."""
        try:
            self._client = self._certificates.admit(self._tls)
        except ValueError as error:
            self._refuse(str(error))
            return
        if self._client is not None:
            self._certificates.checks.add(self._check)
            if self._certificates.names_tokens:
                # With --tls-client-names, a client gets the rights of the token that is named like its certificate.
                subject = cast("dict[str, Any]", self._tls.getpeercert())["subject"]
                self._extra["token_name"] = dict(pair for part in subject for pair in part).get("commonName")
        self._socket.write(self._outgoing.read())
        self._is_established = True
        # The first request may have come together with the end of the handshake.
        self._decrypt()

    def _check(self) -> None:
        """End the connection if the client's certificate is no longer valid.  `Certificates` calls this every second.

        It aborts the connection, because `close` would wait for a slow reader.
        """
        if self._client and (error := self._certificates.client_error(self._client, self._context)):
            request_log.warning("closed the TLS connection from %s: %s", self._host(), error)
            self.abort()

    def _host(self) -> str:
        host, *_ = self._socket.get_extra_info("peername") or ["a client"]
        return str(host)

    def _refuse(self, reason: str) -> None:
        """Log a failed handshake, and ignore whatever else the client sends."""
        self._is_refused = True
        request_log.warning("the TLS handshake with %s has failed: %s", self._host(), reason)
        # Only the sending side is closed.  Closing a socket with unread bytes resets the connection, and the client's
        # system would then drop the alert or the text that has just been sent to it.
        with suppress(OSError):
            self._socket.write_eof()

    def _decrypt(self) -> None:
        """Hand on all whole TLS records, so that none waits here while the socket is silent."""
        # The connection ends unless OpenSSL asks for more bytes.  An empty read means that the client has closed it.
        tls_records, has_ended = [], True
        try:
            while tls_record := self._tls.read(_TLS_RECORD_BYTES):
                tls_records.append(tls_record)
        except ssl.SSLWantReadError:
            # This is the usual end of the loop.  Rarely, OpenSSL has also made a reply of its own, and then `_reply`
            # decides whether the connection goes on.
            has_ended = bool(self._outgoing.pending) and not self._reply()
        except ssl.SSLError:
            tls_records.clear()  # The connection is broken, so the requests in these records could get no answer.
        if tls_records:
            self._protocol.data_received(b"".join(tls_records))
        if has_ended:
            self.close()

    def _reply(self) -> bool:
        """Send OpenSSL's reply to a KeyUpdate, or its refusal to renegotiate TLS 1.2.  Returns whether to go on."""
        if not self._socket.get_write_buffer_size():
            self._reply_bytes = 0
        self._reply_bytes += self._outgoing.pending
        self._socket.write(self._outgoing.read())
        # In TLS 1.2 the only such reply is that refusal, after which the connection ends.
        return self._tls.version() != "TLSv1.2" and self._reply_bytes <= _REPLY_BYTES_MAX
