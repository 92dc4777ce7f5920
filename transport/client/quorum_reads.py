"""Makes a lone linearizable read in one round trip, by asking the leader and enough followers at the same time.

A leader usually has to confirm with a majority that it still leads, before it answers a read. Here the client collects
that evidence itself: each server sends an attestation, and the leader also sends the value. If a majority is still in
the leader's term, no later leader was elected before the read began, so the value is up to date. transport/protocol.py
has the whole argument.

Only a read that comes alone goes this way, because the leader confirms many reads at once more cheaply. Reads on a slow
link do not go this way either, because `PATIENCE_S` would run out while the value is still on its way.

If the replies do not confirm the read, as with a paused follower or a deposed leader, it is sent the usual way, and so
are the reads of about the next `PAUSE_S`. If a request cannot even be sent, only this one read goes the usual way.
"""

from collections.abc import Sequence
from typing import Final

from attrs import define, field

from transport.client.requests import Call, PendingCalls
from transport.protocol import ATTESTED, Attestation, decode_attestation, is_confirmed
from transport.wire import WireError

PATIENCE_S: Final = 0.25
"""How long to wait for the servers' replies."""

PAUSE_S: Final = 1.0


class QuorumReads:
    """The lone reads of one client."""

    def __init__(self, calls: PendingCalls) -> None:
        self._calls = calls
        self._pause_until = 0.0
        self.confirmed = 0
        """How many reads were confirmed this way."""

    def begin(self, now: float, call: Call, leader: str, followers: Sequence[str]) -> bool:
        """Ask these servers, by their addresses. False means that the caller has to send the read the usual way.

        followers: just enough voters to make a majority with the leader. `_asks_quorum` in client.py chooses them.
        """
        # `pace_s` is how long the client's recent requests took.
        if now < self._pause_until or call.deadline <= now or self._calls.pace_s > PATIENCE_S / 2:
            return False
        ends = min(call.deadline, now + PATIENCE_S)
        read = _QuorumRead(self, call, 1 + len(followers), ends + PAUSE_S)
        for address in (leader, *followers):
            # Each server gets a call of its own, whose promise reports to `read`.
            asked = Call(ATTESTED, call.body, ends, _AnswerPromise(read), call.for_store, traces=call.traces)
            if not self._calls.send_to(now, address, [asked]):
                read.outstanding = 0  # the answers to what was sent are ignored
                return False
        return True

    def give_up(self, read: _QuorumRead) -> None:
        """Fall back to an ordinary read: the servers' replies have not confirmed this one."""
        self._pause_until = read.pause_until
        self._calls.add(read.call)


@define(eq=False)
class _QuorumRead:
    """One query in flight.

    outstanding: how many servers have yet to answer. It is set to 0 once the read is decided, so that later answers are
    ignored.
    pause_until: until when reads go the usual way if this one fails.
    leader, value: the attestation and the answer of the server that leads in the highest term.
    """

    reads: QuorumReads
    call: Call
    outstanding: int
    pause_until: float
    attestations: list[Attestation] = field(factory=list)
    leader: Attestation | None = None
    value: bytes = b""

    def heard(self, answer: bytes | None) -> None:
        """One of the servers has answered, or will not (None)."""
        if not self.outstanding:
            return
        self.outstanding -= 1
        if answer is not None:
            self._weigh(answer)
        if self.leader is not None and is_confirmed(self.leader, self.attestations):
            self.outstanding = 0
            self.reads.confirmed += 1
            if not self.call.promise.done():
                self.call.promise.set_result(self.value)
        elif not self.outstanding:
            self.reads.give_up(self)

    def _weigh(self, answer: bytes) -> None:
        try:
            attestation, value = decode_attestation(answer)
        except WireError:
            return
        self.attestations.append(attestation)
        # Only a leader's attestation lists the voters.
        if attestation.voters and (self.leader is None or attestation.term > self.leader.term):
            self.leader, self.value = attestation, value


@define(eq=False)
class _AnswerPromise:
    """The promise of one server's answer."""

    read: _QuorumRead
    is_done: bool = False

    def done(self) -> bool:
        return self.is_done

    def set_result(self, result: bytes, /) -> None:
        self.is_done = True
        self.read.heard(result)

    def set_exception(self, exception: BaseException, /) -> None:
        self.is_done = True
        self.read.heard(None)
