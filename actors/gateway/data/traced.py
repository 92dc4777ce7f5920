"""The gateway's core with spans, for a server that traces: one for each parent of a request, until its answer."""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from actors.gateway.data.messages import Forward
from actors.gateway.data.requests import OK, READ, AnswerClient, ClientCall, Effect, GatewayCore, PeerCall, ToGateway
from transport.protocol import SESSION_OPEN, Code, Request
from transport.telemetry.spans import as_parents, begin, fail
from transport.telemetry.tracing import Parents, chosen

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from actors.gateway.admission.request_limits import GatewayLimits
    from actors.runtime.actor import Sender

FORWARDED_BYTES_MAX: Final = 1 << 20
FORWARDED_MAX: Final = 256
"""Traced requests in one frame, which has to hold the bytes of their parents too."""


class TracedCore(GatewayCore):
    """A core that records spans for its events and effects.  server: this server's name."""

    def __init__(self, server: str, limits: GatewayLimits, **arguments: Any) -> None:
        super().__init__(limits, **arguments)
        self._server = server
        self._spans: dict[Hashable, list[Span]] = {}
        """By a client's sender and id, or by another gateway's address, epoch and key."""
        self._closed: list[PeerCall] = []

    def request(self, now: float, sender: Sender, request: Request) -> None:
        """A request of a client that does not trace begins a trace.  Those of this server's own actors do not."""
        if request.op != SESSION_OPEN and (request.traces or sender.routing_id):
            name = "gateway read" if request.op == READ else "gateway write"
            self._begin((sender, request.id), name, request.traces or ("",))
        super().request(now, sender, request)

    def forward(self, now: float, sender: Sender, msg: Forward) -> None:
        """Go on with the traces of another gateway."""
        for key, parents in msg.traces:
            self._begin((sender.address, msg.epoch, key), "leader read" if msg.reads else "leader write", parents)
        super().forward(now, sender, msg)

    def flush(self, now: float) -> list[Effect]:
        """End the spans of what is answered, and add the parents to what is forwarded."""
        effects = super().flush(now)
        for index, effect in enumerate(effects):
            if isinstance(effect, AnswerClient):
                self._end((effect.sender, effect.response.id), effect.response.code)
            elif isinstance(effect, ToGateway):
                if isinstance(effect.message, Forward):
                    effects[index] = ToGateway(effect.address, self._with_parents(effect.message, effect.address))
                else:
                    for key, code, _ in effect.message.results:
                        self._end((effect.address, effect.message.epoch, key), code)
        for call in self._closed:
            for key in call.keys:
                self._end((call.sender.address, call.epoch, key), Code.TIMEOUT)
        self._closed.clear()
        return effects

    def _close(self, call: ClientCall | PeerCall) -> None:
        super()._close(call)
        if isinstance(call, PeerCall):
            self._closed.append(call)  # at its deadline it ends without an answer

    def _with_parents(self, msg: Forward, leader: str) -> Forward:
        traces, room = [], FORWARDED_BYTES_MAX
        for key, _ in msg.batch:
            call = self._by_key[key]
            if isinstance(call, ClientCall) and key == call.base:
                spans = [span for span in self._spans.get((call.sender, call.id), ()) if span.is_recording()]
                for span in spans:
                    span.add_event("forwarded", {"quorate.leader": leader})
                parents = as_parents(*spans)
                room -= sum(map(len, parents))
                if parents and room >= 0:
                    traces.append((key, parents))
        return replace(msg, traces=tuple(traces[:FORWARDED_MAX]))

    def _begin(self, key: Hashable, name: str, parents: Parents) -> None:
        attributes = {"quorate.server": self._server, "quorate.role": "leader" if self.leader.is_me else "follower"}
        self._spans[key] = [begin(name, parent, attributes) for parent in chosen(parents)]

    def _end(self, key: Hashable, code: str) -> None:
        for span in self._spans.pop(key, ()):
            if code != OK:
                fail(span, str(code))
            span.end()
