"""Clients' requests about data: which server is asked, what is sent again, and what the client is told.

`GatewayCore` is a pure core: events and the time go in, effects come out.

1. Every request is answered once, at the latest one tick after its deadline.  Thousands may reach theirs together: a
   turn ends `ends_per_turn` of them, and other actors have a turn before the next ones.
2. Commands go to this server's Raft if it leads, else in one hop to the leader's gateway.  Queries go to this server's
   Raft, which asks the leader itself; only if that fails, to the leader's gateway.
3. What was certainly not applied is sent again until the deadline, after a pause or once a leader is known.  A command
   with an unknown outcome is sent again only if it belongs to a session, which applies it once (storage/sessions.py).
   Otherwise the client is told "outcome_unknown".
4. Few long reads run at a time.  A client with many unread answers gets no large one: it is told to read them first.
5. Few large writes are on their way at a time (write_window.py).  A write keeps its room when it is sent again.
6. Each attempt has new keys for its commands.  So an answer to an earlier attempt finds no request, and is dropped.
7. A forwarded command of a client's session is answered by the leader, or by this server's Raft if that applies it
   first.  A follower that commits by itself does, one round trip sooner.  While it is first, the leader sends its
   results only with the next tick, which saves both servers a message for each command.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import islice
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec
from attrs import define
from msgspec import Struct
from msgspec.structs import replace

from actors.gateway.admission.budget import Slots
from actors.gateway.admission.fair_queue import FairQueue
from actors.gateway.data.histogram import Histogram
from actors.gateway.data.messages import Forward, Forwarded, LocalRequest
from actors.gateway.data.write_window import SMALL_WRITE_BYTES, WriteWindow
from actors.raft.core.messages import APPLIED_HERE, Expect, LeaderChanged, Propose, Read, Results
from storage.backup.staging import decode_step
from storage.envelope import (
    ENVELOPE_BYTES_MAX,
    EXPIRED,
    OPEN,
    OWNER_BYTES,
    RAW,
    RESTORE,
    SESSION,
    is_long_read,
    wrap_queries,
)
from transport.frozen_texts import NOTHING_CHANGED
from transport.limits import PAYLOAD_BYTES_MAX
from transport.protocol import (
    ATTESTED,
    LINEARIZABLE,
    LOCAL,
    NONCE_BYTES,
    NOT_NOW,
    OVER_RATE,
    RESTORE_STEP,
    SESSION_OPEN,
    SESSION_PROPOSE,
    STALE,
    Code,
    Request,
    Response,
    SessionCommands,
    decode_outcomes,
    encode_payload,
    numbers_of,
)
from transport.util.decoding import UNDECODABLE

if TYPE_CHECKING:
    from actors.gateway.admission.rate_limit import RateLimit
    from actors.gateway.admission.request_limits import GatewayLimits
    from actors.runtime.actor import Sender


PROPOSE: Final = "propose"
READ: Final = "read"

OK: Final = Code.OK.value
"""As a plain string, which is quicker to compare and to encode."""
NOT_LEADER: Final = "not_leader"
"""Between servers only: no client hears it."""

TRY_ELSEWHERE: Final = frozenset({NOT_LEADER, Code.NO_LEADER})
"""Certainly not applied; another server may do it, or this one later."""

NOT_APPLIED: Final = TRY_ELSEWHERE | {Code.OVERLOADED, Code.TOO_LARGE}
"""Certainly not applied."""

UNREAD: Final = "answers that were asked for before are not read yet: read them, then ask again"
"""Told to a client that reads slowly, instead of a large answer."""

SMALL_ANSWER_BYTES: Final = 4 << 10
"""Answers up to this size go to slow readers too: ZeroMQ keeps at most a thousand frames for a client."""

_NO_LEADER_TEXT: Final = "no leader answered in time"
_TEXTS: Final[dict[str, str]] = {
    Code.NO_LEADER: f"{_NO_LEADER_TEXT}{NOTHING_CHANGED}",
    Code.OVERLOADED: f"too many requests are in progress{NOTHING_CHANGED}, try again later",
    Code.TOO_LARGE: f"a command over 1 MiB needs a cluster at level 3: upgrade every server{NOTHING_CHANGED}",
    Code.SESSION_EXPIRED: "the session has expired, nothing was applied this time",
}

_BYTES_PER_COMMAND: Final = 16
"""What a command costs in a frame besides itself: its key and lengths."""

_Result = tuple[int, str, bytes]  # key, code, result

_decode_commands = msgspec.msgpack.Decoder(list[bytes]).decode
_SESSION_HEAD = encode_payload(SessionCommands(b"", 1, 1, []))[0]
"""The byte that says how many fields follow."""
_decode_session = msgspec.msgpack.Decoder(SessionCommands).decode
_decode_query = msgspec.msgpack.Decoder(tuple[bytes | list[bytes], str]).decode
_decode_nonce = msgspec.msgpack.Decoder(bytes).decode


class AnswerClient(Struct, frozen=True):
    """Answer a client."""

    sender: Sender
    response: Response


class ToRaft(Struct, frozen=True):
    """Send to this server's Raft."""

    message: Propose | Read | Expect


class ToGateway(Struct, frozen=True):
    """Send to another server's gateway."""

    address: str
    message: Forward | Forwarded


Effect = AnswerClient | ToRaft | ToGateway


@define
class GatewayStats:
    """Counters since the start of this incarnation of the gateway."""

    requests: int = 0
    forwards: int = 0
    """Frames from other gateways."""
    refused: int = 0
    """Requests turned away by a limit."""
    retried: int = 0
    unknown_outcomes: int = 0
    late_answers: int = 0
    """Answers to attempts that nobody waits for any more."""
    follower_answers: int = 0
    """Forwarded requests that this server applied before the leader's answer came."""


class Phase(Enum):
    """Where a client's request is."""

    WAITING = auto()
    """This gateway, until a leader is known, a pause is over or it leaves a queue."""
    LOCAL = auto()
    """This server's Raft."""
    FORWARDED = auto()
    """The leader's gateway."""


class RequestKind(Enum):
    """What a client asks for.  It decides how the answer is encoded."""

    RAW = auto()
    """Commands, each in an envelope of its own."""
    SESSION = auto()
    """Commands of a session, all in one envelope."""
    OPEN = auto()
    """A new session."""
    RESTORE = auto()
    """A step of a restore, which may be applied twice."""
    QUERY = auto()
    QUERIES = auto()
    """Several queries in one envelope."""


# Every request meets these, and a member of an enum is slow to look up.
_LOCAL, _FORWARDED, _RAW, _QUERY = Phase.LOCAL, Phase.FORWARDED, RequestKind.RAW, RequestKind.QUERY


def refusal(request_id: int, code: str, why: str = "") -> Response:
    """The answer to a request that failed.  Only servers use `not_leader`; a client is told `no_leader`."""
    code = Code.NO_LEADER if code == NOT_LEADER else code
    return Response(request_id, code, b"", why or _TEXTS.get(code, ""))


def _timeout_s(asked_ms: int, limits: GatewayLimits) -> float:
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
    is_in_window = False
    """Whether it is a write that goes through the WriteWindow."""
    is_ordered = False
    """Whether it must not overtake its sender's writes in the WriteWindow, although it came by no connection."""
    leader = ""
    """Id of the leader when the present attempt began."""
    target = ""
    """Address of the gateway that it was forwarded to."""
    give_up_at: float | None = None
    """When to stop waiting for a server that leads no more, or is gone."""
    base = 0
    """Key of the first command of the present attempt; the others' count up from it."""
    outstanding = 0
    """How many commands of the present attempt have no answer."""
    put_off: tuple[int, int] | None = None
    """How many of the client's commands or queries a rate limit has left out, before and after the others."""

    def __init__(self, sender: Sender, request: Request, now: float, limits: GatewayLimits) -> None:
        """Raises TooLargeError, or one of UNDECODABLE for a request that makes no sense."""
        self.sender = sender
        self.id = request.id
        self.began = now
        self.deadline = now + _timeout_s(request.timeout_ms, limits)
        self.kind, self.commands, self.parts, self.consistency = _PARSERS[request.op](request.payload)
        self.count = len(self.parts)
        self.size = len(request.payload)
        if self.count > limits.commands_per_request_max or self.size > limits.command_bytes_max:
            _check_sizes(self.kind, self.commands, self.parts, limits)
        self.reads = bool(self.consistency)
        self.is_long = self.reads and is_long_read(self.commands[0])
        """Whether it is a long read, of which only a few run at a time (LongReads)."""
        self.sent = self.commands
        """The commands of the present attempt."""
        self.positions: Sequence[int] = range(len(self.commands))
        """The position in `commands` of each one in `sent`."""
        self.results: dict[int, bytes] = {}
        """The results, by the position of their command."""
        self.failures: dict[int, str] = {}
        """Position -> code of each command whose last answer was no result."""

    def apply_rate_limit(self, rate: RateLimit) -> bool:
        """Leave out what is over the client's rate; False if that is everything."""
        share = rate.share(self.sender.client, self.parts, whole=self.kind is RequestKind.RAW)
        if 0 < len(share) < self.count:
            parts = self.parts[share.start : share.stop]
            if self.reads:
                envelope = wrap_queries(parts)
            else:
                batch = _decode_session(self.commands[0][1:])
                envelope = SESSION + encode_payload(replace(batch, first=batch.first + share.start, commands=parts))
            self.sent = self.commands = [envelope]
            self.put_off, self.count = (share.start, self.count - share.stop), len(share)
        return len(share) == self.count

    def _padded(self, outcomes: bytes, before: int, after: int) -> bytes:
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
        """The answer to the client.  watermark: applied index and age in ms of the state that answered a query."""
        if self.failures:
            return self._refusal()
        if self.kind is _RAW:
            results = [self.results[position][1:] for position in range(len(self.commands))]
            return Response(self.id, OK, encode_payload(results))
        result = self.results[0]
        if self.kind is _QUERY:
            return Response(self.id, OK, encode_payload([result, *watermark]))
        if self.kind is RequestKind.QUERIES:
            result = self._padded(result, *self.put_off) if self.put_off else result
            return Response(self.id, OK, encode_payload([msgspec.Raw(result), *watermark]))
        envelope, content = result[:1], result[1:]
        if envelope == SESSION:
            return Response(self.id, OK, self._padded(content, *self.put_off) if self.put_off else content)
        if envelope == OPEN:
            return Response(self.id, OK, encode_payload(content))
        if envelope == RESTORE:
            if content.isdigit():  # how many keys the commit has deleted
                return Response(self.id, OK, encode_payload(int(content)))
            why = f"{content.decode()}; nothing was restored"
            return refusal(self.id, Code.REFUSED, why) if content else Response(self.id, OK, encode_payload(None))
        if envelope != EXPIRED:
            return refusal(self.id, Code.BAD_REQUEST, content.decode(errors="replace"))
        if self.may_be_applied:
            why = "the session has expired: it may or may not have been applied before that"
            return refusal(self.id, Code.OUTCOME_UNKNOWN, why)
        return refusal(self.id, Code.SESSION_EXPIRED)

    def _refusal(self) -> Response:
        """The answer when some commands have no result."""
        codes = set(self.failures.values())
        if self.reads:
            code = codes.pop()
            if code == Code.OUTCOME_UNKNOWN or code in TRY_ELSEWHERE:
                return refusal(self.id, Code.NO_LEADER, _NO_LEADER_TEXT)
            return refusal(self.id, code, self.reason)
        applied = len(self.commands) - len(self.failures)
        if not applied and not self.may_be_applied:
            if codes <= NOT_APPLIED:
                return refusal(self.id, min(codes))
            if codes == {Code.FAILED}:
                return refusal(self.id, Code.FAILED, self.reason)
        many = f"; {applied} of the {len(self.commands)} commands sent together were" if len(self.commands) > 1 else ""
        return refusal(self.id, Code.OUTCOME_UNKNOWN, f"no answer from the leader: it may or may not be applied{many}")


_Parsed = tuple[RequestKind, Sequence[bytes], Sequence[bytes], str]
"""Commands or queries in their envelopes, the client's without them, and the consistency of a read, else ""."""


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
    if len(nonce) not in (NONCE_BYTES, NONCE_BYTES + OWNER_BYTES):
        raise ValueError(f"a session is opened with {NONCE_BYTES} random bytes, not {len(nonce)}")
    return RequestKind.OPEN, [OPEN + nonce], [nonce], ""


def _parse_restore(payload: bytes) -> _Parsed:
    decode_step(payload)
    return RequestKind.RESTORE, [RESTORE + payload], [payload], ""


def _parse_read(payload: bytes) -> _Parsed:
    asked, consistency = _decode_query(payload)
    if consistency not in (LINEARIZABLE, STALE, ATTESTED, LOCAL):
        raise ValueError(f"the consistency is {LINEARIZABLE}, {STALE}, {ATTESTED} or {LOCAL}, not {consistency!r}")
    if isinstance(asked, bytes):
        return _QUERY, [RAW + asked], [asked], consistency
    if consistency == ATTESTED:
        raise ValueError(f"an {ATTESTED} read is one query, not several")
    return RequestKind.QUERIES, [wrap_queries(asked)], asked, consistency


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
    largest, bytes_max = max(map(len, parts), default=0), limits.command_bytes_max
    if len(parts) > limits.commands_per_request_max:
        raise TooLargeError(
            f"{len(parts)} commands in one request are over the limit of {limits.commands_per_request_max}"
        )
    if largest > bytes_max:
        raise TooLargeError(f"a command of {largest} bytes is over the limit of {bytes_max}")
    if kind is RequestKind.SESSION and len(commands[0]) > bytes_max + ENVELOPE_BYTES_MAX:
        size = sum(map(len, parts))
        raise TooLargeError(f"{size} bytes of a session's commands in one request are over the limit of {bytes_max}")


class PeerCall:
    """The commands or queries that another gateway forwarded in one frame.  They are tried once."""

    give_up_at: ClassVar[float | None] = None
    base = 0
    outstanding = 0

    def __init__(self, sender: Sender, msg: Forward, now: float, limits: GatewayLimits) -> None:
        self.sender = sender
        self.epoch = msg.epoch
        self.may_wait = msg.may_wait
        self.keys = [key for key, _ in msg.batch]
        """The other gateway's keys; ours count up from `base` in the same order."""
        self.sent = [command for _, command in msg.batch]
        self.count = len(self.sent)
        self.size = sum(map(len, self.sent))
        self.deadline = now + _timeout_s(msg.timeout_ms, limits)


class LongReads:
    """Lets `at_once` long reads run at a time; the others wait, and their clients are served round-robin.

    A page of a thousand keys costs a server as much as hundreds of gets.  If Raft had all pages of a crowd at once, the
    gateway could no longer drop those whose clients have gone, or read too slowly.
    """

    def __init__(self, at_once: int) -> None:
        self._at_once = at_once
        self._running: set[ClientCall] = set()
        self._queues: FairQueue[bytes | str, ClientCall] = FairQueue()

    def begin(self, call: ClientCall) -> bool:
        """Whether the read may run now.  If not, it is queued until `end` returns it."""
        if call not in self._running:
            if len(self._running) >= self._at_once:
                self._queues.add(call.sender.client, call)
                return False
            self._running.add(call)
        return True

    def is_waiting(self, call: ClientCall) -> bool:
        """Whether the read is queued."""
        return self._queues.holds(call.sender.client, call)

    def end(self, call: ClientCall) -> ClientCall | None:
        """Finish a read that was answered or abandoned.  Returns the next one, which may run now."""
        if self.is_waiting(call):
            self._queues.remove(call.sender.client, call)
            self._queues.move_to_back(call.sender.client)
        if call not in self._running:
            return None
        self._running.remove(call)
        if not self._queues:
            return None
        following = self._queues.take_next()
        self._running.add(following)
        return following


class GatewayCore:
    """The requests of one incarnation of the gateway.

    epoch: the boot count of this server; first_key: higher than every key of earlier incarnations in this process;
    is_full(sender): whether a client has so many unread answers that it gets small ones alone.
    """

    def __init__(
        self,
        limits: GatewayLimits,
        *,
        epoch: int,
        first_key: int,
        is_full: Callable[[Sender], bool] = lambda _: False,
        rate: RateLimit | None = None,
    ) -> None:
        self.rate = rate
        self._limits = limits
        self._is_full = is_full
        self._long_reads = LongReads(limits.long_reads_max)
        self._window = WriteWindow(limits.write_window_bytes, limits.write_hold_s)
        self._epoch = epoch
        self._next_key = first_key
        self._by_key: dict[int, ClientCall | PeerCall] = {}
        self.open: dict[ClientCall | PeerCall, bytes | str] = {}
        """Requests without an answer, and their clients."""
        self._is_first = False
        """Whether this server's Raft has answered the latest forwarded request before the leader."""
        self._answered_here: set[int] = set()
        """Keys for which the leader's answer is still to come, and will not be late."""
        self._ready: list[ClientCall] = []
        self._waiting: dict[ClientCall, None] = {}
        self._pending = Slots()
        self._pending_bytes = Slots()
        self.leader = LeaderChanged(term=0, leader="", address="", is_me=False, ready=False)
        """What Raft last said about who leads."""
        self._pause_s = limits.retry_min_s
        self._retry_at = 0.0
        self.has_more = False
        """Whether more requests are to be given up than one turn may: the next `tick` goes on with them."""
        self._proposals: list[tuple[int, bytes]] = []
        self._queries: list[tuple[int, bytes, str]] = []
        self._effects: list[Effect] = []
        """Answers and forwards for the next flush."""
        self._peer_results: dict[tuple[str, int], list[_Result]] = {}
        """Results for other gateways, by address and epoch."""
        self._held_results: list[tuple[PeerCall, _Result]] = []
        """Those that wait for the next tick (rule 7)."""
        self._watermark = (0, 0)
        self._settling_s = 2 * limits.tick_s
        """How long to wait for answers of a server or an actor that is gone: some may be in the mailbox already."""
        self.stats = GatewayStats()
        self.writes = Histogram()
        self.reads = Histogram()

    @property
    def pending(self) -> int:
        """The number of commands and queries without an answer."""
        return self._pending.used

    @property
    def is_busy(self) -> bool:
        """Whether an answer is still to be sent, so that `tick` is needed."""
        return bool(self.open or self._held_results)

    # --- events -----------------------------------------------------------------------------------------------------

    def request(self, now: float, sender: Sender, request: Request) -> None:
        """A client proposes commands or asks a query."""
        self.stats.requests += 1
        try:
            call = ClientCall(sender, request, now, self._limits)
        except TooLargeError as error:
            self._refuse(sender, request.id, Code.TOO_LARGE, str(error))
            return
        except UNDECODABLE as error:
            self._refuse(sender, request.id, Code.BAD_REQUEST, f"a {request.op} request that does not decode: {error}")
            return
        if not call.commands:
            self._effects.append(AnswerClient(sender, call.response(self._watermark)))
        elif (
            self.rate
            and sender.routing_id
            and call.kind is not RequestKind.OPEN
            and not call.apply_rate_limit(self.rate)
        ):
            # Only clients of the links: HTTP and etcd's API count their own.
            self._effects.append(AnswerClient(sender, Response(request.id, Code.OVERLOADED, OVER_RATE, self.rate.why)))
        elif not self._admit(call):
            self._refuse(sender, request.id, Code.OVERLOADED)
        elif not call.reads and (call.size > SMALL_WRITE_BYTES or self._window.queues):
            call.is_ordered = isinstance(request, LocalRequest) and request.is_ordered
            self._queue_write(call)
        else:
            self._ready.append(call)

    def _queue_write(self, call: ClientCall) -> None:
        """A large write waits in the window, and so does a small one behind a write of its connection."""
        if call.size > SMALL_WRITE_BYTES or self._window.is_behind(call):
            call.is_in_window = True
            self._window.add(call)
        else:
            self._ready.append(call)

    def forward(self, now: float, sender: Sender, msg: Forward) -> None:
        """Another gateway takes this server for the leader.  If it is not, Raft answers `not_leader`."""
        self.stats.forwards += 1
        call = PeerCall(sender, msg, now, self._limits)
        if not call.count:
            return
        if not self._admit(call):
            self.stats.refused += call.count
            self._results_for(call).extend((key, Code.OVERLOADED, b"") for key in call.keys)
            return
        batch = self._with_keys(call)
        if msg.reads:
            self._queries.extend((key, query, LINEARIZABLE) for key, query in batch)
        else:
            self._proposals.extend(batch)

    def results(self, now: float, msg: Results) -> None:
        """This server's Raft answers."""
        self._watermark = (msg.applied, msg.age_ms)
        for key, code, result in msg.batch:
            call = self._by_key.pop(key, None)
            if call is None:
                self.stats.late_answers += code != APPLIED_HERE and key not in self._answered_here
                self._answered_here.discard(key)
            elif isinstance(call, PeerCall):
                answer = call.keys[key - call.base], code, result
                if call.may_wait and code == OK and len(result) <= SMALL_ANSWER_BYTES:
                    self._held_results.append((call, answer))
                else:
                    self._results_for(call).append(answer)
                call.outstanding -= 1
                if not call.outstanding:
                    self._close(call)
            else:
                if code == APPLIED_HERE:
                    self._note_answered_here(key)
                    code = OK
                elif call.phase is _FORWARDED:
                    self._is_first = False
                call.record(key, code, result)
                if not call.outstanding:
                    self._end_attempt(now, call)

    def _note_answered_here(self, key: int) -> None:
        self.stats.follower_answers += 1
        self._is_first = True
        if len(self._answered_here) >= self._limits.pending_max:
            self._answered_here.clear()  # The leader's answers were lost.
        self._answered_here.add(key)

    def forwarded(self, now: float, msg: Forwarded) -> None:
        """The gateway of the leader answers."""
        if msg.epoch == self._epoch:
            self.results(now, Results(msg.results, msg.applied, msg.age_ms))
        else:
            self.stats.late_answers += len(msg.results)

    def refused(self, now: float, keys: Iterable[int], code: str) -> None:
        """A message of the last flush could not be sent: Raft's mailbox was full, or there is no link to the leader."""
        self.results(now, Results([(key, code, b"") for key in keys], *self._watermark))

    def leader_changed(self, now: float, msg: LeaderChanged) -> None:
        """Raft says who leads.  A new leader gets the waiting requests, and the forwarded ones that may be repeated.

        Other requests at a former leader get `grace_s` more, since only its answer can tell their outcome.
        """
        self.leader = msg
        for call in [*self._sent_calls()]:
            may_move = call.phase is Phase.FORWARDED and call.kind not in (RequestKind.RAW, RequestKind.RESTORE)
            if call.leader == msg.leader:
                call.give_up_at = None
            elif msg.leader and may_move and now < call.deadline:
                self._give_up_attempt(now, call)
            else:
                call.give_up_at = now + self._limits.grace_s
        if msg.leader:
            self._pause_s = self._limits.retry_min_s
            self._resume()

    def server_gone(self, now: float, address: str) -> None:
        """Gossip says that a server has failed or left: it will not answer what was forwarded to it."""
        for call in self._sent_calls():
            if call.phase is Phase.FORWARDED and call.target == address:
                call.give_up_at = now + self._settling_s

    def raft_died(self, now: float) -> None:
        """This server's Raft actor died, and will not answer what it had."""
        for call in self._sent_calls():
            if call.phase is Phase.LOCAL:
                call.give_up_at = now + self._settling_s

    def finish(self, now: float, within_s: float) -> None:
        """The server stops: every request gets an earlier deadline."""
        for call in self.open:
            call.deadline = min(call.deadline, now + within_s)

    def tick(self, now: float) -> None:
        """End the requests that have reached their deadline, and retry those whose pause is over."""
        for asker, answer in self._held_results:
            self._results_for(asker).append(answer)
        self._held_results.clear()
        # It looks at every open request, so it calls no function for them.
        over = (
            call
            for call in self.open
            if now >= call.deadline or (call.give_up_at is not None and now >= call.give_up_at)
        )
        calls = [*islice(over, self._limits.ends_per_turn)]
        self.has_more = len(calls) == self._limits.ends_per_turn
        for call in calls:
            if isinstance(call, PeerCall):
                # The gateway that forwarded it has the same deadline, and waits no more.
                self._drop_keys(call)
                self._close(call)
            elif now >= call.deadline:
                self._expire(now, call)
            else:
                self._give_up_attempt(now, call)
        if self._waiting and self.leader.leader and now >= self._retry_at:
            self._resume()

    def flush(self, now: float) -> list[Effect]:
        """The effects of all events since the last flush."""
        if self._window.queues:
            self._ready.extend(self._window.take(now))
        if self._ready:
            self._dispatch(now)
        effects, self._effects = self._effects, []
        if self._proposals:
            effects.append(ToRaft(Propose(self._proposals)))
            self._proposals = []
        if self._queries:
            effects.append(ToRaft(Read(self._queries)))
            self._queries = []
        if self._peer_results:
            for (address, epoch), results in self._peer_results.items():
                for part in _frames_of(results):
                    effects.append(ToGateway(address, Forwarded(epoch, part, *self._watermark)))
            self._peer_results = {}
        return effects

    def _sent_calls(self) -> Iterator[ClientCall]:
        return (call for call in self.open if isinstance(call, ClientCall) and call.phase is not Phase.WAITING)

    # --- sending ----------------------------------------------------------------------------------------------------

    def _dispatch(self, now: float) -> None:
        """Send what is ready to this server's Raft, or to the leader's gateway."""
        leader = self.leader
        to_leader: dict[bool, list[ClientCall]] = {}
        for call in self._ready:
            if call not in self.open or now >= call.deadline:
                # The next tick ends it.  Sleep of the machine can make that tick come later than news of a leader.
                continue
            is_local = leader.is_me or (
                call.reads and (call.consistency != LINEARIZABLE or (leader.leader and not call.is_retry))
            )
            if not is_local and not leader.leader:
                self._wait(now, call)
                continue
            if call.is_long and not self._begin_long_read(now, call):
                continue
            call.leader = leader.leader
            call.phase = _LOCAL if is_local else _FORWARDED
            if not is_local:
                to_leader.setdefault(call.reads, []).append(call)
            elif call.reads:
                ((key, query),) = self._with_keys(call)
                self._queries.append((key, query, call.consistency))
            else:
                self._proposals.extend(self._with_keys(call))
        self._ready.clear()
        for reads, calls in to_leader.items():
            self._send_to_leader(now, calls, reads=reads)

    def _begin_long_read(self, now: float, call: ClientCall) -> bool:
        """Whether a long read may be sent now.  If not, it is queued, or refused because its client reads slowly."""
        if not self._is_full(call.sender):
            return self._long_reads.begin(call)
        self._end_long_read(call)
        call.abandon(Code.OVERLOADED)
        call.reason = UNREAD
        self._finish(now, call)
        return False

    def _end_long_read(self, call: ClientCall) -> None:
        following = self._long_reads.end(call)
        if following is not None:
            self._ready.append(following)

    def _send_to_leader(self, now: float, calls: Sequence[ClientCall], *, reads: bool) -> None:
        """Send commands, or queries, in as few frames as hold them."""
        address = self.leader.address
        batches: list[list[tuple[int, bytes]]] = []
        room = 0
        for call in calls:
            call.target = address
            for key, command in self._with_keys(call):
                if room <= 0:
                    batches.append([])
                    room = self._limits.forward_bytes_max
                batches[-1].append((key, command))
                room -= len(command) + _BYTES_PER_COMMAND
        timeout_ms = max(1, int((max(call.deadline for call in calls) - now) * 1000))
        # Not for etcd's API: its clients come in crowds, and early commits cost the leader a message for each entry.
        expected = [_expected(call) for call in calls if call.kind is RequestKind.SESSION and call.sender.routing_id]
        may_wait = self._is_first and len(expected) == len(calls)
        for batch in batches:
            self._effects.append(ToGateway(address, Forward(self._epoch, reads, batch, timeout_ms, may_wait=may_wait)))
        if expected:
            self._effects.append(ToRaft(Expect(expected)))

    def _with_keys(self, call: ClientCall | PeerCall) -> list[tuple[int, bytes]]:
        """The commands of an attempt that begins, each with a new key."""
        call.base = self._next_key
        call.outstanding = len(call.sent)
        batch = []
        for command in call.sent:
            self._by_key[self._next_key] = call
            batch.append((self._next_key, command))
            self._next_key += 1
        return batch

    def _drop_keys(self, call: ClientCall | PeerCall) -> None:
        for key in range(call.base, call.base + len(call.sent)):
            self._by_key.pop(key, None)

    def _wait(self, now: float, call: ClientCall) -> None:
        if now >= self._retry_at:
            self._retry_at = now + self._pause_s
            self._pause_s = min(2 * self._pause_s, self._limits.retry_max_s)
        self._waiting[call] = None

    def _resume(self) -> None:
        self._ready.extend(self._waiting)
        self._waiting.clear()

    # --- answering --------------------------------------------------------------------------------------------------

    def _end_attempt(self, now: float, call: ClientCall) -> None:
        """An attempt is over: answer the client, or try once more."""
        if call.is_long:
            self._end_long_read(call)
        was_retry = call.is_retry
        if not call.failures or now >= call.deadline or not call.prepare_retry():
            self._finish(now, call)
            return
        self.stats.retried += 1
        if call.reads and not was_retry:
            self._ready.append(call)
        else:
            self._wait(now, call)

    def _give_up_attempt(self, now: float, call: ClientCall) -> None:
        self._drop_keys(call)
        call.abandon(Code.OUTCOME_UNKNOWN)
        self._end_attempt(now, call)

    def _expire(self, now: float, call: ClientCall) -> None:
        if call.phase is Phase.WAITING:
            self._waiting.pop(call, None)
            is_queued = self._long_reads.is_waiting(call) or (self.leader.leader and self._window.is_waiting(call))
            call.abandon(Code.OVERLOADED if is_queued else Code.NO_LEADER)
        else:
            self._drop_keys(call)
            call.abandon(Code.OUTCOME_UNKNOWN)
        if call.is_long:
            self._end_long_read(call)
        self._finish(now, call)

    def _finish(self, now: float, call: ClientCall) -> None:
        response = call.response(self._watermark)
        if call.reads and len(response.payload) > SMALL_ANSWER_BYTES and self._is_full(call.sender):
            response = refusal(response.id, Code.OVERLOADED, UNREAD)
        if len(response.payload) > PAYLOAD_BYTES_MAX:
            response = refusal(response.id, Code.FAILED, _no_frame_for(len(response.payload)))
        if response.code == OK:
            (self.reads if call.reads else self.writes).add(now - call.began, call.count)
        elif response.code == Code.OUTCOME_UNKNOWN:
            self.stats.unknown_outcomes += 1
        self._effects.append(AnswerClient(call.sender, response))
        if call.is_in_window:
            self._window.end(call)
        self._close(call)

    def _results_for(self, call: PeerCall) -> list[_Result]:
        return self._peer_results.setdefault((call.sender.address, call.epoch), [])

    # --- limits -----------------------------------------------------------------------------------------------------

    def _admit(self, call: ClientCall | PeerCall) -> bool:
        """Take a request, if there is room for it."""
        client = call.sender.client
        if not self._pending.take(client, self._limits.pending_max, call.count):
            return False
        if not self._pending_bytes.take(client, self._limits.pending_bytes_max, call.size):
            self._pending.release(client, call.count)
            return False
        self.open[call] = client
        return True

    def _close(self, call: ClientCall | PeerCall) -> None:
        client = self.open.pop(call)
        self._pending.release(client, call.count)
        self._pending_bytes.release(client, call.size)

    def _refuse(self, sender: Sender, request_id: int, code: str, why: str = "") -> None:
        self.stats.refused += 1
        self._effects.append(AnswerClient(sender, refusal(request_id, code, why)))


def _expected(call: ClientCall) -> tuple[int, bytes, int, int]:
    numbers = numbers_of(memoryview(call.commands[0])[1:])
    return call.base, numbers.session, numbers.first, call.count


def _frames_of(results: list[_Result]) -> Iterator[list[_Result]]:
    """Split results for another gateway into parts that fit into one frame each."""
    part: list[_Result] = []
    size = 0
    for key, code, result in results:
        cost = len(result) + _BYTES_PER_COMMAND
        if cost > PAYLOAD_BYTES_MAX:
            code, result = Code.FAILED, _no_frame_for(len(result)).encode()
            cost = len(result) + _BYTES_PER_COMMAND
        if size + cost > PAYLOAD_BYTES_MAX:
            yield part
            part, size = [], 0
        part.append((key, code, result))
        size += cost
    yield part


def _no_frame_for(size: int) -> str:
    return f"it was done, but the answer has {size} bytes; the limit is {PAYLOAD_BYTES_MAX}"
