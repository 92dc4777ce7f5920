"""How a request to a cluster can fail: one class for each thing that a program may do about it.

`certainly_not_applied` says whether it is safe to send a command again. The exit codes are those of the command line.

Below the classes, `error_of` turns a server's refusal into one of them, and two checks refuse a request that is too
large before it is sent.
"""

from typing import ClassVar

from transport.errors import QuorateError
from transport.limits import COMMAND_BYTES_MAX, PAYLOAD_BYTES_MAX
from transport.protocol import NO_GATEWAY, Code, Response
from transport.util.public import public

NO_ROOM = (
    "the store is full: delete keys (`quorate sizes` shows what fills it), or raise --quota or the servers' memory "
    "limit; nothing was changed"
)


@public
class ClientError(QuorateError):
    """A request failed. The message says why, in one line.

    If `certainly_not_applied` is true, the command was not carried out, so you can safely send it again.
    """

    certainly_not_applied: ClassVar[bool] = True


@public
class Unreachable(ClientError):  # noqa: N818 - these are named by what is the case, as the codes of the protocol are
    """No server answers at the addresses that the client knows."""

    exit_code = 3


@public
class TurnedAway(Unreachable):
    """A server refuses the connection, usually because of the client's key. Trying again does not help."""


@public
class NoLeader(ClientError):  # noqa: N818
    """The cluster had no leader or no quorum until the call timed out. Nothing was changed."""

    exit_code = 4


@public
class Diverged(NoLeader):
    """The server's log contradicts the cluster's log, so the server answers no reads. Ask another server."""


@public
class ClusterReplaced(NoLeader):
    """Only servers of another cluster answer. Nothing was changed.

    This happens after `recover`, or after a restore into a new cluster. Data that this client has read or written may
    be lost, so create a new client and read again.
    """


@public
class OutcomeUnknown(ClientError):  # noqa: N818
    """The request was sent, but no answer came, so the request may or may not have been carried out.

    Read the state before you send the request again, unless it does no harm to carry it out twice.
    """

    exit_code = 4
    certainly_not_applied = False


@public
class SessionExpired(OutcomeUnknown):
    """A command was sent again, but its session had expired, so an earlier attempt may have been applied.

    The session is what lets servers recognize a repeated command. It expires when thousands of other clients have
    written since this client's last write.
    """


@public
class Overloaded(ClientError):  # noqa: N818
    """The server is too busy. Nothing was changed; try again later."""


@public
class TooLarge(ClientError):  # noqa: N818
    """The request is larger than a limit of the cluster. Nothing was changed."""


@public
class NotFound(ClientError):  # noqa: N818
    """The key, lease or member that you named does not exist."""


@public
class Refused(ClientError):  # noqa: N818
    """The server refuses the request. The message says why."""


@public
class BadRequest(ClientError):  # noqa: N818
    """The arguments are wrong, or the server runs a release that does not know the request."""


@public
class RequestFailed(ClientError):  # noqa: N818
    """The request failed in the server, or took too long there. It may have been carried out."""

    certainly_not_applied = False


_BY_CODE: dict[str, type[ClientError]] = {
    Code.BAD_REQUEST: BadRequest,
    Code.NO_LEADER: NoLeader,
    Code.DIVERGED: Diverged,
    Code.OUTCOME_UNKNOWN: OutcomeUnknown,
    Code.SESSION_EXPIRED: SessionExpired,
    Code.TOO_LARGE: TooLarge,
    Code.OVERLOADED: Overloaded,
    Code.NOT_FOUND: NotFound,
    Code.REFUSED: Refused,
    NO_GATEWAY: Unreachable,
}


def error_of(response: Response) -> ClientError:
    """The exception for a response whose code is not "ok"."""
    kind = _BY_CODE.get(response.code, RequestFailed)
    return kind(response.message or f"the server answered {response.code}")


def check_size(payload: bytes) -> None:
    """Raise TooLarge for a payload that no server would read. A server closes the connection if it gets one."""
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise TooLarge(f"the request has {len(payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}")


def check_command(data: bytes) -> None:
    """Raise TooLarge for a command or a query that no server takes."""
    if len(data) > COMMAND_BYTES_MAX:
        raise TooLarge(f"the command or query has {len(data)} bytes; the limit is {COMMAND_BYTES_MAX}")
