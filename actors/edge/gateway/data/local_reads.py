"""Admits and answers the reads of the local socket. The Raft actor runs this code, so they skip the gateway's mailbox.

These reads are admitted, counted and traced like any other request (actors/edge/gateway/admission/calls.py). But a read
is tried only once and has no timer, because its client waits only briefly and then asks the leader.

The local socket connects a server to the clients on its own host.
"""

from typing import TYPE_CHECKING

from actors.edge.gateway.admission.calls import is_short_read
from actors.raft.apply.applier import SHORT_KEYS
from actors.raft.core.messages import Read
from transport.protocol import AGE_UNKNOWN_MS, GATEWAY, LimitedRequest, Request, Response

if TYPE_CHECKING:
    from actors.edge.gateway.admission.calls import ClientCall, ClientCalls
    from actors.raft.apply.applier import Answer
    from actors.runtime.actor import Context, Sender


class SocketReads:
    """The open reads of the Raft actor, from its start to its next restart. A connection has one request at a time."""

    def __init__(self, context: Context, calls: ClientCalls) -> None:
        self._context = context
        self._calls = calls
        self._next_key = SHORT_KEYS
        """The keys count down from a very low number, by which Raft knows that the query is short.  They never meet the
        gateway's keys, which are positive, or those of a founder's restore, which count down from -1."""
        self.open: dict[int, ClientCall] = {}
        """The reads that Raft has not answered yet, by their key."""

    def take(self, msg: Request | LimitedRequest, sender: Sender, *, is_leader: bool) -> Read | None:
        """Return the query that Raft has to answer, or None if the request was refused or passed on."""
        calls, context, client = self._calls, self._context, sender
        # A client whose key file has limited rights is counted under that file's name, and not by its connection.
        if isinstance(msg, LimitedRequest):
            request, client = msg.request, calls.named(sender, msg)
        else:
            request = msg
        if not is_short_read(request):
            context.pass_on(GATEWAY, msg, sender)  # There it queues with the long reads of other clients.
            return None
        # `admit` checks the rights, and `begin` the sizes and the rate.  Each returns a `Response` if it refuses.
        admitted = calls.admit(msg)
        if isinstance(admitted, Request):
            call = calls.begin(context.boot_now(), client, admitted, is_leader=is_leader)
            if not isinstance(call, Response):
                self._next_key -= 1
                key = call.base = self._next_key
                self.open[key] = call
                return Read([(key, call.commands[0], call.consistency)])
            admitted = call
        context.reply(sender, admitted)
        return None

    def answer(self, answers: list[Answer], applied: int) -> list[Answer]:
        """Send the answers that belong to local reads, and return the others. applied: Raft's last applied index."""
        # A response's `watermark` leaves out the age of the state, because it takes a while to work out, and no client
        # asks the local socket for it.
        context, others, watermark = self._context, [], (applied, AGE_UNKNOWN_MS)
        for answer in answers:
            if call := self.open.pop(answer[0], None):
                call.record(*answer)
                context.reply(call.sender, self._calls.end(context.boot_now(), call, watermark, context.is_full))
            else:
                others.append(answer)
        return others
