"""The messages that the events actor handles beside gossip's: from clients, and from the reconciler."""

from __future__ import annotations

from msgspec import Struct

from transport.wire import message

# The fields of `WatchEvents` and `FollowQuery` are also the arguments of operations that clients call
# (actors/gateway/operations/operations.py).  So you cannot change their names or defaults without affecting clients.


@message("events.watch", retry=False)
class WatchEvents(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the events after a cursor, and waits until there are some; answered with Json, an `EventPage`.

    cursor: the cursor of the last page that the client has got, or "" at first.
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

    what: `add_standby`, `promote`, `demote`, `remove` or `update` for a change that was made, or else `refused`.
    id, name, address: those of the server that the change concerns.
    """

    what: str
    id: str
    name: str
    address: str
    reason: str
