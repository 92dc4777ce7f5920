"""A client's frames: encoding a request and decoding its response.

A request goes to the server's gateway actor as an ask. Its header has the request's id in the field `ask`. If the
gateway cannot answer, because it is not running, its mailbox is full or it crashes, the server sends an `ErrorReply` in
its place, whose header has that id negated. `decode_answer` turns that into an ordinary `Response`.
"""

from transport.frozen_texts import IN_DOUBT, NOTHING_CHANGED
from transport.keys import KeyGrant
from transport.protocol import (
    GATEWAY,
    LIMITED_REQUEST,
    NO_GATEWAY,
    OF_OTHER_CLUSTER,
    REQUEST,
    RESPONSE,
    Code,
    LimitedRequest,
    Request,
    Response,
)
from transport.wire import (
    CLIENT,
    NO_ACTOR,
    OTHER_CLUSTER_ERROR,
    PROTOCOL_VERSION,
    ErrorReply,
    FrameOrigin,
    Header,
    WireError,
    decode_body,
    encode_body,
    pack,
    unpack,
)

_ERROR_REPLY = "reply.error"
_UNREAD = {"MailboxFull": Code.OVERLOADED}
"""Errors that come before a request is handled, so it is safe to retry at another server."""


def encode_request(request: Request, origin: FrameOrigin = CLIENT, grant: KeyGrant | None = None) -> bytes:
    """The frame of a request.

    origin: from `of_cluster`, if the client knows its cluster. Any cluster accepts the default, CLIENT.
    grant: the rights of a client with a limited key file.
    """
    kind, body = (REQUEST, request) if grant is None else (LIMITED_REQUEST, LimitedRequest(request, grant))
    # A client is no actor and does not number its frames, so those two fields are "" and 0.
    return pack(Header(PROTOCOL_VERSION, GATEWAY, kind, "", 0, request.id, origin), encode_body(body))


def of_cluster(cluster_id: str) -> FrameOrigin:
    """The origin of a client of this cluster. A server of another cluster refuses its frames."""
    return FrameOrigin(cluster_id=cluster_id)


def decode_answer(frame: bytes) -> Response:
    """The answer in a frame. Raises WireError for anything else."""
    header, body = unpack(frame)
    if header.kind not in (RESPONSE, _ERROR_REPLY):
        raise WireError(f"a server sent {header.kind!r} to a client")
    answer = decode_body(header.kind, body)
    if isinstance(answer, Response):
        return answer
    assert isinstance(answer, ErrorReply), "the other kind that was let through"
    if answer.type == NO_ACTOR:
        # There is no gateway before it is first started, and after it was stopped for good.
        why = f"the server is starting or stopping: ask another server{NOTHING_CHANGED}"
        return Response(-header.ask, NO_GATEWAY, b"", why)
    if answer.type == OTHER_CLUSTER_ERROR:
        return Response(-header.ask, Code.NO_LEADER, OF_OTHER_CLUSTER, answer.message)
    # With a full mailbox, the gateway has not seen the request. After any other error, it may have carried it out.
    code = _UNREAD.get(answer.type, Code.OUTCOME_UNKNOWN)
    doubt = IN_DOUBT if code == Code.OUTCOME_UNKNOWN else ""
    return Response(-header.ask, code, b"", answer.message + doubt)
