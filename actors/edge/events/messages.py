"""The messages that the events actor gets from clients."""

from msgspec import Struct

from transport.wire import message

# The fields of `WatchEvents` and `FollowQuery` are also the arguments of operations that clients call
# (actors/edge/gateway/operations/operations.py). So you cannot change their names or defaults without affecting
# clients.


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
