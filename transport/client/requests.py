"""Keeps a client's calls until they are answered: it numbers them, batches them, retries them, and times them out.

A `Call` is one command, one query, or one *question*, which is any other operation, such as `status` or a watch. A
request is one frame to a server, and may carry many commands or many queries. A call may need several attempts.

This module has no socket and reads no clock. client.py drives `PendingCalls`: it `add`s each call, calls `flush` to
send what is queued, passes each response to `answered`, and calls `expire` from a timer. For example, if a program puts
three keys at once, `flush` gives them the sequences 7, 8 and 9 of the client's session, and sends them as one request.
If that server dies, `lost` queues them again, and the next `flush` sends them to another server with the same
sequences. The cluster applies each sequence only once (storage/sessions.py).

1. Each attempt goes to one server, in a request with a new id. If that server keeps quiet, the call is sent to another
   one. The first answer counts, even if it is the late answer to an earlier attempt.
2. A call that was certainly not carried out is sent again after a pause, until its deadline.
3. A call that may have been carried out is sent again only if that does no harm: it changes nothing, or it is a command
   of a session and keeps its sequence. Any other ends as OutcomeUnknown.
4. A call that was never sent before its deadline was certainly not carried out.
5. How long a server may keep quiet depends on the bytes that have to travel, and on how long recent answers took: on a
   slow link, a second copy would only delay the first. On a fast link it is two seconds, and it doubles after each
   silence. The time of a watch doubles too, or a large answer could be too late for every attempt.
6. A command that finds its session expired at its first attempt gets a number in the next session. One that may have
   been applied ends as SessionExpired: under another number it could be applied twice.

A refusal says only that the latest attempt had no effect. If an earlier attempt may have been applied, the call's
outcome stays unknown.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from math import inf
from operator import attrgetter
from typing import Any, Final, Protocol

import msgspec
from attrs import define, field, frozen

from transport.client.errors import (
    ClientError,
    OutcomeUnknown,
    Overloaded,
    RequestFailed,
    SessionExpired,
    Unreachable,
    check_command,
    check_size,
    error_of,
)
from transport.client.frames import encode_request
from transport.frozen_texts import IN_DOUBT, NOTHING_CHANGED
from transport.keys import KeyGrant
from transport.limits import BYTES_UNDER_WAY_MAX, COMMAND_BYTES_MAX, SLOW_BYTES_PER_S
from transport.operations import OPERATIONS
from transport.protocol import (
    ATTESTED,
    LINEARIZABLE,
    NO_GATEWAY,
    NOT_NOW,
    OVER_RATE,
    RENEW_OR_REVOKE,
    SEQUENCES_MAX,
    SESSION_OPEN,
    SESSION_PROPOSE,
    STALE,
    Code,
    Failure,
    ForStore,
    Outcome,
    Request,
    Response,
    SessionCommands,
    Stale,
    age_s,
    decode_outcomes,
    decode_payload,
    encode_commands,
    encode_payload,
)
from transport.telemetry import tracing
from transport.util.decoding import decoder
from transport.util.public import public
from transport.util.text import shortened
from transport.wire import CLIENT, FrameOrigin, WireError

# --- kinds of calls ---------------------------------------------------------------------------------------------------

COMMANDS: Final = "propose"
"""Commands without a session."""

SESSION_COMMANDS: Final = SESSION_PROPOSE
WATCH: Final = "watch"
"""A long poll: the server holds the request until there is a change."""

_READ: Final = "read"
_READS: Final = frozenset({LINEARIZABLE, STALE})
"""The call kind of a query is its consistency level."""
_BATCHED: Final = _READS | {COMMANDS, SESSION_COMMANDS}
"""Calls of these kinds share requests."""
_HARMLESS: Final = _READS | {name for name, operation in OPERATIONS.items() if operation.is_repeatable}
"""The call kinds that may be carried out any number of times."""
_REPEATED: Final = _HARMLESS | {SESSION_COMMANDS}
"""The call kinds that are safe to retry after an unknown outcome."""
_IN_ATTEMPTS: Final = _READS | {SESSION_COMMANDS, SESSION_OPEN}
"""A server gets only a part of the time of these calls, so that another server can be tried before their deadline."""

_BATCH_BYTES_MAX: Final = 960 * 1024
"""Whatever `CallLimits` says: every server takes a session's batch of this size, with its framing, as one entry."""

_NOT_DONE: Final = frozenset({Code.NO_LEADER, Code.DIVERGED, Code.OVERLOADED, NO_GATEWAY})
"""The refusals after which a request has certainly had no effect, and may succeed later or at another server."""

# --- times ------------------------------------------------------------------------------------------------------------

TIMEOUT_MAX_S: Final = 1e9
"""About thirty years: a longer timeout in milliseconds does not fit into a request."""

STALL_S: Final = 0.5
"""A server that owes an answer for this long may have been stopped, or may no longer lead: the others are asked."""

WATCH_S: Final = 20.0
"""The timeout of a watch's first attempt.  The server may wait for changes during most of it."""
_WATCH_MARGIN_S: Final = 1.0
"""The server's watch timeout is this much shorter, so that its progress report arrives in time."""
_WATCH_DOUBLINGS_MAX: Final = 3
"""Bounds the growth of a watch's attempts: it has no deadline, and a server may never answer."""

_ANSWER_MARGIN_S: Final = 0.1
"""The server's timeout is this much shorter than ours, so that its answer at the deadline still arrives."""
_ATTEMPT_GRACE_S: Final = 0.25
"""How long after the end of an attempt a silent server counts as stalled."""

_OVER_RATE_PAUSE_S: Final = 0.1
"""The pause after a rate-limit refusal.  It is short, because it delays lease renewals too."""

_LEGS: Final = 3
"""How many times a command crosses the leader's link: once on its way in, and usually twice on its way to followers."""
_PACE_FACTOR: Final = 2.0
"""An answer may take this many times as long as those before it."""
_PACE_MAX_S: Final = 10.0
"""The cap on the latency estimate: a server that took longer was paused, not slow."""
_PACE_KEPT: Final = 0.8
"""Each quick answer multiplies the latency estimate, `pace_s`, by this."""


@public
@frozen
class CallLimits:
    """How a `Client` batches and retries its calls.

    batch_commands_max, batch_bytes_max: the most commands or queries, and bytes, in one request. A request with
    several stays below 1 MiB, whatever is given.
    under_way_max: the most calls that await an answer. Further ones queue in the client, and form larger batches.
    attempt_s: how long one server gets, plus the round trip, before a call is sent to another. With more, a server that
    is cut off would use up the call's time. A call that must not be sent twice stays with its first server.
    """

    batch_commands_max: int = 256
    batch_bytes_max: int = 256 * 1024
    under_way_max: int = 4_096
    attempt_s: float = 2.0


class ClientSession:
    """A session that the cluster has opened. Sequences count from 1, and each is used for one command."""

    def __init__(self, session_id: bytes) -> None:
        self._id = session_id
        self._next = 1
        self._first_open = 1
        """The lowest sequence whose answer is still awaited. The cluster may forget the answers below it."""
        self._done: set[int] = set()
        """The sequences above `_first_open` that are finished already."""

    @property
    def room(self) -> int:
        """How many new sequence numbers the cluster would accept now."""
        return SEQUENCES_MAX - (self._next - self._first_open)

    def claim(self, count: int) -> int:
        """Reserve consecutive sequence numbers; returns the first."""
        first = self._next
        self._next += count
        return first

    def finish(self, sequence: int) -> None:
        """Retire a sequence number: its answer is no longer awaited, and it is not sent again."""
        if sequence != self._first_open:
            self._done.add(sequence)
            return
        self._first_open += 1
        while self._done and self._first_open in self._done:
            self._done.remove(self._first_open)
            self._first_open += 1

    def payload(self, first: int, commands: list[bytes]) -> bytes:
        """Commands with the sequences from `first` on. They also acknowledge the answers that have arrived."""
        return encode_commands(SessionCommands(self._id, self._first_open, first, commands))


class Promise(Protocol):
    """The part of an asyncio future that a call needs."""

    def done(self) -> bool:
        """Whether it has a result, or its caller has given up."""

    def set_result(self, result: Any, /) -> None:
        """Complete the call with a result."""

    def set_exception(self, exception: BaseException, /) -> None:
        """Complete the call with an error."""


class Call(msgspec.Struct, eq=False):
    """One command, one query, or one question.

    op: COMMANDS or SESSION_COMMANDS for a command, the consistency for a query, ATTESTED for one server's share in a
    read of quorum_reads.py, and the operation's name for a question.
    body: the command, the query, or the operation's arguments, as `checked_body` returns them.
    promise: gets the answer or the error.
    for_store: whether the body is meant for the key-value store, and not for a program's own state machine.
    traces: the spans of OpenTelemetry to which the server adds its own.
    sequence: the command's number in `session`, from its first attempt on.
    may_be_applied: whether an attempt may have been carried out without an answer.
    silences: how many attempts had no answer in time.
    last_error: the latest error with which a server has answered, and after which the call was queued again.
    via: the server for the first attempt of a command, if that is not to be the leader.
    """

    op: str
    body: Any
    deadline: float
    promise: Promise
    for_store: bool = False
    session: ClientSession | None = None
    sequence: int = 0
    may_be_applied: bool = False
    silences: int = 0
    last_error: ClientError | None = None
    traces: tracing.Parents = ()
    via: str = ""

    def finish(self) -> None:
        """Retire the call's sequence, so that the next request lets the cluster forget its answer."""
        if self.session is not None:
            self.session.finish(self.sequence)

    def fail(self, error: ClientError) -> None:
        """End the call with an error."""
        if not self.promise.done():
            self.promise.set_exception(error)

    def refuse(self, error: ClientError) -> None:
        """Fail a call that was refused or never sent, but as OutcomeUnknown if an earlier attempt may be applied."""
        if self.may_be_applied and self.op == SESSION_COMMANDS and error.certainly_not_applied:
            # The server's text is about the latest attempt alone.
            why = str(error).replace(NOTHING_CHANGED, "")
            error = OutcomeUnknown(f"{why}; an earlier attempt may have been applied")
        self.fail(error)

    def give_up(self, why: str) -> None:
        """Fail a call whose latest attempt has no answer."""
        self.fail(Unreachable(why) if self.op in _HARMLESS else OutcomeUnknown(f"{why}{IN_DOUBT}"))


def checked_body(op: str, body: Any) -> Any:
    """The body of a call that can certainly be sent. A wrong one fails here, and not the request that it would share.

    Raises TypeError for a command or query that is not bytes, and for arguments that MessagePack cannot hold; TooLarge
    for a body over the limit.
    """
    if op in _BATCHED:
        if type(body) is ForStore:
            body = body[:]  # MessagePack cannot encode this subclass of bytes, but its slice is plain bytes.
        elif type(body) is not bytes:
            raise TypeError(f"a command or query must be bytes, not {type(body).__name__}")
        if len(body) > COMMAND_BYTES_MAX:
            check_command(body)
        return body
    try:
        encode_payload(op)  # This only checks that the name can be encoded.
        arguments = encode_payload(body)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise TypeError(f"{shortened(str(op))} cannot be called with these arguments: {error}") from None
    check_size(arguments)
    return msgspec.Raw(arguments)


# --- several calls as one request -------------------------------------------------------------------------------------

_decode_results = decoder(list[bytes])
_decode_attested = decoder(tuple[bytes, int, int])
_decode_read = decoder(tuple[list[Outcome], int, int])


_body, _deadline, _silences = attrgetter("body"), attrgetter("deadline"), attrgetter("silences")


def _urgency(call: Call) -> tuple[bool, bool, int, float]:
    """A sort key that puts calls for leases first, then numbered commands in their order, and then the oldest calls."""
    return not call.body.startswith(RENEW_OR_REVOKE), call.session is None, call.sequence, call.deadline


def _can_follow(before: Call, call: Call) -> bool:
    """Whether a call can share the request of the one before it in its queue."""
    if before.for_store is not call.for_store or before.session is not call.session:
        return False
    if call.session is None:
        return before.op in _BATCHED
    return call.sequence == before.sequence + 1  # A request names only its first sequence.


def _encode_calls(calls: Sequence[Call]) -> tuple[str, bytes]:
    first = calls[0]
    if first.op == ATTESTED:
        return _READ, encode_payload([first.body, ATTESTED])
    if first.op not in _BATCHED:
        return first.op, encode_payload(first.body)
    bodies = [*map(_body, calls)]
    if first.op in _READS:
        return _READ, encode_payload([bodies, first.op])
    if first.session is None:
        return COMMANDS, encode_payload(bodies)
    return SESSION_PROPOSE, first.session.payload(first.sequence, bodies)


def decode_values(calls: Sequence[Call], payload: bytes) -> Sequence[Any]:
    """The answer to each call of a request. Raises WireError or ValueError for a payload that makes no sense."""
    first = calls[0]
    if first.op == ATTESTED:
        return [_decode_attested(payload)[0]]
    if first.op not in _BATCHED:
        return [decode_payload(payload)]
    values: Sequence[Any]
    if first.op in _READS:
        values, _, age_ms = _decode_read(payload)
        if first.op == STALE:
            values = [Stale(value, age_s(age_ms)) if type(value) is bytes else value for value in values]
    elif first.session is None:
        values = _decode_results(payload)
    else:
        values = decode_outcomes(payload)
    if len(values) != len(calls):
        raise WireError(f"{len(values)} answers to {len(calls)} calls")
    return values


def _is_result(call: Call, value: Any) -> bool:
    """Whether a value is the call's answer, and not a `Failure` or a marker such as `NOT_NOW`."""
    return type(value) is bytes or type(value) is Stale or call.op not in _BATCHED


# --- all calls of a client --------------------------------------------------------------------------------------------


class _Sent(msgspec.Struct):
    """A request that was sent and not answered.

    size: the bytes of its payload.
    started: when it was sent.
    due: by when even a slow link has carried it, and all that was sent before it. Silence until then means nothing.
    ends: when the client stops waiting for this attempt.
    to_leader: whether the client believed that the server leads.
    """

    address: str
    calls: list[Call]
    size: int
    started: float
    due: float
    ends: float
    to_leader: bool


@define(eq=False)
class PendingCalls:
    """All calls of one client.

    send(address, frame): returns whether a connection took the frame.
    pause(refusals): for how many seconds to send nothing after so many refusals in a row.
    """

    limits: CallLimits
    send: Callable[[str, bytes], bool]
    pause: Callable[[int], float]
    origin: FrameOrigin = field(default=CLIENT, init=False)
    """Names the client's cluster, once that is known (transport/protocol.py)."""
    grant: KeyGrant | None = field(default=None, init=False)
    """What a client with a limited key file may do."""
    session: ClientSession | None = field(default=None, init=False)
    session_error: ClientError | None = field(default=None, init=False)
    """Why there is no session yet."""
    pace_s: float = field(default=0.0, init=False)
    """The latency estimate: a decaying maximum of recent response times."""
    _queues: dict[str, deque[Call]] = field(init=False)
    """The calls that share requests, by kind."""
    _questions: deque[Call] = field(factory=deque, init=False)
    """The calls that need a request of their own."""
    _all_queues: tuple[deque[Call], ...] = field(init=False)
    _sent: dict[int, _Sent] = field(factory=dict, init=False)
    """The requests that await an answer, by their id. A request is in only one of `_sent`, `_watches` and `_late`."""
    _watches: dict[int, _Sent] = field(factory=dict, init=False)
    """The watches under way. They are not in `_sent`, because there may be thousands that need no attention."""
    _watches_end: float = field(default=inf, init=False)
    """No attempt in `_watches` ends before this time."""
    _watches_due: dict[str, float] = field(factory=dict, init=False)
    """By server, the `due` of the latest watch."""
    _late: dict[int, _Sent] = field(factory=dict, init=False)
    """Requests whose calls were queued again. A late answer still counts."""
    _sizes: defaultdict[str, int] = field(factory=lambda: defaultdict(int), init=False)
    """The unanswered bytes, by server."""
    _under_way: int = field(default=0, init=False)
    """How many commands and queries the requests in `_sent` carry."""
    _bytes_under_way: dict[str, int] = field(factory=lambda: dict.fromkeys(_BATCHED, 0), init=False)
    """The unanswered bytes of commands and queries. Each kind has its own limit, so that large writes hold up no reads.
    """
    _batch_bytes_max: int = field(init=False)
    _last_id: int = field(default=0, init=False)
    _attested: int = field(default=0, init=False)
    """How many requests for an attestation are under way."""
    _last_size: int = field(default=1, init=False)
    """How many calls the latest request of commands or queries had."""
    _last_reads: int = field(default=1, init=False)
    """How many calls the latest request of linearizable reads had."""
    _refusals: int = field(default=0, init=False)
    """How many pauses there have been since the last successful answer."""
    _is_over_rate: bool = field(default=False, init=False)
    """Whether a server's rate limit has refused a request since the queues were last sorted."""
    _paused_until: float = field(default=0.0, init=False)

    def __attrs_post_init__(self) -> None:
        self._queues = {op: deque() for op in (SESSION_COMMANDS, COMMANDS, LINEARIZABLE, STALE)}
        self._all_queues = (*self._queues.values(), self._questions)
        self._batch_bytes_max = min(self.limits.batch_bytes_max, _BATCH_BYTES_MAX)

    @property
    def is_idle(self) -> bool:
        """Whether no call is queued or in flight."""
        return not (self._sent or self._watches or self.has_queued)

    @property
    def has_queued(self) -> bool:
        """Whether there is anything to send."""
        return any(self._all_queues)

    @property
    def is_lone(self) -> bool:
        """Whether commands and queries come one at a time: none is under way or waits, and the latest came alone.

        The next one then need not wait for others to share its request. Watches and other questions share none.
        """
        return not (self._under_way or self._attested) and self._last_size == 1 and not self.has_queued

    @property
    def is_read_lone(self) -> bool:
        """Whether linearizable reads come one at a time, whatever else the client does."""
        has_reads = self._attested or self._bytes_under_way[LINEARIZABLE] or self._queues[LINEARIZABLE]
        return not has_reads and self._last_reads == 1

    @property
    def wants_session(self) -> bool:
        """Whether commands wait for a session to be opened."""
        return self.session is None and any(call.session is None for call in self._queues[SESSION_COMMANDS])

    def paused_s(self, now: float) -> float:
        """The remaining backoff after refusals."""
        return self._paused_until - now if now < self._paused_until else 0.0

    def waits_since(self, address: str) -> float | None:
        """The send time of a server's oldest unanswered request, watches aside; None if it has answered all.

        A request that was sent again to another server counts too, until it is answered.
        """
        for sent in chain(self._late.values(), self._sent.values()):
            if sent.address == address and sent.calls[0].op != WATCH:
                return sent.started
        return None

    def should_speak(self, now: float, address: str) -> bool:
        """Whether a live server would have been heard by now: it owes an answer, and nothing large is under way."""
        dues = [sent.due for sent in self._sent.values() if sent.address == address]
        return self._sizes.get(address, 0) > 0 and max([self._watches_due.get(address, now), *dues]) <= now

    def add(self, call: Call) -> None:
        """Queue a call."""
        self._queues.get(call.op, self._questions).append(call)

    def use_session(self, session: ClientSession) -> None:
        """Send the commands that have no session yet in this one."""
        self.session = session
        self.session_error = None

    def no_session(self, error: ClientError) -> None:
        """End the commands that wait for a session: none will be opened."""
        for call in self._queues[SESSION_COMMANDS]:
            if call.session is None:
                call.fail(_copy(error))

    # --- sending ------------------------------------------------------------------------------------------------------

    def flush(self, now: float, address: str, *, leads: bool = False) -> None:
        """Send what is queued to a server, as far as the limits and the connection allow.

        leads: whether it is taken for the leader.
        """
        if now < self._paused_until:
            return
        if self._is_over_rate:
            self._sort_queues()
        for queue in self._all_queues:
            while queue:
                calls = self._next_batch(queue)
                if not calls:
                    break
                if not self.send_to(now, address, calls, leads=leads):
                    queue.extendleft(reversed(calls))
                    return

    def _sort_queues(self) -> None:
        """Few calls get through the rate limit, so put those for leases first, then the oldest."""
        self._is_over_rate = False
        for queue in self._queues.values():
            calls = sorted(queue, key=_urgency)
            queue.clear()
            queue.extend(calls)

    def next_id(self) -> int:
        """A number for a request that is sent apart from these calls."""
        self._last_id += 1
        return self._last_id

    def number(self, call: Call) -> bytes | None:
        """Give a command its sequence, for a shortcut past the queue. Returns its payload, or None to queue it."""
        session = self.session
        if call.op != SESSION_COMMANDS or session is None or session.room <= 0:
            return None
        call.sequence, call.session = session.claim(1), session
        return session.payload(call.sequence, [call.body])

    def send_to(
        self, now: float, address: str, calls: list[Call], *, leads: bool = False, origin: FrameOrigin | None = None
    ) -> bool:
        """Send calls that fit into one request to this very server; False when there is no connection to it."""
        self._last_id += 1
        op, payload = _encode_calls(calls)
        size = self._sizes[address] + len(payload)
        # The answer cannot come before all bytes that are on their way to this server have arrived (rule 5).
        travel_s = _PACE_FACTOR * self.pace_s + _LEGS * size / SLOW_BYTES_PER_S
        first = calls[0]
        ends, silences = first.deadline, first.silences
        if len(calls) > 1:
            ends, silences = max(map(_deadline, calls)), max(map(_silences, calls))
        # The server is told `timeout_s`, and this client waits until `ends`. That is a little longer, so that the
        # server's own answer to a timeout still arrives. It may know that nothing was applied.
        timeout_s = ends - now
        if first.op in _IN_ATTEMPTS:
            attempt_s = travel_s + self.limits.attempt_s * 2.0**silences
            # The server gets the attempt's time, or else what is left without the margin. The margin takes at most half
            # of a very short timeout.
            timeout_s = min(attempt_s, max(timeout_s - _ANSWER_MARGIN_S, timeout_s / 2))
            ends = min(ends, now + timeout_s + _ATTEMPT_GRACE_S)
        elif first.op == WATCH:
            ends = min(ends, now + travel_s + WATCH_S * 2.0 ** min(silences, _WATCH_DOUBLINGS_MAX))
            # Only the client's wait doubles. The server holds a watch for the same time in every attempt.
            timeout_s = min(timeout_s, WATCH_S)
            timeout_s = max(timeout_s - _WATCH_MARGIN_S, timeout_s / 2)
        traces = tracing.chosen(tuple(parent for call in calls for parent in call.traces)) if first.traces else ()
        request = Request(self._last_id, op, payload, max(1, round(timeout_s * 1000)), traces, "", first.for_store)
        if not self.send(address, encode_request(request, origin or self.origin, self.grant)):
            return False
        kind = first.op
        under_way = self._watches if kind == WATCH else self._sent
        under_way[request.id] = _Sent(address, calls, len(payload), now, now + travel_s, ends, leads)
        self._sizes[address] = size
        if kind in _BATCHED:
            self._last_size = len(calls)
            self._under_way += len(calls)
            self._bytes_under_way[kind] += len(payload)
            if kind == LINEARIZABLE:
                self._last_reads = len(calls)
        elif kind == ATTESTED:
            self._attested += 1
        elif kind == WATCH:
            self._watches_end, self._watches_due[address] = min(self._watches_end, ends), now + travel_s
        return True

    def _room(self, queue: deque[Call]) -> int:
        """How many calls of a queue may leave in one request now."""
        if queue is self._questions:
            return 1  # Questions have no limit, because watches stay under way for long and would block the others.
        if self._bytes_under_way[queue[0].op] >= BYTES_UNDER_WAY_MAX:
            return 0
        return min(self.limits.batch_commands_max, self.limits.under_way_max - self._under_way)

    def _next_batch(self, queue: deque[Call]) -> list[Call]:
        """Take the calls of the next request; none when nothing of this queue can go now."""
        batch: list[Call] = []
        size = 0
        room, size_max = self._room(queue), self._batch_bytes_max
        while queue and len(batch) < room:
            call = queue[0]
            if not call.promise.done():  # Otherwise its caller has given up, or a late answer has come.
                size += len(call.body)
                if batch:
                    if size > size_max or not _can_follow(batch[-1], call):
                        break
                elif call.op == SESSION_COMMANDS and call.session is None:
                    # The new commands that follow it get their numbers from the same session.
                    room = min(room, self.session.room if self.session else 0)
                    if room <= 0:
                        break
                batch.append(call)
            queue.popleft()
        # A command gets its sequence only now that it is sent for the first time, and keeps it in every retry.
        if batch and batch[0].op == SESSION_COMMANDS and batch[0].session is None:
            session = self.session
            assert session is not None, "there was room in it"
            for sequence, call in enumerate(batch, session.claim(len(batch))):
                call.session = session
                call.sequence = sequence
        return batch

    # --- answers ------------------------------------------------------------------------------------------------------

    def answered(self, now: float, response: Response) -> str:
        """Handle a response. Returns the address of its server if the client should try another one, and else ""."""
        sent = self._take_sent(response.id)
        if sent is None:  # Its attempt is over. A late success still counts, but a late error does not.
            if response.id in self._late and response.code == Code.OK:
                self._deliver_late(now, self._late.pop(response.id), response.payload)
            return ""
        if response.code == Code.OK:
            self._note_pace(now, sent)
            self._deliver(now, sent, response.payload)
            return ""
        if response.code in _NOT_DONE:
            self._retry_later(now, sent.calls, lambda: error_of(response))
            if response.payload != OVER_RATE:
                return sent.address
            # The server works, and only wants fewer calls.
            self._is_over_rate, self._paused_until = True, now + _OVER_RATE_PAUSE_S
            return ""
        if response.code == Code.OUTCOME_UNKNOWN and sent.calls[0].op in _REPEATED:
            # The gateway has crashed, or lost its leader. Another one can be asked, or this one once it is back. If it
            # has used up the time of the attempt, that counts as a silence, so the next attempt gets longer.
            is_slow = now >= sent.ends - _ATTEMPT_GRACE_S
            for call in sent.calls:
                call.may_be_applied = True
                call.silences += is_slow
            if sent.calls[0].op in _HARMLESS:
                # Repeating such a call does no harm, so its error should not say that the outcome is in doubt.
                why = response.message.removesuffix(IN_DOUBT)
                self._retry_later(now, sent.calls, lambda: Unreachable(why))
            else:
                self._retry_later(now, sent.calls, lambda: error_of(response))
            return sent.address
        if response.code == Code.SESSION_EXPIRED:
            self._session_expired(sent.calls)
            return ""
        for call in sent.calls:
            call.refuse(error_of(response))
        return ""

    def _take_sent(self, number: int) -> _Sent | None:
        """Remove and return a request in flight; None if there is no such request."""
        sent = self._sent.pop(number, None) or self._watches.pop(number, None)
        if sent is not None:
            op = sent.calls[0].op
            if op in _BATCHED:
                self._under_way -= len(sent.calls)
                self._bytes_under_way[op] -= sent.size
            elif op == ATTESTED:
                self._attested -= 1
            self._sizes[sent.address] -= sent.size
        return sent

    def _deliver(self, now: float, sent: _Sent, payload: bytes) -> None:
        """Give each call of a successful request its own outcome, which may be a failure or "send it again"."""
        self._refusals = 0
        try:
            values = decode_values(sent.calls, payload)
        except (WireError, ValueError) as error:
            for call in sent.calls:
                call.give_up(f"the answer of {sent.address} cannot be decoded: {error}")
            return
        not_now: list[Call] = []
        for call, value in zip(sent.calls, values, strict=True):
            if call.promise.done():
                continue
            if type(value) is bytes or _is_result(call, value):  # The first test only saves a function call.
                call.promise.set_result(value)
            elif isinstance(value, Failure):
                call.fail(RequestFailed(value.why))
            elif value == NOT_NOW:
                not_now.append(call)
            else:  # The marker says that this client has acknowledged the sequence already.
                call.give_up(f"{sent.address} no longer has the answer to this command")
        if not_now and not_now[0].op in _READS:
            # The response had no room for these values. The server is not overloaded, so no pause is needed.
            self._retry(not_now)
        elif not_now:
            too_many = "this client is over the server's --rate-limit, or too many of its results are unacknowledged"
            self._retry_later(now, not_now, lambda: Overloaded(too_many))

    def _deliver_late(self, now: float, sent: _Sent, payload: bytes) -> None:
        """Deliver the results in a late answer.  Errors are left to the later attempt."""
        self._note_pace(now, sent)
        with suppress(WireError, ValueError):
            for call, value in zip(sent.calls, decode_values(sent.calls, payload), strict=True):
                if not call.promise.done() and _is_result(call, value):
                    call.promise.set_result(value)

    def _note_pace(self, now: float, sent: _Sent) -> None:
        if sent.calls[0].op in _IN_ATTEMPTS:
            self.pace_s = max(min(now - sent.started, _PACE_MAX_S), self.pace_s * _PACE_KEPT)

    def _session_expired(self, calls: Sequence[Call]) -> None:
        """Queue the commands for the next session, or fail those that may have been applied (rule 6)."""
        if calls[0].session is self.session:
            self.session = None
        for call in calls:
            if call.may_be_applied:
                why = (
                    "the session expired while the command was being retried, so the command may or may not be applied"
                )
                call.fail(SessionExpired(why))
            else:
                call.session = None
        self._queue_first(calls)

    # --- trying again, and giving up ----------------------------------------------------------------------------------

    def lost(self, address: str, why: str) -> None:
        """The connection to a server is gone. Queue its calls again where that is safe, and fail the others."""
        self._retry_sent(address, lambda _: True)
        for number in [number for number, sent in self._late.items() if sent.address == address]:
            del self._late[number]
        # The requests that `_retry_sent` has left must not be sent twice.
        for number, sent in (self._sent | self._watches).items():
            if sent.address == address:
                self._take_sent(number)
                for call in sent.calls:
                    call.give_up(f"{address}: {why} before the answer came")

    def leave(self, now: float, address: str) -> None:
        """Requeue this server's overdue calls, because the client has learned that the server does not lead.

        A request that was sent to it as the leader is overdue STALL_S after it was sent, because a deposed leader may
        never answer. Any other request also gets the time that a slow link needs.
        """
        self._retry_sent(address, lambda sent: now - (sent.started if sent.to_leader else sent.due) > STALL_S)

    def expire(self, now: float, why_unsent: str) -> set[str]:
        """End the calls whose deadline is over; `why_unsent` says why nothing could be sent, as far as is known.

        Returns the servers that let a deadline or an attempt pass.
        """
        if self.has_queued:
            self._expire_queued(now, why_unsent)
        silent: set[str] = set()
        watches = {}
        # Only the watches whose attempt is over are looked at, and only when there can be any.
        if now >= self._watches_end:
            watches = {number: sent for number, sent in self._watches.items() if sent.ends <= now}
            self._watches_end = min((sent.ends for sent in self._watches.values() if sent.ends > now), default=inf)
        for number, sent in (self._sent | watches).items():
            over = [call for call in sent.calls if call.deadline <= now]
            for call in over:
                call.give_up(f"no answer from {sent.address} in time")
            if sent.ends <= now:  # The attempt is over, but its calls may have time for another.
                self._take_sent(number)
                self._late[number] = sent
                for call in sent.calls:
                    call.silences += 1
                self._retry(sent.calls)
            # Before `due`, the request may still be on its way, so the server is not to blame for a short timeout.
            if sent.due <= now and (sent.ends <= now or over):
                silent.add(sent.address)
        for number, sent in list(self._late.items()):
            if all(call.promise.done() for call in sent.calls):
                del self._late[number]
        return silent

    def _expire_queued(self, now: float, why_unsent: str) -> None:
        """Fail the queued calls that are past their deadline, each with the most telling error that is known."""
        for queue in self._all_queues:
            over = [call for call in queue if call.deadline <= now]
            if not over:
                continue
            kept = [call for call in queue if call.deadline > now]
            queue.clear()
            queue.extend(kept)
            for call in over:
                cause = call.last_error
                if not cause and call.op == SESSION_COMMANDS:
                    cause = self.session_error
                call.refuse(_copy(cause) if cause else Unreachable(why_unsent))

    def end(self, why: ClientError) -> None:
        """End all calls: the client is closed, or no server lets it in."""
        for address in {sent.address for sent in (self._sent | self._watches).values()}:
            self.lost(address, str(why))
        for queue in self._all_queues:
            for call in queue:
                call.refuse(_copy(why))
            queue.clear()

    def _retry_sent(self, address: str, is_over: Callable[[_Sent], bool]) -> None:
        """Queue again what a server has not answered, where that does no harm."""
        again: list[Call] = []
        for number, sent in (self._sent | self._watches).items():
            if sent.address == address and sent.calls[0].op in _REPEATED and is_over(sent):
                self._take_sent(number)
                self._late[number] = sent
                again += sent.calls
        self._retry(again)

    def _retry(self, calls: Sequence[Call]) -> None:
        """Queue calls again that may have been carried out."""
        for call in reversed(calls):
            call.may_be_applied = True
            if not call.promise.done():
                self._queue_of(call).appendleft(call)

    def _retry_later(self, now: float, calls: Sequence[Call], error: Callable[[], ClientError]) -> None:
        """Queue calls again that were refused. Refusals at the same time share one pause."""
        if now >= self._paused_until:
            self._refusals += 1
            self._paused_until = now + self.pause(self._refusals)
        for call in calls:
            if call.deadline - now <= _ANSWER_MARGIN_S:
                # Another attempt would probably time out, and turn this clear refusal into an unknown outcome.
                call.refuse(error())
            else:
                call.last_error = error()
        self._queue_first(calls)

    def _queue_first(self, calls: Sequence[Call]) -> None:
        """Put unfinished calls of one kind back at the front of their queue."""
        self._queue_of(calls[0]).extendleft(call for call in reversed(calls) if not call.promise.done())

    def _queue_of(self, call: Call) -> deque[Call]:
        return self._queues.get(call.op, self._questions)


def _copy(error: ClientError) -> ClientError:
    """The same error for another caller, with a traceback of its own."""
    return type(error)(str(error))
