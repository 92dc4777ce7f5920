"""Keeps the key-value store's requests away from a program's own state machine.

Bytes alone do not say what a request is for: `["delete", "ann"]` in MessagePack may be a program's own command. So
clients and the HTTP API say it, in `Request.for_store`. If that is None, the request is refused when it decodes as one
of the store's, but only where it cannot be meant for the program. That is so if it comes from the command line, or if
the state machine's class has `has_store = False`.
"""

from collections.abc import Callable
from contextlib import suppress

from attrs import frozen

from actors.edge.gateway.admission.permissions import parts_of
from storage.kv.messages.protocol import decode_command, decode_query, decode_result, get
from storage.kv.store import KeyValueStore
from storage.state_machine import StateMachine
from transport.frozen_texts import NOTHING_CHANGED
from transport.protocol import Request
from transport.util.decoding import UNDECODABLE


@frozen
class StoreFilter:
    """The filter of a server whose state machine has no store.

    app: the name of the state machine's class.
    is_declared: that class has `has_store = False`, which promises that none of its commands looks like the store's.
    """

    app: str
    is_declared: bool

    @property
    def why(self) -> str:
        """The answer to a refused request."""
        return (
            f"the cluster runs the state machine {self.app} instead of the key-value store, so it has no keys, locks "
            f"or leases. Check the address, or use the client's propose and read methods{NOTHING_CHANGED}"
        )

    def refuses(self, request: Request) -> bool:
        """Whether a request is for the store."""
        # Only the store has watches.
        if request.op == "watch":
            return True
        if request.for_store is not None:
            return request.for_store
        # Only the command line names a `user`.
        if not (request.user or self.is_declared):
            return False
        try:
            commands, queries = parts_of(request)
        except UNDECODABLE:
            return False  # the gateway says what is wrong with it
        return _any_decodes(decode_command, commands) or _any_decodes(decode_query, queries)


def filter_for(machine: StateMachine) -> StoreFilter | None:
    """The filter for a new state machine; None if it takes the store's commands."""
    declared = getattr(machine, "has_store", None)
    has_store = declared if isinstance(declared, bool) else _has_store(machine)
    return None if has_store else StoreFilter(type(machine).__name__, declared is False)


def _has_store(machine: StateMachine) -> bool:
    """Whether the machine is a store, has one as an attribute, or answers a get as a store would."""
    if any(isinstance(candidate, KeyValueStore) for candidate in (machine, *getattr(machine, "__dict__", {}).values())):
        return True
    try:
        decode_result(machine.read(get("quorate")))
    # A program's own `read` may do anything with a query that it does not know.
    except Exception, SystemExit:
        return False
    return True


def _any_decodes(decode: Callable[[bytes], object], parts: list[bytes]) -> bool:
    for part in parts:
        with suppress(*UNDECODABLE):
            decode(part)
            return True
    return False
