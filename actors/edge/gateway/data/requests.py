"""Routes the reads and writes of clients: it decides which server is asked, what is retried, and what clients are told.

`GatewayCore` is a pure core. The gateway actor (actors/edge/gateway/actor.py) passes it each event together with the
time, and calls `flush` at the end of its turn to get the messages that it has to send.

Each command or query travels with a number, `key`, by which its answer finds the request again. It has nothing to do
with the keys of the store. For example, a follower's gateway gets a put, gives it the key 41, and sends it to the
leader in a `Forward`. The leader's gateway makes a `PeerCall` of that, and proposes the put to Raft under a key of its
own. When Raft has applied the put, the result goes back under the key 41, and the follower answers.

1. Every request is answered once, at the latest one tick after its deadline.  If thousands reach their deadlines
   together, a turn ends only `ends_per_turn` of them, and other actors have a turn before the next ones.
2. Commands go to this server's Raft if it leads, and otherwise in one hop to the leader's gateway.  Queries go to this
   server's Raft, which checks with the leader itself.  Only if that fails do they go to the leader's gateway.
3. What was certainly not applied is sent again until the deadline, after a pause or once a leader is known.  A command
   with an unknown outcome is sent again only if it belongs to a session, which applies it once (storage/sessions.py).
   Otherwise the client is told "outcome_unknown".
4. Only a few long reads, such as lists, run at a time.  A client with many unread answers gets no large answer, and is
   told to read the others first.
5. Only a few large writes are under way at a time, and the others queue in the window (write_window.py). A write that
   is sent again does not queue again.
6. Each attempt has new keys for its commands.  So an answer to an earlier attempt finds no request, and is dropped.
7. A forwarded command of a client's session is answered by the leader, or by this server's Raft if that applies it
   first.  A follower may know that an entry is committed before the leader says so, and then answers one round trip
   sooner.  While that happens, it sets `may_wait`, and the leader sends its own results only with the next tick.
   This saves both servers a message for each command.

A client's request is a `ClientCall` (actors/edge/gateway/admission/calls.py), which collects the answers and makes the
response. `request` puts it into `_ready`, and `flush` sends it off, which begins an attempt. When `results` has an
answer for each of its commands, `_end_attempt` either answers the client or parks the call in `_waiting` for a retry.
The gateway's timer ticks every 50 ms while requests are open.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, ClassVar, Final

from msgspec import Struct

from actors.edge.gateway.admission.budget import Slots
from actors.edge.gateway.admission.calls import (
    OK,
    SMALL_ANSWER_BYTES,
    UNREAD,
    ClientCall,
    ClientCalls,
    Phase,
    RequestKind,
    no_frame_for,
    timeout_s,
)
from actors.edge.gateway.admission.fair_queue import FairQueue
from actors.edge.gateway.data.messages import Forward, Forwarded, LocalRequest
from actors.edge.gateway.data.write_window import SMALL_WRITE_BYTES, WriteWindow
from actors.raft.core.messages import APPLIED_HERE, ExpectForwarded, LeaderChanged, Propose, RaftResults, Read
from storage.envelope import is_long_read
from transport.limits import PAYLOAD_BYTES_MAX
from transport.protocol import (
    LINEARIZABLE,
    Code,
    Request,
    Response,
    numbers_of,
)

if TYPE_CHECKING:
    from actors.edge.gateway.admission.request_limits import GatewayLimits
    from actors.runtime.actor import Sender


_BYTES_PER_COMMAND: Final = 16
"""What a command costs in a frame besides itself: its key and lengths."""

# Every request meets these, and a member of an enum is slow to look up.
_LOCAL, _FORWARDED = Phase.LOCAL, Phase.FORWARDED

_Result = tuple[int, str, bytes]  # key, code, result


class AnswerClient(Struct, frozen=True):
    """Answer a client."""

    sender: Sender
    response: Response


class ToRaft(Struct, frozen=True):
    """Send to this server's Raft."""

    message: Propose | Read | ExpectForwarded


class ToGateway(Struct, frozen=True):
    """Send to another server's gateway."""

    address: str
    message: Forward | Forwarded


Effect = AnswerClient | ToRaft | ToGateway


class PeerCall:
    """The commands or queries that another gateway forwarded in one frame.  They are tried once."""

    give_up_at: ClassVar[float | None] = None
    """Always None.  It exists so that `tick` can treat both kinds of calls alike."""
    base = 0
    """This gateway's key for the first command or query."""
    outstanding = 0
    """How many of its commands or queries have no answer yet."""

    def __init__(self, sender: Sender, msg: Forward, now: float, limits: GatewayLimits) -> None:
        self.sender = sender
        self.epoch = msg.epoch
        self.may_wait = msg.may_wait
        self.keys = [key for key, _ in msg.batch]
        """The other gateway's keys; ours count up from `base` in the same order."""
        self.sent = [command for _, command in msg.batch]
        self.count = len(self.sent)
        self.size = sum(map(len, self.sent))
        self.deadline = now + timeout_s(msg.timeout_ms, limits)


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

    An incarnation lasts from a start of the actor to its next restart.  Answers that were meant for an earlier one may
    still arrive, and `epoch` and `first_key` keep them from matching a request of this one.

    epoch: the boot count of this server.
    first_key: higher than every key of earlier incarnations in this process.
    is_full(sender): whether a client has so many unread answers that it gets only small ones.
    """

    def __init__(
        self,
        limits: GatewayLimits,
        *,
        epoch: int,
        first_key: int,
        is_full: Callable[[Sender], bool] = lambda _: False,
        calls: ClientCalls | None = None,
    ) -> None:
        self.calls = calls or ClientCalls(limits)
        self.stats = self.calls.stats
        self._limits = limits
        self._is_full = is_full
        self._long_reads = LongReads(limits.long_reads_max)
        self._window = WriteWindow(limits.write_window_bytes, limits.write_hold_s)
        self._epoch = epoch
        self._next_key = first_key
        self._by_key: dict[int, ClientCall | PeerCall] = {}
        """The request of each command or query whose present attempt has no answer yet."""
        self.open: dict[ClientCall | PeerCall, bytes | str] = {}
        """Requests without an answer, and their clients."""
        self._is_first = False
        """Whether this server's Raft has answered the latest forwarded request before the leader."""
        self._answered_here: set[int] = set()
        """The keys that this server's Raft has answered first.  The leader's answers to them are not counted as late.
        """
        self._ready: list[ClientCall] = []
        """The requests that the next flush sends."""
        self._waiting: dict[ClientCall, None] = {}
        """The requests that wait for a leader or for `_retry_at`, in the order in which they came."""
        self._pending = Slots()
        """Counts each client's open commands and queries.  `_pending_bytes` counts their bytes."""
        self._pending_bytes = Slots()
        self.leader = LeaderChanged(term=0, leader="", address="", is_me=False, ready=False)
        """What Raft last said about who leads."""
        self._pause_s = limits.retry_min_s
        self._retry_at = 0.0
        self.has_more = False
        """Whether the last `tick` may have left overdue requests.  The actor then calls `tick` again in its next turn.
        """
        self._proposals: list[tuple[int, bytes]] = []
        """The keys and commands that the next flush sends to Raft.  `_queries` has the reads, with their consistency.
        """
        self._forwarders: tuple[str, ...] = ()
        """The servers that have forwarded some of `_proposals`."""
        self._queries: list[tuple[int, bytes, str]] = []
        self._effects: list[Effect] = []
        """Answers and forwards for the next flush."""
        self._peer_results: dict[tuple[str, int], list[_Result]] = {}
        """Results for other gateways, by address and epoch."""
        self._held_results: list[tuple[PeerCall, _Result]] = []
        """The results for other gateways that wait for the next tick (rule 7)."""
        self._watermark = (0, 0)
        """The applied index, and the age in milliseconds, of the state that gave the latest results."""
        self._settling_s = 2 * limits.tick_s
        """How long to wait for answers of a server or an actor that is gone: some may be in the mailbox already."""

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
        call = self.calls.begin(now, sender, request, is_leader=self.leader.is_me)
        if isinstance(call, Response):
            self._effects.append(AnswerClient(sender, call))
        elif not self._admit(call):
            self.stats.refused += 1
            call.abandon(Code.OVERLOADED)
            self._effects.append(AnswerClient(sender, self.calls.end(now, call, self._watermark, self._is_full)))
        # While any write waits in the window, a small one has to be checked too, because it may be behind that one.
        elif not call.reads and (call.size > SMALL_WRITE_BYTES or self._window.queues):
            call.is_ordered = isinstance(request, LocalRequest) and request.is_ordered
            self._queue_write(call)
        else:
            call.is_long = call.reads and is_long_read(call.commands[0])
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
            if sender.server not in self._forwarders:
                self._forwarders += (sender.server,)

    def results(self, now: float, msg: RaftResults) -> None:
        """This server's Raft answers."""
        self._watermark = (msg.applied, msg.age_ms)
        for key, code, result in msg.batch:
            call = self._by_key.pop(key, None)
            if call is None:
                # Under rule 7 a command has two answers, and the second of those does not count as late.
                if code != APPLIED_HERE and key not in self._answered_here:
                    self.stats.late_answers += 1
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
                # This server's Raft has applied a forwarded command before the leader's answer came (rule 7).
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
        """The gateway of the leader answers.  With another epoch, the answer is for an earlier run of this server."""
        if msg.epoch == self._epoch:
            self.results(now, RaftResults(msg.results, msg.applied, msg.age_ms))
        else:
            self.stats.late_answers += len(msg.results)

    def refused(self, now: float, keys: Iterable[int], code: str) -> None:
        """A message of the last flush could not be sent: Raft's mailbox was full, or there is no link to the leader.

        keys: those of the commands or queries in that message.  Each is treated as if it had been answered with `code`.
        """
        self.results(now, RaftResults([(key, code, b"") for key in keys], *self._watermark))

    def leader_changed(self, now: float, msg: LeaderChanged) -> None:
        """Raft says who leads.  A new leader gets the waiting requests, and the forwarded ones that may be repeated.

        Other requests at a former leader get `grace_s` more, since only its answer can tell their outcome.
        """
        self.leader = msg
        for call in [*self._sent_calls()]:
            # Queries and the commands of sessions can safely go to the new leader too (rule 3).
            may_move = call.phase is Phase.FORWARDED and call.kind not in (RequestKind.RAW, RequestKind.RESTORE)
            # If the leader that has the request is back, its answer is awaited until the deadline again.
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
        # This looks at every open request in every tick, so the test is written out to save a function call for each.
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
            effects.append(ToRaft(Propose(self._proposals, self._forwarders)))
            self._proposals, self._forwarders = [], ()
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
                # A request that has ended or is overdue must not be sent, and the next tick ends an overdue one.  It
                # can get here if the machine has slept, and news of a leader then comes before that tick.
                continue
            if leader.is_me:
                is_local = True
            elif not call.reads:
                is_local = False
            elif call.consistency != LINEARIZABLE:
                is_local = True  # This server's own copy answers it.
            else:
                is_local = leader.leader != "" and not call.is_retry  # rule 2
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
        # This server's Raft looks out for the commands, in order to answer them before the leader does (rule 7).
        # Only clients of Quorate's own port, which have a `routing_id`, get this.  Those of etcd's API come in crowds,
        # and letting a follower commit early costs the leader a message for each entry.
        expected = [_expected(call) for call in calls if call.kind is RequestKind.SESSION and call.sender.routing_id]
        may_wait = self._is_first and len(expected) == len(calls)
        for batch in batches:
            self._effects.append(ToGateway(address, Forward(self._epoch, reads, batch, timeout_ms, may_wait=may_wait)))
        if expected:
            self._effects.append(ToRaft(ExpectForwarded(expected)))

    def _with_keys(self, call: ClientCall | PeerCall) -> list[tuple[int, bytes]]:
        """Begin an attempt: give each of its commands a new key in `_by_key`, and return the (key, command) pairs."""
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
        """Keep a request for the next retry. All waiting requests share one pause, which doubles each time."""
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
        # `prepare_retry` sets `is_retry`.  It returns False if a retry could apply a command twice, or would not help.
        if not call.failures or now >= call.deadline or not call.prepare_retry():
            self._finish(now, call)
            return
        self.stats.retried += 1
        if call.reads and not was_retry:  # This server's Raft could not answer it, so ask the leader at once.
            self._ready.append(call)
        else:
            self._wait(now, call)

    def _give_up_attempt(self, now: float, call: ClientCall) -> None:
        """Stop waiting for the answers to an attempt, and try again if that is safe."""
        self._drop_keys(call)
        call.abandon(Code.OUTCOME_UNKNOWN)
        self._end_attempt(now, call)

    def _expire(self, now: float, call: ClientCall) -> None:
        """Answer a request whose deadline has come. Its outcome is unknown only if an attempt is under way."""
        if call.phase is Phase.WAITING:
            self._waiting.pop(call, None)
            # A request that has waited in one of this gateway's queues was held up by load, and not for want of a
            # leader.
            is_queued = self._long_reads.is_waiting(call) or (self.leader.leader and self._window.is_waiting(call))
            call.abandon(Code.OVERLOADED if is_queued else Code.NO_LEADER)
        else:
            self._drop_keys(call)
            call.abandon(Code.OUTCOME_UNKNOWN)
        if call.is_long:
            self._end_long_read(call)
        self._finish(now, call)

    def _finish(self, now: float, call: ClientCall) -> None:
        self._effects.append(AnswerClient(call.sender, self.calls.end(now, call, self._watermark, self._is_full)))
        if call.is_in_window:
            self._window.end(call)
        self._close(call)

    def _results_for(self, call: PeerCall) -> list[_Result]:
        """The list of results that the next flush sends to this call's gateway.  The caller appends to it."""
        return self._peer_results.setdefault((call.sender.address, call.epoch), [])

    # --- limits -----------------------------------------------------------------------------------------------------

    def _admit(self, call: ClientCall | PeerCall) -> bool:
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


def _expected(call: ClientCall) -> tuple[int, bytes, int, int]:
    """What Raft needs to recognize a forwarded request in the log, and to answer it (rule 7).

    That is its key, its session, the number of its first command within that session, and how many commands it has.
    """
    # The first byte is the envelope, which marks the rest as a session's commands.
    numbers = numbers_of(memoryview(call.commands[0])[1:])
    return call.base, numbers.session, numbers.first, call.count


def _frames_of(results: list[_Result]) -> Iterator[list[_Result]]:
    """Split results for another gateway into parts that fit into one frame each.

    A result that is too large even for a frame of its own is replaced by an error that says so.
    """
    part: list[_Result] = []
    size = 0
    for key, code, result in results:
        cost = len(result) + _BYTES_PER_COMMAND
        if cost > PAYLOAD_BYTES_MAX:
            code, result = Code.FAILED, no_frame_for(len(result)).encode()
            cost = len(result) + _BYTES_PER_COMMAND
        if size + cost > PAYLOAD_BYTES_MAX:
            yield part
            part, size = [], 0
        part.append((key, code, result))
        size += cost
    yield part
