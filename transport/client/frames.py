"""A client's frames: from a request to bytes, and from bytes to the answer. Both clients use these functions."""

from __future__ import annotations

from transport.client.errors import IN_DOUBT, TooLarge
from transport.client.protocol import (
    GATEWAY,
    LIMITED_REQUEST,
    NO_GATEWAY,
    REQUEST,
    RESPONSE,
    Code,
    LimitedRequest,
    Request,
    Response,
)
from transport.keys import Grant
from transport.limits import COMMAND_BYTES_MAX, PAYLOAD_BYTES_MAX
from transport.wire import (
    CLIENT,
    NO_ACTOR,
    OTHER_CLUSTER_ERROR,
    PROTOCOL_VERSION,
    ErrorReply,
    Header,
    Origin,
    WireError,
    decode_body,
    encode_body,
    pack,
    unpack,
)

CHANGES_NOTHING = frozenset(
    {
        "read",
        "watch",
        "backup",
        "session.open",
        "status",
        "releases",
        "health",
        "members",
        "rtt",
        "info",
        "metrics",
        "requests",
        "links",
        "monitor",
        "keys.list",
        "keys.step",
        "raft.peers",
        "actors.list",
        "actors.tree",
        "actors.mailboxes",
        "actors.dead_letters",
        "version",
        "event.watch",
        "query.follow",
    }
)
"""Operations that may be sent again, whatever became of the first attempt."""

_ERROR_REPLY = "reply.error"
_UNREAD = {"MailboxFull": Code.OVERLOADED, OTHER_CLUSTER_ERROR: Code.NO_LEADER}
"""Errors before anything was done: another server may do it."""


def encode_request(request: Request, origin: Origin = CLIENT, grant: Grant | None = None) -> bytes:
    """The frame of a request. It is an ask: if the gateway crashes over it, its server answers that.

    origin: from `of_cluster`, if the client knows its cluster. grant: for a client with a limited key file.
    """
    kind, body = (REQUEST, request) if grant is None else (LIMITED_REQUEST, LimitedRequest(request, grant))
    return pack(Header(PROTOCOL_VERSION, GATEWAY, kind, "", 0, request.id, origin), encode_body(body))


def check_size(payload: bytes) -> None:
    """Raise TooLarge for a payload that no server would read: to send it would cost the connection."""
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise TooLarge(f"a request of {len(payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}")


def check_command(data: bytes) -> None:
    """Raise TooLarge for a command or a query that no server takes."""
    if len(data) > COMMAND_BYTES_MAX:
        raise TooLarge(f"a command or query of {len(data)} bytes; the limit is {COMMAND_BYTES_MAX}")


def of_cluster(cluster_id: str) -> Origin:
    """The origin of a client of this cluster. A server of another cluster refuses its frames."""
    return Origin(cluster_id=cluster_id)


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
        why = "the server is starting or stopping: ask another one; nothing was changed"
        return Response(-header.ask, NO_GATEWAY, b"", why)
    # The server's runtime answers in place of the gateway, which has not seen the request, or died over it.
    code = _UNREAD.get(answer.type, Code.OUTCOME_UNKNOWN)
    doubt = IN_DOUBT if code == Code.OUTCOME_UNKNOWN else ""
    return Response(-header.ask, code, b"", answer.message + doubt)
