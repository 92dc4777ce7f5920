"""The messages that the events actor handles beside gossip's: from clients, and from the reconciler."""

from __future__ import annotations

from msgspec import Struct

from transport.wire import message

# The fields of a message that forbids unknown ones are the arguments of an operation
# (actors/gateway/operations/operations.py): clients know their names and defaults.


@message("events.watch", retry=False)
class WatchEvents(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the events after a cursor, and waits until there are some; answered with Json, an `EventPage`.

    recent: whether a client without a cursor gets the events that are kept, or only new ones.
    """

    cursor: str = ""
    wait_s: float = 0.0
    recent: bool = False


@message("events.follow_query", retry=False)
class FollowQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the replies to a query of this server after a cursor, and waits until there are some.

    Answered with Json, an `EventPage`, or {"ok": False, "reason"} for an unknown query.
    """

    query: int
    cursor: str = ""
    wait_s: float = 0.0


@message("events.status")
class EventsStatusRequest(Struct, frozen=True):
    """Asks for this server's event handlers and their counters; answered with Json."""


@message("reconciler.decided")
class ConfigurationDecision(Struct, frozen=True):
    """Tells of a change of the Raft configuration that was made, or that is due and was refused.

    what: the kind of the change, as in raft's `Configure`, or `refused`.
    """

    what: str
    id: str
    name: str
    address: str
    reason: str
