"""The messages that the reconciler handles and sends.

The reconciler is the actor that keeps Raft's list of servers in line with gossip's members, while its server leads. On
every server, it also remembers which members have announced a stop.
"""

from msgspec import Struct

from actors.gossip.member import GossipMember
from transport.wire import message


@message("reconciler.status", urgent=True)
class ReconcilerStatusRequest(Struct, frozen=True):
    """Asks why each server is a voter, a standby or outside Raft; answered with `Json` {server id: reason}."""


@message("reconciler.remove", urgent=True)
class RemoveServer(Struct, frozen=True, forbid_unknown_fields=True):
    """Removes a server from the Raft configuration for an operator; answered with `Json` {"ok", "reason"}.

    The fields are the arguments of the operation raft.remove, so clients know their names.
    """

    name: str = ""


@message("reconciler.admission", urgent=True)
class ReadinessRequest(Struct, frozen=True):
    """Asks what this server waits for before it is ready (readiness.py); answered with `Json`, "" for nothing."""


@message("reconciler.stop_notice", urgent=True)
class StopNotice(Struct, frozen=True):
    """Tells all members that the sender is stopping.

    `incarnation` is a counter in gossip that rises at each start, so the notice does not apply to the next run.
    """

    id: str
    incarnation: int


@message("reconciler.who_stops", urgent=True)
class WhoStops(Struct, frozen=True):
    """Asks which of these members are stopping; answered with `Json` [server id]."""

    members: list[GossipMember]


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
