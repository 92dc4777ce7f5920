"""Events and replies as clients get them: plain data with stable keys."""

from base64 import b64encode
from typing import Any, Final

from actors.gossip.messages import EventHeard, QueryDone, QueryHeard, QueryReplied
from actors.reconciler.messages import ConfigurationDecision

EventJson = dict[str, Any]

RESTART: Final = "restart"


def restart_json() -> EventJson:
    """The first event after a restart of the events actor."""
    return {"event": RESTART, "reason": "the server restarted its event stream, so some events may have been lost"}


def json_of(told: ConfigurationDecision | EventHeard | QueryHeard | QueryReplied | QueryDone) -> EventJson:
    """Convert a message to the entry that clients get.

    The first three kinds go into the stream of events, and have the key "event".  They are a change of Raft's
    configuration, a user event, and a query that this server has heard.  The other two go into the stream of replies to
    a query that this server has started, and have the key "type".
    """
    match told:
        case ConfigurationDecision(what, member_id, name, address, reason):
            member = {"id": member_id, "name": name, "address": address, "tags": {}}
            return {"event": f"raft-{what.replace('_', '-')}", "member": member, "reason": reason}
        case EventHeard(event):
            fields = {"name": event.name, "ltime": event.ltime, "coalesce": event.coalesce}
            return {"event": "user", **fields, **_payload(event.payload)}
        case QueryHeard(query, origin):
            fields = {"name": query.name, "ltime": query.ltime, "from": origin}
            return {"event": "query", **fields, **_payload(query.payload)}
        case QueryReplied(is_ack=True):
            return {"type": "ack", "from": told.member}
        case QueryReplied():
            return {"type": "answer", "from": told.member, "error": told.error, **_payload(told.payload)}
        case QueryDone():
            return {"type": "done", "missing": told.missing}


def _payload(payload: bytes) -> EventJson:
    """JSON cannot hold bytes, so a payload becomes the field `payload` if it is UTF-8, or else `payload_base64`."""
    try:
        return {"payload": payload.decode()}
    except UnicodeDecodeError:
        return {"payload_base64": b64encode(payload).decode()}
