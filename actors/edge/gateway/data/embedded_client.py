"""Sends requests to a server's gateway from within its process, and raises the same errors as a remote client.

The program that embeds the server uses it through `Node`.  So do actors that need the store, such as the compactor.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from actors.edge.gateway.data.messages import LocalRequest
from actors.runtime.actor import ActorDied, MailboxFull, Timeout
from transport.client.errors import OutcomeUnknown, Overloaded, error_of
from transport.frozen_texts import IN_DOUBT
from transport.protocol import Code, ForStore, Response, decode_payload, encode_payload
from transport.telemetry import tracing

if TYPE_CHECKING:
    from actors.runtime.actor import Ref

REQUEST_TIMEOUT_S: Final = 10.0
GATEWAY_GRACE_S: Final = 1.0
"""How much longer than its timeout a request waits.  A running gateway answers within the timeout, so this is for one
that is being restarted."""


class EmbeddedClient:
    """The requests of one node.  `gateway()` gives its gateway, and raises Unreachable when the node does not run."""

    def __init__(self, gateway: Callable[[], Ref]) -> None:
        self._gateway = gateway
        self._sent = 0
        """The number of requests so far, which is also the id of the latest one."""
        self._parents: Callable[[], tracing.Parents] = tuple
        """Returns the trace contexts of the calling code, which are empty without tracing."""
        if tracing.is_on():
            from transport.telemetry.spans import present

            self._parents = present

    async def send(self, op: str, payload: object, timeout_s: float | None) -> Any:
        """Send a request and wait for its answer, 10 s unless `timeout_s` says otherwise.  Raises ClientError."""
        gateway = self._gateway()
        self._sent += 1
        limit_s = REQUEST_TIMEOUT_S if timeout_s is None else timeout_s
        # A caller marks a command or query for the key-value store by the type `ForStore`.  The request carries that as
        # a flag, so that a server with a program's own state machine can refuse it.
        for_store = False
        if isinstance(payload, list) and type(payload[0]) is ForStore:
            for_store, payload = True, [bytes(payload[0]), *payload[1:]]
        encoded, timeout_ms = encode_payload(payload), int(limit_s * 1000)
        request = LocalRequest(self._sent, op, encoded, timeout_ms, self._parents(), "", for_store, is_ordered=True)
        try:
            response: Response = await gateway.ask(request, timeout_s=limit_s + GATEWAY_GRACE_S)
        except (MailboxFull, ActorDied, Timeout) as error:
            # A full mailbox has not taken the write.  After a crash or a timeout, it may have been applied.
            if op == "propose" and not isinstance(error, MailboxFull):
                raise OutcomeUnknown(f"{error}{IN_DOUBT}") from error
            raise Overloaded(str(error)) from error
        if response.code != Code.OK:
            failure = error_of(response)
            if failure.certainly_not_applied:
                # Such an error invites a retry, which is useless if the server has given up meanwhile.  In that case,
                # this call raises the server's reason instead.
                self._gateway()
            raise failure
        return decode_payload(response.payload)
