"""Records spans of OpenTelemetry for reads and writes.  A server that traces uses these two subclasses.

A request may hold the calls of several traces, and names a W3C traceparent for each. It gets one span for each parent,
which lasts until its answer. `TracedCalls` records these spans at the server that the client asks. `TracedCore` passes
them on as parents when it forwards a request, and records the leader's spans at the other end.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from actors.edge.gateway.admission.calls import OK, READ, ClientCall, ClientCalls
from actors.edge.gateway.data.messages import Forward
from actors.edge.gateway.data.requests import Effect, GatewayCore, PeerCall, ToGateway
from transport.protocol import SESSION_OPEN, Code, Request, Response
from transport.telemetry.spans import as_parents, begin, fail
from transport.telemetry.tracing import Parents, chosen

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from actors.edge.gateway.admission.request_limits import GatewayLimits
    from actors.runtime.actor import Sender

FORWARDED_BYTES_MAX: Final = 1 << 20
"""The most bytes of parents that are added to one frame for the leader."""
FORWARDED_MAX: Final = 256
"""The most requests in one such frame that take their parents along."""


class TracedCalls(ClientCalls):
    """Records a span for each request of a client.  server: this server's name."""

    def __init__(self, server: str, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._server = server

    def begin(self, now: float, sender: Sender, request: Request, *, is_leader: bool) -> ClientCall | Response:
        """Begin the spans of a request.

        A request without a parent starts a new trace if it has come by Quorate's own port, which its `routing_id`
        shows.  One from this server's own actors does not.  Opening a session is never traced.
        """
        spans: Sequence[Span] = ()
        if request.op != SESSION_OPEN and (request.traces or sender.routing_id):
            name = "gateway read" if request.op == READ else "gateway write"
            # The parent "" starts a new trace.
            spans = _begin(name, request.traces or ("",), self._server, is_leader=is_leader)
        call = super().begin(now, sender, request, is_leader=is_leader)
        if isinstance(call, Response):
            _end(spans, call.code)
        else:
            call.spans = spans
        return call

    def end(
        self, now: float, call: ClientCall, watermark: tuple[int, int], is_full: Callable[[Sender], bool]
    ) -> Response:
        """End the call's spans with its response."""
        response = super().end(now, call, watermark, is_full)
        _end(call.spans, response.code)
        return response


class TracedCore(GatewayCore):
    """A core that carries traces from one gateway to the next.  server: this server's name."""

    def __init__(self, server: str, limits: GatewayLimits, **arguments: Any) -> None:
        super().__init__(limits, **arguments)
        self._server = server
        self._spans: dict[Hashable, list[Span]] = {}
        """The open spans of forwarded requests, by the other gateway's address, its epoch and the request's first key.
        """
        self._closed: list[PeerCall] = []
        """The forwarded frames that have ended since the last flush."""

    def forward(self, now: float, sender: Sender, msg: Forward) -> None:
        """Go on with the traces of another gateway."""
        for key, parents in msg.traces:
            name = "leader read" if msg.reads else "leader write"
            self._spans[sender.address, msg.epoch, key] = _begin(
                name, parents, self._server, is_leader=self.leader.is_me
            )
        super().forward(now, sender, msg)

    def flush(self, now: float) -> list[Effect]:
        """End the spans of what is answered, and add the parents to what is forwarded."""
        effects = super().flush(now)
        for index, effect in enumerate(effects):
            if isinstance(effect, ToGateway):
                if isinstance(effect.message, Forward):
                    effects[index] = ToGateway(effect.address, self._with_parents(effect.message, effect.address))
                else:
                    for key, code, _ in effect.message.results:
                        _end(self._spans.pop((effect.address, effect.message.epoch, key), ()), code)
        # The spans of answered requests have ended above.  Those that are left of a closed frame count as timed out.
        for call in self._closed:
            for key in call.keys:
                _end(self._spans.pop((call.sender.address, call.epoch, key), ()), Code.TIMEOUT)
        self._closed.clear()
        return effects

    def _close(self, call: ClientCall | PeerCall) -> None:
        super()._close(call)
        if isinstance(call, PeerCall):
            self._closed.append(call)

    def _with_parents(self, msg: Forward, leader: str) -> Forward:
        """Add the parents of each request to a frame for the leader, under the key of the request's first command."""
        traces, room = [], FORWARDED_BYTES_MAX
        for key, _ in msg.batch:
            call = self._by_key[key]
            if isinstance(call, ClientCall) and key == call.base:
                spans = [span for span in call.spans if span.is_recording()]
                for span in spans:
                    span.add_event("forwarded", {"quorate.leader": leader})
                parents = as_parents(*spans)
                room -= sum(map(len, parents))
                if parents and room >= 0:
                    traces.append((key, parents))
        return replace(msg, traces=tuple(traces[:FORWARDED_MAX]))


def _begin(name: str, parents: Parents, server: str, *, is_leader: bool) -> list[Span]:
    """Begin a span under each sampled parent.  If none is sampled, `chosen` keeps only the first parent."""
    attributes = {"quorate.server": server, "quorate.role": "leader" if is_leader else "follower"}
    return [begin(name, parent, attributes) for parent in chosen(parents)]


def _end(spans: Sequence[Span], code: str) -> None:
    for span in spans:
        if code != OK:
            fail(span, str(code))
        span.end()
