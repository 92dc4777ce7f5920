"""The wire codec: frames, and the message class behind each kind.

A frame is one byte string: two bytes of header length (big-endian), the header, the body. Between servers only the
first frame of a connection says who made it. In a server's own mailboxes frames have a shorter head
(actors/runtime/frames.py).

1. Nothing is ever unpickled. Header and body are MessagePack, decoded by msgspec into one closed type per kind. The
   kind is in the header, so a frame can be handed on without decoding its body.
2. Whatever bytes come in, `unpack` and `decode_body` either return or raise `WireError`.
3. The first element of a header is the protocol version, in every version there will ever be. That tells a frame of
   another version from garbage.

A frame's `origin` says who made it, and its `session` names one connection between two servers.

A server sends its origin with the first frame of a connection, and again when it finds its cluster. So a later ping has
58 bytes instead of 108. ZeroMQ may reconnect unnoticed: then the receiver drops the frame and asks for the origin.
Clients send an origin without an id each time, so none can inherit a server's. A gap in the sequence of a session means
lost frames.
"""

import struct
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from transport.util.decoding import UNDECODABLE, Decode

PROTOCOL_VERSION = 3

_LENGTH = struct.Struct(">H")
LENGTH_BYTES = _LENGTH.size
_HEADER_BYTES_MAX = 2 ** (8 * LENGTH_BYTES) - 1
HEAD_BYTES_MAX = LENGTH_BYTES + _HEADER_BYTES_MAX
"""This much of a frame is enough for `unpack` to return its header."""


class WireError(Exception):
    """A frame or a body that cannot be understood. Never ends a server: the frame is counted and dropped."""


class OtherVersionError(WireError):
    """A frame of another protocol version."""


class FrameOrigin(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Who made a frame. It is the same for all frames of a session, unless the server finds its cluster meanwhile."""

    sender: str = ""
    """Id of the sending server, "" for a client."""
    address: str = ""
    """Advertised address of the sender, "" for a client."""
    cluster_id: str = ""
    """Cluster of the sender, "" when it has none yet."""
    incarnation: int = 0
    """Boot count of the sending process."""
    session: int = 0
    """Which connection object of the sender made the frame; 0 for a client."""


CLIENT = FrameOrigin()
"""The origin of a client's frames."""


class Header(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What the runtime and the links need to know of a frame without decoding its body.

    Array-like, which is the shortest form: it is made and read for every message.
    """

    version: int
    to: str
    """Name of the receiving actor."""
    kind: str
    actor: str
    """Name of the sending actor, or ""."""
    sequence: int
    """Position of the frame in its session, from 1; 0 from and to a client."""
    ask: Annotated[int, Meta(ge=1 - 2**63, le=2**63 - 1)]
    """0 for a tell, n > 0 for ask number n of the sender, -n for the reply to it: the bounds let both fit 64 bits."""
    origin: FrameOrigin | None
    """None from a server to a server means that the connection's last origin still applies. Answers to a client have
    None too, because the client knows which server it has asked.
    """


class _MessageKind(msgspec.Struct, frozen=True):
    """A registered message class."""

    name: str
    type: type
    urgent: bool
    retry: bool
    owed: bool
    lazy: bool


_kinds: dict[str, _MessageKind] = {}
_names: dict[type, str] = {}
_decoders: dict[str, Decode[Any]] = {}
_encode = msgspec.msgpack.Encoder().encode
_decode_header = msgspec.msgpack.Decoder(Header).decode
_decode_any = msgspec.msgpack.Decoder().decode


def message[T](
    kind: str, *, urgent: bool = False, retry: bool = True, owed: bool = False, lazy: bool = False
) -> Callable[[type[T]], type[T]]:
    """Register a frozen class, a msgspec Struct as a rule, as the message behind `kind`.

    urgent: the message overtakes others, by the control lane of a mailbox and the urgent lane between servers.
    retry: if its handler crashes, the restarted actor gets the message once more.
    owed: a full mailbox takes it too, because an actor of the same server depends on it, as on the answer to a request.
    lazy: it does not wake its actor, and so is handled with the next other message.

    Raises ValueError when `kind` is taken.
    """

    def register(cls: type[T]) -> type[T]:
        if kind in _kinds:
            raise ValueError(f"message kind {kind!r} is registered twice: {_kinds[kind].type!r} and {cls!r}")
        _kinds[kind] = _MessageKind(kind, cls, urgent, retry, owed, lazy)
        _names[cls] = kind
        return cls

    return register


def kind_of(msg: object) -> str:
    """The kind a message is registered under. Raises TypeError for an object that is no message."""
    try:
        return _names[type(msg)]
    except KeyError:
        raise TypeError(f"{type(msg).__qualname__} is not a registered message class") from None


def is_urgent(kind: str) -> bool:
    """Whether messages of this kind overtake others; False for an unknown kind."""
    known = _kinds.get(kind)
    return known is not None and known.urgent


def is_retried(kind: str) -> bool:
    """Whether a message of this kind is handed over once more after its handler crashed; False for an unknown kind."""
    known = _kinds.get(kind)
    return known is not None and known.retry


def is_owed(kind: str) -> bool:
    """Whether an actor waits for messages of this kind, so that none may be refused; False for an unknown kind."""
    known = _kinds.get(kind)
    return known is not None and known.owed


def is_lazy(kind: str) -> bool:
    """Whether a message of this kind waits for its actor's next turn; False for an unknown kind."""
    known = _kinds.get(kind)
    return known is not None and known.lazy


encode_body: Callable[[object], bytes] = _encode
"""The body of a message, without its kind. Raises TypeError when it holds something that cannot be encoded."""


def decode_body(kind: str, body: bytes | memoryview) -> Any:
    """The message of this kind in `body`. Raises WireError when the kind is unknown or the body is not one."""
    decode = _decoders.get(kind) or decoder_of(kind)
    try:
        return decode(body)
    except UNDECODABLE as error:
        raise WireError(f"the body of a {kind!r} message does not decode: {error}") from error


def decoder_of(kind: str) -> Decode[Any]:
    """The decoder for bodies of this message kind.  It raises UNDECODABLE errors.

    Raises WireError when the kind is unknown.
    """
    # Made on first use, not on registration: the annotations of a class may name classes defined further down.
    known = _kinds.get(kind)
    if known is None:
        raise WireError(f"unknown message kind {kind!r}")
    decode: Decode[Any] = msgspec.msgpack.Decoder(known.type).decode
    _decoders[kind] = decode
    return decode


def pack(header: Header, body: bytes) -> bytes:
    """One frame. Raises WireError when the header does not fit its length field (64 KiB)."""
    head = _encode(header)
    if len(head) > _HEADER_BYTES_MAX:
        raise WireError(f"a header of {len(head)} bytes is too large")
    return _LENGTH.pack(len(head)) + head + body


def unpack(frame: bytes) -> tuple[Header, bytes]:
    """The header and the body of a frame of this protocol version.

    Raises OtherVersionError for a frame of another version, and WireError for anything that is not a frame.
    """
    if len(frame) < LENGTH_BYTES or len(frame) < (start := LENGTH_BYTES + _LENGTH.unpack_from(frame)[0]):
        raise WireError(f"{len(frame)} bytes are too few for a frame")
    head = frame[LENGTH_BYTES:start]
    try:
        header = _decode_header(head)
    except UNDECODABLE as error:
        _refuse_other_version(head)
        raise WireError(f"a header does not decode: {error}") from error
    if header.version != PROTOCOL_VERSION:
        raise OtherVersionError(f"protocol version {header.version}, this is version {PROTOCOL_VERSION}")
    return header, frame[start:]


def _refuse_other_version(head: bytes) -> None:
    """Raise OtherVersionError when an undecodable header is a later layout rather than garbage."""
    try:
        fields = _decode_any(head)
    except UNDECODABLE:
        return
    if isinstance(fields, list) and fields and isinstance(fields[0], int) and fields[0] != PROTOCOL_VERSION:
        raise OtherVersionError(f"protocol version {fields[0]}, this is version {PROTOCOL_VERSION}")


@message("reply.json")
class Json(Struct, frozen=True):
    """A JSON-like value: the generic answer of actors whose answers people and scripts read."""

    value: Any


OTHER_CLUSTER_ERROR = "OtherCluster"
"""Type of the answer to a client that named another cluster than the server's; nothing was done."""

NO_ACTOR = "NoActor"
"""The error type for an ask of an actor that does not exist; nothing was done."""


@message("reply.error")
class ErrorReply(Struct, frozen=True):
    """The answer to an ask whose handler failed: the error's class name and text."""

    type: str
    message: str


class OutgoingMessage(Struct, frozen=True, gc=False):
    """A message to be sent, without its position in a session yet. The fields are those of a Header."""

    to: str
    kind: str
    body: bytes
    actor: str = ""
    ask: int = 0


class Stamp:
    """Puts this server's identity on frames. `cluster_id` is called each time: a joiner learns its cluster late."""

    def __init__(self, server_id: str, incarnation: int, address: str, cluster_id: Callable[[], str]) -> None:
        self.server_id = server_id
        self.incarnation = incarnation
        self.address = address
        self.cluster_id = cluster_id

    def origin(self, session: int) -> FrameOrigin:
        """Who this server is, in one of its sessions."""
        return FrameOrigin(self.server_id, self.address, self.cluster_id(), self.incarnation, session)
