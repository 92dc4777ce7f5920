"""Messages to a gateway: from its own server, from other gateways, and from itself.

An answer that comes late or twice must never reach another request, so each command or query has a number, its `key`.
Keys count up within a gateway, and begin higher after each restart of the actor. They begin anew when the whole server
restarts, so a message between gateways also has an `epoch`, which is the boot count of the server that asks.
"""

from msgspec import Struct

from transport.protocol import Request
from transport.wire import message


@message("gateway.local_request", retry=False)
class LocalRequest(Request, frozen=True, array_like=True):
    """A request from this server itself, with what no client may claim.  The links refuse this kind from clients.

    is_audited: the sender writes the audit line, since it knows who has called.
    is_ordered: the sender's writes enter the log in the order in which it sends them, like those of a connection.
    """

    is_audited: bool = False
    is_ordered: bool = False


@message("gateway.forward", retry=False)
class Forward(Struct, frozen=True, array_like=True):
    """To the leader's gateway: commands, or queries to be read linearizably, each with the sender's key.

    There is one hop: a gateway whose server does not lead answers "not_leader", and the sender tries another one.

    reads: whether `batch` holds queries.  Commands and queries never share a message.
    """

    epoch: int
    reads: bool
    batch: list[tuple[int, bytes]]
    timeout_ms: int
    traces: tuple[tuple[int, tuple[str, ...]], ...] = ()
    """The first key of each traced request, and its traceparents."""
    may_wait: bool = False
    """Whether the leader may hold the results back until its next tick, because the sender expects to get them from its
    own Raft first, when that applies the commands (rule 7 in requests.py)."""


@message("gateway.forwarded", retry=False)
class Forwarded(Struct, frozen=True, array_like=True):
    """Answers to `Forward`, as (key, code, result).  They need not all come from one `Forward`, or cover all of it.

    The code is "ok" or names a failure, as in `RaftResults`.  `applied` is the leader's last applied index, and
    `age_ms` says how long ago the leader's state was last known to be up to date.
    """

    epoch: int
    results: list[tuple[int, str, bytes]]
    applied: int
    age_ms: int


@message("gateway.admin", retry=False)
class OperatorRequest(Struct, frozen=True):
    """An operator's request (an ask, answered with `Response`): from this server, or forwarded to the leader.

    is_audited: the gateway that first took the request sees to its line in the audit log, so no other gateway does.
    """

    op: str
    payload: bytes
    timeout_ms: int
    is_audited: bool = False


@message("gateway.finish", retry=False)
class Finish(Struct, frozen=True):
    """The server stops: take no new requests.  The node asks HTTP first, then the gateway.

    Both answer with ``Json``.  HTTP does so when it expects no more requests, and the gateway when it has answered all.
    within_s: how long requests may still take.
    """

    within_s: float


@message("gateway.tick", urgent=True)
class GatewayTick(Struct, frozen=True):
    """The gateway's timer, for deadlines and retries."""


@message("gateway.continue")
class GatewayContinue(Struct, frozen=True):
    """From the gateway to itself: one turn could not answer all requests or watches that were due, so begin another."""


@message("gateway.resume", urgent=True)
class Resume(Struct, frozen=True):
    """The gateway's timer for large requests that wait to be decoded (actors/edge/gateway/admission/pacing.py)."""
