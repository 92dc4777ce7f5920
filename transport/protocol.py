"""The protocol between a client and a server: requests, responses, sessions and attested reads.

A request gets one response. Both travel in ordinary frames (transport/wire.py); the `id` is the client's own and comes
back unchanged. Payloads are MessagePack, so that a server can hand a request on to the leader without knowing what it
asks for. operations.py lists the operations. A server's gateway actor receives the requests.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Any, Final

import msgspec
from msgspec import Struct

from transport.keys import KeyGrant
from transport.util.decoding import UNDECODABLE, Decode, array_length, array_prefix, decoder
from transport.util.public import public
from transport.wire import (
    WireError,
    message,
)

# --- requests and responses -------------------------------------------------------------------------------------------

GATEWAY = "gateway"
REQUEST = "client.request"
LIMITED_REQUEST = "client.limited"
RESPONSE = "client.response"

RESTORE_STEP: Final = "restore.step"
"""An operation that needs no session. Payload: a step of storage/backup/staging.py. Answer: nil."""

LINEARIZABLE = "linearizable"
"""The first of four consistencies of a read. The answer is no older than the moment it was asked for."""
STALE = "stale"
"""A read of what one server has, with its age."""
ATTESTED = "attested"
"""A read of what the leader has; the client itself makes sure that it leads (below)."""
LOCAL = "local"
"""A read of one server's copy, which a later commit validates. Unlike a stale one it is refused at once if the server's
copy may be wrong, is far behind or is not loaded (actors/raft/core/reads.py)."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Code(StrEnum):
    """How a request ended."""

    OK = "ok"
    BAD_REQUEST = "bad_request"
    """The request makes no sense to the server; trying again cannot help."""
    NO_LEADER = "no_leader"
    """No leader could be reached in time. The request was certainly not carried out."""
    DIVERGED = "diverged"
    """The server has committed what its cluster has not, and answers no read from that: another server can be asked."""
    OUTCOME_UNKNOWN = "outcome_unknown"
    """The request may or may not have been carried out."""
    SESSION_EXPIRED = "session_expired"
    """There is no such session any more. The request was certainly not carried out, this time."""
    TOO_LARGE = "too_large"
    OVERLOADED = "overloaded"
    """Too many requests are in progress. The request was certainly not carried out."""
    NOT_FOUND = "not_found"
    REFUSED = "refused"
    """The server understood and will not do it; the message says why."""
    FAILED = "failed"
    TIMEOUT = "timeout"
    """The server had no answer in the time the client gave it."""


NO_GATEWAY = "no_gateway"
"""The code of a response if the server has no gateway, or one that is stopping. The request was certainly not carried
out, so ask another server. This is not a member of `Code`, so test for it before you call `Code(response.code)`.
"""

# These two payloads tell a special case of a code from its usual one. Each is one byte of valid MessagePack.
OF_OTHER_CLUSTER: Final = b"\xc2"  # false
"""The payload of "no_leader" if the server belongs to another cluster. The client makes that response itself, from the
server's refusal.
"""
OVER_RATE: Final = b"\xc3"  # true
"""The payload of "overloaded" if this client is over its rate limit, while the server has room."""

RENEW_OR_REVOKE: Final = array_prefix("renew", 1), array_prefix("revoke", 1)
"""The prefixes of the commands that renew and revoke a lease.  They are exempt from rate limits.

Their structs are in a higher layer (storage/kv/messages/protocol.py), so a test checks that these prefixes match them.
"""

_Name = Annotated[str, msgspec.Meta(max_length=1_024)]
"""A name of bounded length: escaping megabytes for the log would take seconds."""


# With `retry=False`, a gateway that has crashed over a request does not get it again after its restart. That has no
# bearing on whether the client resends it.
@message(REQUEST, retry=False)
class Request(Struct, frozen=True, array_like=True):
    """A client's request. `payload` is MessagePack; its shape depends on `op`.

    traces: the W3C traceparent of each traced call in it.  user: who typed the command, as the client claims.
    for_store: whether its commands or queries are the key-value store's; None if the client does not say.
    """

    id: int
    op: _Name
    payload: bytes
    timeout_ms: int
    traces: Annotated[tuple[str, ...], msgspec.Meta(max_length=1_024)] = ()
    user: _Name = ""
    for_store: bool | None = None


class ForStore(bytes):
    """A command or query for the key-value store. Servers refuse it if their state machine has no store."""

    __slots__ = ()


@message(LIMITED_REQUEST, retry=False)
class LimitedRequest(Struct, frozen=True, array_like=True):
    """A request of a client with a limited key file, with the proof of what it may do."""

    request: Request
    grant: KeyGrant


@message(RESPONSE)
class Response(Struct, frozen=True, array_like=True):
    """The answer to request `id`. If `code` is not "ok", `message` says why in one line."""

    id: int
    code: str
    payload: bytes
    message: str = ""


def encode_payload(value: Any) -> bytes:
    """A request's or a response's payload. Raises TypeError for a value MessagePack cannot hold."""
    return _encode(value)


def decode_payload(payload: bytes) -> Any:
    """The value in a payload, in the plain types of MessagePack. Raises WireError when it holds none."""
    try:
        return _decode(payload)
    except UNDECODABLE as error:
        raise WireError(f"a payload does not decode: {error}") from error


# --- sessions ---------------------------------------------------------------------------------------------------------
#
# A session lets a client resend a command without having it applied twice (Raft thesis, section 6.3). The client gives
# each command a number (`sequence`), and the replicated state remembers the results under the session's id. The cluster
# takes the id from a count that never goes back, so no late copy of an old message can reopen an expired session. The
# id also has a random number from the client. So after a cluster was founded anew, a client of the old one cannot hit
# somebody else's session.

SESSION_OPEN: Final = "session.open"
"""Payload: NONCE_BYTES random bytes. Answer: the session's id. Asked twice, it opens two, which does no harm."""

SESSION_PROPOSE: Final = "session.propose"
"""Payload: SessionCommands. Answer: one outcome for each of them, in order."""

NONCE_BYTES: Final = 8
SESSION_ID_BYTES: Final = 16

SEQUENCES_MAX: Final = 8_192
"""How far a session's sequences may run ahead of the first one that its client has no answer to.

This and the other limits of sessions are part of the state machine: servers with other values would come to another
state.
"""

ANSWERED_BEFORE: Final = 0
"""In place of a result: the client has acknowledged the answer before. Not applied (again)."""

NOT_NOW: Final = 1
"""In place of a result: too much is unacknowledged, or one answer has no room for all. Not applied; ask again."""


class Failure(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """In place of a result: the state machine has raised an exception, or its answer to a query is too large.

    A command fails in this way on every server, but a query only on the one that has answered it.
    """

    why: str


Outcome = bytes | Failure | int
"""The result of one command or query, or what stands in its place."""

Sequence62 = Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]


class SessionCommands(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Commands with the sequences first, first + 1, and so on.

    acknowledged: the client waits for no answer to a sequence below this one, and sends none of them again.
    """

    session: bytes
    acknowledged: Sequence62
    first: Sequence62
    commands: list[bytes]


class Numbers(msgspec.Struct, frozen=True, gc=False):
    """The sequences of the commands in a payload: first, first + 1 and so on, up to but excluding ``end``."""

    session: bytes
    first: int
    end: int


class _RawCommands(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """SessionCommands whose commands are not decoded."""

    session: bytes
    acknowledged: Sequence62
    first: Sequence62
    commands: msgspec.Raw


_decode_raw = decoder(_RawCommands)

decode_commands: Decode[SessionCommands] = decoder(SessionCommands)
"""The commands in a payload. Raises ValueError when it holds none."""

decode_outcomes: Decode[list[Outcome]] = decoder(list[Outcome])
"""The outcomes in an answer. Raises ValueError when there are none."""


def encode_commands(commands: SessionCommands) -> bytes:
    """A payload of SESSION_PROPOSE."""
    return _encode(commands)


def numbers_of(payload: bytes | memoryview) -> Numbers:
    """The sequences of the commands in a payload, at a fraction of the cost of decoding those. Raises ValueError."""
    raw = _decode_raw(payload)
    count = array_length(memoryview(raw.commands))
    if count is None:
        raise ValueError("the commands of a session are an array")
    return Numbers(raw.session, raw.first, raw.first + count)


def encode_outcomes(outcomes: Sequence[Outcome]) -> bytes:
    """The answer to commands of a session, or to queries that share a request."""
    return _encode(outcomes)


# --- stale reads ------------------------------------------------------------------------------------------------------


AGE_UNKNOWN_MS: Final = -1


@public
class Stale[T](Struct, frozen=True):
    """An answer from one server's own copy.

    `age_s` says how many seconds ago the copy was known to be up to date. A follower learns that when it hears from the
    leader, and the leader when it hears from a majority, so the age can be wrong by up to an election timeout. The age
    is None if the server has not been up to date since it was started, or if its cluster is sealed or was replaced.
    """

    answer: T
    age_s: float | None


def age_s(age_ms: int) -> float | None:
    """An age in seconds, from the milliseconds in an answer."""
    return None if age_ms == AGE_UNKNOWN_MS else age_ms / 1000


# --- attested reads ---------------------------------------------------------------------------------------------------
#
# A leader may answer a lone linearizable read only after a round trip to a majority. In an attested read the client
# asks the leader and enough followers at the same time, and that round trip is saved. Each of them gives its
# attestation. Why that is as good (compare the thesis, section 6.4):
#
# 1. The leader's attestation holds its term and the voters of its latest configuration, and comes with the answer from
#    what it had committed, all at a moment after the read began. A follower's attestation holds its term, at such a
#    moment too.
# 2. Suppose that a majority of those voters is in the leader's term. Then no leader of a later term was elected before
#    the read began. A majority would have had to vote for it, including one of these servers, whose term would have
#    been later from then on, even after a crash. This also holds while the configuration changes, because there is only
#    one change at a time, and the majorities of configurations that are one change apart overlap.
# 3. So whatever was acknowledged before the read began was committed in this term or an earlier one, and a leader that
#    has committed an entry of its own term has all of it.
#
# Without a majority in one term nothing is known, and the client sends an ordinary linearizable read.

LENGTH_BYTES = 2
"""The size of the length that precedes an encoded attestation."""


class Attestation(msgspec.Struct, frozen=True, array_like=True):
    """A server's report of its term.  voters: their ids, if it leads and has committed an entry of its term."""

    server: str
    term: int
    voters: list[str]


_decode_attestation = decoder(Attestation)


def encode_attestation(attestation: Attestation) -> bytes:
    """Encode an attestation.  It starts an answer; the leader's result of the query follows."""
    encoded = _encode(attestation)
    return len(encoded).to_bytes(LENGTH_BYTES) + encoded


def decode_attestation(answer: bytes) -> tuple[Attestation, bytes]:
    """A server's attestation, and its answer to the query, b"" unless it leads. Raises WireError."""
    end = LENGTH_BYTES + int.from_bytes(answer[:LENGTH_BYTES])
    try:
        return _decode_attestation(answer[LENGTH_BYTES:end]), answer[end:]
    except ValueError as error:
        raise WireError(f"a server's attestation does not decode: {error}") from error


def is_confirmed(leader: Attestation, attestations: Sequence[Attestation]) -> bool:
    """Whether a majority of the leader's voters, itself included, has said that it is in the leader's term."""
    agreeing = {attestation.server for attestation in (leader, *attestations) if attestation.term == leader.term}
    return len(agreeing.intersection(leader.voters)) > len(leader.voters) // 2
