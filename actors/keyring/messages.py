"""The messages about keys, between servers and from the gateway.

The messages that hold a secret are attrs classes, which can leave a field out of `repr`, because a Struct would print
it.

An `urgent` message does not wait behind others.  With `retry=False`, a message whose handler has crashed is not handed
to the restarted actor.  An `owed` message gets into a full mailbox too.
"""

import msgspec
from attrs import field, frozen

from transport.keys import Ring
from transport.wire import message


@message("keys.request", urgent=True)
class KeysRequest(msgspec.Struct, frozen=True):
    """Asks which keys a server has; answered with `KeysReport`."""


@message("keys.report", urgent=True)
class KeysReport(msgspec.Struct, frozen=True):
    """The keys of a server, by fingerprint; empty for a server without any.

    stage: "installed" while it accepts a new key too, "using" once it dials with that key, "settled" with one key.
    holds: the keys that the server accepts.  It dials with the first one.
    retired: the keys that it does not accept any more.
    applied: whether its sockets use these keys already.
    """

    stage: str = ""
    holds: list[str] = msgspec.field(default_factory=list)
    retired: list[str] = msgspec.field(default_factory=list)
    applied: bool = True


@message("keys.offer", urgent=True, retry=False)
@frozen
class KeysOffer:
    """Offers an encoded ring, secrets included.

    The receiver keeps its own ring if that is further along.  It answers with `KeysReport` once the result is on disk.
    """

    ring: bytes = field(repr=False)


@message("keys.list")
class KeysList(msgspec.Struct, frozen=True):
    """Asks for the keys of all members, for an operator; answered with Json."""

    timeout_s: float


@message("keys.step", retry=False)
@frozen
class KeysStep:
    """Takes one member to the next stage of a rotation, for an operator; answered with Json.

    member: the id of that member.
    stage: the stage that it is to reach.
    new: the text of the new key file.
    proof: an HMAC of these three fields, which shows that the operator has the cluster key and not only a client's.
    """

    member: str
    stage: str
    new: str = field(repr=False)
    proof: str = field(repr=False)
    timeout_s: float


@message("links.use_ring", urgent=True, owed=True)
class UseRing(msgspec.Struct, frozen=True):
    """Tells the links actor that the server's keys have changed.  It finds the new ones in the shared `Keyring`."""


def report_of(ring: Ring | None, *, applied: bool) -> KeysReport:
    """A server's keys as others may see them."""
    if ring is None:
        return KeysReport()
    return KeysReport(ring.stage.value, [key.fingerprint for key in ring.accepted], list(ring.retired), applied)
