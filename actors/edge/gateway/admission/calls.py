"""A client's request about data, from its admission to its response.

Two actors take such requests: the gateway, and Raft for the reads that come by the local socket. Both use the server's
one `ClientCalls`, so rights, the rate limit, metrics and traces are applied in one place.

A `ClientCall` decodes the request, and puts its commands or queries into envelopes (storage/envelope.py). It collects
the answers over one or more attempts, and then makes the response. For example, three puts of a session are three
`parts`, but only one item of `commands`, because they share an envelope. Three puts without a session are three of
each.

Each attempt sends the commands that have no result yet. actors/edge/gateway/data/requests.py makes the attempts, and
sets the fields that say where the present one is.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

import msgspec
from attrs import define
from msgspec.structs import replace

from actors.edge.gateway.admission.histogram import Histogram
from actors.edge.gateway.admission.screening import UNSCREENED_BYTES_MAX
from storage.backup.staging import decode_step
from storage.envelope import (
    ENVELOPE_BYTES_MAX,
    EXPIRED,
    OPEN,
    OWNER_BYTES,
    RAW,
    RESTORE,
    SESSION,
    wrap_queries,
)
from storage.kv.messages.protocol import is_long
from transport.frozen_texts import NOTHING_CHANGED
from transport.limits import COMMAND_BYTES_MAX, PAYLOAD_BYTES_MAX
from transport.method_stats import MethodTable
from transport.protocol import (
    ATTESTED,
    LINEARIZABLE,
    LOCAL,
    NO_GATEWAY,
    NONCE_BYTES,
    NOT_NOW,
    OVER_RATE,
    RESTORE_STEP,
    SESSION_OPEN,
    SESSION_PROPOSE,
    STALE,
    Code,
    LimitedRequest,
    Request,
    Response,
    SessionCommands,
    decode_outcomes,
    encode_payload,
)
from transport.util.decoding import UNDECODABLE

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from actors.edge.gateway.admission.admission import Admission
    from actors.edge.gateway.admission.rate_limit import RateLimit
    from actors.edge.gateway.admission.request_limits import GatewayLimits
    from actors.edge.gateway.admission.store_filter import StoreFilter
    from actors.runtime.actor import Sender

PROPOSE: Final = "propose"
READ: Final = "read"

OK: Final = Code.OK.value
"""As a plain string, which is quicker to compare and to encode."""
NOT_LEADER: Final = "not_leader"
"""A code that only servers tell each other.  `refusal` turns it into NO_LEADER for a client."""

TRY_ELSEWHERE: Final = frozenset({NOT_LEADER, Code.NO_LEADER})
"""The codes after which a command was certainly not applied, and another attempt may succeed."""

NOT_APPLIED: Final = TRY_ELSEWHERE | {Code.OVERLOADED, Code.TOO_LARGE}
"""All codes after which a command was certainly not applied."""

UNREAD: Final = "this client has not read its earlier responses yet: read them, then try again"
"""Told to a client that reads slowly, instead of a large answer."""

SMALL_ANSWER_BYTES: Final = 4 << 10
"""Answers up to this size go to slow readers too.  They cannot take much memory, because ZeroMQ keeps at most a
thousand frames for a client."""

_NO_LEADER_TEXT: Final = "no leader answered in time"
_TEXTS: Final[dict[str, str]] = {
    Code.NO_LEADER: f"{_NO_LEADER_TEXT}{NOTHING_CHANGED}",
    Code.OVERLOADED: f"too many requests are in progress{NOTHING_CHANGED}, so try again later",
    Code.TOO_LARGE: f"a command must not be larger than {COMMAND_BYTES_MAX >> 10:,} KiB{NOTHING_CHANGED}",
    Code.SESSION_EXPIRED: "the session has expired, so this attempt was not applied",
}

STOPPING: Final = f"the server is stopping: try another server{NOTHING_CHANGED}"

_decode_commands = msgspec.msgpack.Decoder(list[bytes]).decode
_SESSION_HEAD = encode_payload(SessionCommands(b"", 1, 1, []))[0]
"""The first byte of a session's payload that has no unknown fields.  In MessagePack it gives the length of the array.
"""
_decode_session = msgspec.msgpack.Decoder(SessionCommands).decode
_decode_query = msgspec.msgpack.Decoder(tuple[bytes | list[bytes], str]).decode
_decode_nonce = msgspec.msgpack.Decoder(bytes).decode


@define
class GatewayStats:
    """Counters since the server's start."""

    requests: int = 0
    forwards: int = 0
    """Frames from other gateways."""
    refused: int = 0
    """Requests that were too large, could not be decoded, or found too many others in progress. Each command of a
    forwarded frame counts as one. A refusal by the rate limit or for lack of rights does not count here."""
    retried: int = 0
    unknown_outcomes: int = 0
    late_answers: int = 0
    """Answers to attempts that nobody waits for any more."""
    follower_answers: int = 0
    """Forwarded requests that this server applied before the leader's answer came."""


class Phase(Enum):
    """Where a client's request is waiting: in this gateway, in this server's Raft, or at the leader."""

    WAITING = auto()
    """It is in this gateway, until a leader is known, a pause is over or it leaves a queue."""
    LOCAL = auto()
    """It is with this server's Raft."""
    FORWARDED = auto()
    """It is with the leader's gateway."""


class RequestKind(Enum):
    """What a client asks for.  It decides how the answer is encoded."""

    RAW = auto()
    """Commands, each in an envelope of its own."""
    SESSION = auto()
    """Commands of a session, all in one envelope."""
    OPEN = auto()
    """A new session."""
    RESTORE = auto()
    """A step of a restore.  It needs no session, because the store ignores a step that it gets for the second time."""
    QUERY = auto()
    QUERIES = auto()
    """Several queries in one envelope."""


# These aliases save time, because every request uses them, and a member of an enum is slow to look up.
_RAW, _QUERY = RequestKind.RAW, RequestKind.QUERY


def refusal(request_id: int, code: str, why: str = "") -> Response:
    """The answer to a request that failed.  Only servers use `not_leader`; a client is told `no_leader`."""
    code = Code.NO_LEADER if code == NOT_LEADER else code
    return Response(request_id, code, b"", why or _TEXTS.get(code, ""))


def timeout_s(asked_ms: int, limits: GatewayLimits) -> float:
    """How long a request may take: as long as its client has asked for, within 1 ms and the server's limit."""
    asked_s = asked_ms / 1000 if asked_ms > 0 else 0.001
    return asked_s if asked_s < limits.timeout_max_s else limits.timeout_max_s


class ClientCall:
    """A client's request: its commands or its query, and the answers so far."""

    # Defaults in the class, so that most requests need not set them.
    reason = ""
    """The text of a refusal, such as the state machine's error or Raft's report of a divergence."""
    may_be_applied = False
    """Whether an attempt may have applied a command without an answer."""
    is_retry = False
    """Whether an attempt has failed.  A query then goes to the leader's gateway."""
    phase = Phase.WAITING
    is_long = False
    """Whether it is a long read, such as a list.  The gateway runs only a few of those at a time."""
    is_in_window = False
    """Whether it is queued or counted among the large writes (actors/edge/gateway/data/write_window.py)."""
    is_ordered = False
    """Whether it comes from a sender within this process whose writes must keep their order, as a connection's do."""
    leader = ""
    """Id of the leader when the present attempt began."""
    target = ""
    """Address of the gateway that it was forwarded to."""
    give_up_at: float | None = None
    """When to stop waiting for the present attempt.  It is None until its server has stopped leading or is gone."""
    base = 0
    """The key of the first command of the present attempt.  The keys of the other commands count up from it."""
    outstanding = 0
    """How many commands of the present attempt have no answer."""
    spans: Sequence[Span] = ()
    """Its spans of OpenTelemetry, if the server traces."""
    put_off: tuple[int, int] | None = None
    """How many of the client's commands or queries the rate limit has left out at the start and at the end of the
    batch, or None if it has left out none."""

    def __init__(self, sender: Sender, request: Request, now: float, limits: GatewayLimits) -> None:
        """Raises TooLargeError, or one of UNDECODABLE for a request that makes no sense."""
        self.sender = sender
        self.id = request.id
        self.began = now
        self.deadline = now + timeout_s(request.timeout_ms, limits)
        self.kind, self.commands, self.parts, self.consistency = _PARSERS[request.op](request.payload)
        self.count = len(self.parts)
        """How many of the client's commands or queries are carried out.  The rate limit may lower it."""
        self.size = len(request.payload)
        if self.count > limits.commands_per_request_max or self.size > limits.command_bytes_max:
            _check_sizes(self.kind, self.commands, self.parts, limits)
        self.reads = bool(self.consistency)
        """Whether it is a read.  Only reads have a consistency."""
        self.sent = self.commands
        """The commands of the present attempt."""
        self.positions: Sequence[int] = range(len(self.commands))
        """The position in `commands` of each one in `sent`."""
        self.results: dict[int, bytes] = {}
        """The results, by the position of their command."""
        self.failures: dict[int, str] = {}
        """The code of each command whose last attempt has failed, by the position of that command."""

    def apply_rate_limit(self, rate: RateLimit) -> bool:
        """Leave out the parts that are over the client's rate.  Returns False if no part may be carried out."""
        # Commands without a session pass all together or not at all, because their answer cannot put some off.
        share = rate.share(self.sender.client, self.parts, whole=self.kind is RequestKind.RAW)
        if 0 < len(share) < self.count:
            parts = self.parts[share.start : share.stop]
            if self.reads:
                envelope = wrap_queries(parts)
            else:
                # A session numbers its commands from `first`, so the number moves up by those that are left out.
                batch = _decode_session(self.commands[0][1:])
                envelope = SESSION + encode_payload(replace(batch, first=batch.first + share.start, commands=parts))
            self.sent = self.commands = [envelope]
            self.put_off, self.count = (share.start, self.count - share.stop), len(share)
        # After a partial share, `count` has been lowered to match it.  So the two differ only if the share is empty.
        return len(share) == self.count

    def _padded(self, outcomes: bytes, before: int, after: int) -> bytes:
        """Add a NOT_NOW for each command or query that the rate limit has left out, so that the client resends it."""
        return encode_payload([NOT_NOW] * before + decode_outcomes(outcomes) + [NOT_NOW] * after)

    def record(self, key: int, code: str, result: bytes) -> None:
        """Note the answer to one command of the present attempt."""
        position = self.positions[key - self.base]
        self.outstanding -= 1
        if code == OK:
            self.results[position] = result
            return
        self.failures[position] = code
        if code == Code.OUTCOME_UNKNOWN:
            self.may_be_applied = True
        elif code in (Code.FAILED, Code.DIVERGED):
            self.reason = result.decode(errors="replace")

    def abandon(self, code: str) -> None:
        """End the present attempt: `code` is the answer to every command that has none."""
        for position in self.positions:
            if position not in self.results:
                self.failures.setdefault(position, code)
        self.outstanding = 0
        self.may_be_applied = self.may_be_applied or code == Code.OUTCOME_UNKNOWN

    def prepare_retry(self) -> bool:
        """Prepare another attempt at what failed; False if that could apply a command twice, or would not help."""
        # Only a RAW command does harm if it arrives twice, so the other kinds are repeated even when in doubt.  The
        # store ignores a repeated session command or restore step, and a second OPEN only leaves an unused session.
        repeatable = TRY_ELSEWHERE if self.kind is RequestKind.RAW else TRY_ELSEWHERE | {Code.OUTCOME_UNKNOWN}
        if not repeatable.issuperset(self.failures.values()):
            return False
        self.positions = sorted(self.failures)
        self.sent = [self.commands[position] for position in self.positions]
        self.failures = {}
        self.phase = Phase.WAITING
        self.is_retry = True
        self.give_up_at = None
        return True

    def response(self, watermark: tuple[int, int]) -> Response:
        """The answer to the client.

        watermark: the applied index and the age in milliseconds of the state that has answered a query.  A read's
        answer ends with both, so that the client can tell how fresh it is.
        """
        if self.failures:
            return self._refusal()
        # The result of a command has an envelope too, which `[1:]` removes.  The result of a query has none.
        if self.kind is _RAW:
            results = [self.results[position][1:] for position in range(len(self.commands))]
            return Response(self.id, OK, encode_payload(results))
        result = self.results[0]
        if self.kind is _QUERY:
            return Response(self.id, OK, encode_payload([result, *watermark]))
        if self.kind is RequestKind.QUERIES:
            if self.put_off:
                result = self._padded(result, *self.put_off)
            return Response(self.id, OK, encode_payload([msgspec.Raw(result), *watermark]))
        envelope, content = result[:1], result[1:]
        if envelope == SESSION:
            return Response(self.id, OK, self._padded(content, *self.put_off) if self.put_off else content)
        if envelope == OPEN:
            return Response(self.id, OK, encode_payload(content))
        if envelope == RESTORE:
            return self._restore_response(content)
        if envelope != EXPIRED:
            # The state machine has refused the envelope, and the content says why.
            return refusal(self.id, Code.BAD_REQUEST, content.decode(errors="replace"))
        if self.may_be_applied:
            why = "the session has expired, and the command may or may not have been applied before then"
            return refusal(self.id, Code.OUTCOME_UNKNOWN, why)
        return refusal(self.id, Code.SESSION_EXPIRED)

    def _restore_response(self, outcome: bytes) -> Response:
        """The answer to a step of a restore.  Its outcome is a number, the reason for a refusal, or empty if done."""
        if outcome.isdigit():  # how many keys the commit has deleted
            return Response(self.id, OK, encode_payload(int(outcome)))
        if outcome:
            return refusal(self.id, Code.REFUSED, f"{outcome.decode()}; nothing was restored")
        return Response(self.id, OK, encode_payload(None))

    def _refusal(self) -> Response:
        """The answer when some commands have no result."""
        codes = set(self.failures.values())
        if self.reads:
            # A read has only one envelope, and so one code.  It changes nothing, so its outcome is never in doubt.
            code = codes.pop()
            if code == Code.OUTCOME_UNKNOWN or code in TRY_ELSEWHERE:
                return refusal(self.id, Code.NO_LEADER, _NO_LEADER_TEXT)
            return refusal(self.id, code, self.reason)
        applied = len(self.commands) - len(self.failures)
        if not applied and not self.may_be_applied:
            if codes <= NOT_APPLIED:
                # Any of these codes is true, and `min` picks the same one each time.
                return refusal(self.id, min(codes))
            if codes == {Code.FAILED}:
                return refusal(self.id, Code.FAILED, self.reason)
        many = ""
        if len(self.commands) > 1:
            many = f"; {applied} of the {len(self.commands)} commands that were sent together were applied"
        return refusal(
            self.id, Code.OUTCOME_UNKNOWN, f"the leader did not answer, so the command may or may not be applied{many}"
        )


_Parsed = tuple[RequestKind, Sequence[bytes], Sequence[bytes], str]
"""A request's `kind`, `commands` (in envelopes), `parts` (as the client sent them) and `consistency` (empty for a
write)."""


def _parse_raw(payload: bytes) -> _Parsed:
    commands = _decode_commands(payload)
    return RequestKind.RAW, [RAW + command for command in commands], commands, ""


def _parse_session(payload: bytes) -> _Parsed:
    batch = _decode_session(payload)
    # Unknown fields stay out of the log: they may nest too deeply for another server (storage/kv/messages/nesting.py).
    known = payload if payload[0] == _SESSION_HEAD else encode_payload(batch)
    return RequestKind.SESSION, [SESSION + known], batch.commands, ""


def _parse_open(payload: bytes) -> _Parsed:
    nonce = _decode_nonce(payload)
    # For a limited key file, admission has appended a tag that names the session's owner (lease_rights.py).
    if len(nonce) not in (NONCE_BYTES, NONCE_BYTES + OWNER_BYTES):
        raise ValueError(f"opening a session requires {NONCE_BYTES} random bytes, not {len(nonce)}")
    return RequestKind.OPEN, [OPEN + nonce], [nonce], ""


def _parse_restore(payload: bytes) -> _Parsed:
    # This raises for a damaged step, which must not reach the log.
    decode_step(payload)
    return RequestKind.RESTORE, [RESTORE + payload], [payload], ""


def _parse_read(payload: bytes) -> _Parsed:
    asked, consistency = _decode_query(payload)
    if consistency not in (LINEARIZABLE, STALE, ATTESTED, LOCAL):
        raise ValueError(f"the consistency must be {LINEARIZABLE}, {STALE}, {ATTESTED} or {LOCAL}, not {consistency!r}")
    if isinstance(asked, bytes):
        return _QUERY, [RAW + asked], [asked], consistency
    if consistency == ATTESTED:
        raise ValueError(f"an {ATTESTED} read must have exactly one query")
    return RequestKind.QUERIES, [wrap_queries(asked)], asked, consistency


def is_short_read(request: Request) -> bool:
    """Whether a request is one quick query, which Raft can take from the local socket without the gateway."""
    if request.op != READ or len(request.payload) > UNSCREENED_BYTES_MAX:
        return False
    try:
        asked = _decode_query(request.payload)[0]
        return isinstance(asked, bytes) and not is_long(asked)
    except UNDECODABLE:
        return False


_PARSERS: Final[dict[str, Callable[[bytes], _Parsed]]] = {
    PROPOSE: _parse_raw,
    READ: _parse_read,
    RESTORE_STEP: _parse_restore,
    SESSION_OPEN: _parse_open,
    SESSION_PROPOSE: _parse_session,
}


class TooLargeError(Exception):
    """A request exceeds a limit; the text says which."""


def _check_sizes(kind: RequestKind, commands: Sequence[bytes], parts: Sequence[bytes], limits: GatewayLimits) -> None:
    """Raise TooLargeError if a request exceeds a limit.  Only the commands of a session are also limited in sum."""
    largest, bytes_max = max(map(len, parts), default=0), limits.command_bytes_max
    if len(parts) > limits.commands_per_request_max:
        raise TooLargeError(
            f"the request has {len(parts)} commands, which is over the limit of {limits.commands_per_request_max}"
        )
    if largest > bytes_max:
        raise TooLargeError(f"a command of {largest} bytes is over the limit of {bytes_max}")
    if kind is RequestKind.SESSION and len(commands[0]) > bytes_max + ENVELOPE_BYTES_MAX:
        size = sum(map(len, parts))
        raise TooLargeError(
            f"the session's commands in this request have {size} bytes, which is over the limit of {bytes_max}"
        )


class ClientCalls:
    """Admits the requests of clients, and counts them. A server has one, which outlives the restarts of its actors.

    A request passes `admit`, `begin` and `end`, in this order. The first two may return a refusal instead.

    store_filter: given if the server runs a program's own state machine, to refuse requests for the key-value store.
    """

    def __init__(
        self, limits: GatewayLimits, admission: Admission | None = None, store_filter: StoreFilter | None = None
    ) -> None:
        self.limits = limits
        self.rate = admission.rate if admission else None
        self._admission = admission
        self._store_filter = store_filter
        self.is_stopping = False
        """Whether the server takes no new requests."""
        self.stats = GatewayStats()
        self.writes = Histogram()
        self.reads = Histogram()
        """How long the successful writes and reads have taken."""
        self.methods = MethodTable()
        """What clients have reported about their calls of replicated classes."""

    def named(self, sender: Sender, msg: LimitedRequest) -> Sender:
        """The sender with the name of its key file, under which limits count it."""
        assert self._admission is not None, "only a server's own actors call without one"
        return replace(sender, key_file=self._admission.key_file_name(msg.grant))

    def admit(self, msg: Request | LimitedRequest) -> Request | Response:
        """Check the client's rights, and return the request as the store gets it. Operators' requests pass here too."""
        request = msg
        if isinstance(request, LimitedRequest):
            assert self._admission is not None, "only a server's own actors call without one"
            admitted = self._admission.admit_key_file(request)
            if isinstance(admitted, str):
                return Response(request.request.id, Code.REFUSED, b"", admitted)
            request = admitted
        if self.is_stopping:
            return Response(request.id, NO_GATEWAY, b"", STOPPING)
        if self._store_filter and self._store_filter.refuses(request):
            return Response(request.id, Code.REFUSED, b"", self._store_filter.why)
        return request

    def begin(self, now: float, sender: Sender, request: Request, *, is_leader: bool) -> ClientCall | Response:
        """Decode an admitted request about data, and count it against its client's rate.

        is_leader: only the subclass that records spans uses it (actors/edge/gateway/data/traced.py).
        """
        self.stats.requests += 1
        try:
            call = ClientCall(sender, request, now, self.limits)
        except TooLargeError as error:
            self.stats.refused += 1
            return refusal(request.id, Code.TOO_LARGE, str(error))
        except UNDECODABLE as error:
            self.stats.refused += 1
            return refusal(request.id, Code.BAD_REQUEST, f"cannot decode the {request.op} request: {error}")
        if not call.commands:
            return call.response((0, 0))
        rate = self.rate
        # Only clients of the links, which have a routing id, are counted here, because HTTP and etcd's API count their
        # own.  Opening a session is free.
        if rate and sender.routing_id and call.kind is not RequestKind.OPEN and not call.apply_rate_limit(rate):
            return Response(call.id, Code.OVERLOADED, OVER_RATE, rate.why)
        return call

    def end(
        self, now: float, call: ClientCall, watermark: tuple[int, int], is_full: Callable[[Sender], bool]
    ) -> Response:
        """The response to a call. is_full: whether a client has so many unread answers that it gets no large one."""
        response = call.response(watermark)
        if len(response.payload) > SMALL_ANSWER_BYTES:
            if call.reads and is_full(call.sender):
                response = refusal(response.id, Code.OVERLOADED, UNREAD)
            elif len(response.payload) > PAYLOAD_BYTES_MAX:
                response = refusal(response.id, Code.FAILED, no_frame_for(len(response.payload)))
        if response.code == OK:
            (self.reads if call.reads else self.writes).add(now - call.began, call.count)
        elif response.code == Code.OUTCOME_UNKNOWN:
            self.stats.unknown_outcomes += 1
        return response


def no_frame_for(size: int) -> str:
    """Why a client does not get an answer of so many bytes."""
    return f"the request was carried out, but its response of {size} bytes is over the limit of {PAYLOAD_BYTES_MAX}"
