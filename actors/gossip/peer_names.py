"""Remembers the last DNS answer for each peer's name, and decides when to look the name up again.

All addresses of a peer's name are kept. Servers that are founding a cluster need an answer from each address
(bootstrap.py), and members of an existing cluster invite each address (second_cluster.py). Both call `refresh` again
and again, and only that starts a lookup. So a name that nobody needs is not looked up.
"""

from math import inf
from typing import TYPE_CHECKING

from msgspec import Struct

from actors.gossip.messages import LookUp
from transport.address import parse_address

if TYPE_CHECKING:
    from actors.gossip.context import GossipState

NAMES_MAX = 512


class Lookup(Struct):
    """What is known of one peer."""

    addresses: tuple[str, ...] = ()
    """The last answer.  It outlasts a failure of DNS."""
    as_of: float = -inf
    """When that answer was asked for; infinity for a peer that is an address itself."""
    error: str = ""
    """Why the last lookup has failed, or "" if it has not."""
    asked_at: float = -inf
    """When the last lookup began, whatever its outcome."""
    is_under_way: bool = False
    first: tuple[str, ...] = ()
    """The first answer of this run. It may give members that had gone before this server could know them."""
    first_as_of: float = -inf
    """When the first answer was asked for."""


class PeerNames:
    """One server's lookups.  Each name has one under way at most, so a slow resolver is not flooded."""

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._lookups: dict[str, Lookup] = {}

    def get(self, peer: str) -> Lookup:
        """What is known of a peer, without a lookup. A peer that is an address resolves to itself."""
        if peer not in self._lookups:
            if len(self._lookups) >= NAMES_MAX:
                del self._lookups[min(self._lookups, key=lambda name: self._lookups[name].asked_at)]
            self._lookups[peer] = Lookup() if _is_name(peer) else Lookup((peer,), as_of=inf)
        return self._lookups[peer]

    def refresh(self, now: float, peer: str) -> Lookup:
        """Return what is known, and look the name up again if that is due."""
        lookup = self.get(peer)
        if lookup.as_of != inf and not lookup.is_under_way and now - lookup.asked_at >= self._shared.config.look_up_s:
            lookup.asked_at, lookup.is_under_way = now, True
            self._shared.out.append(LookUp(peer))
        return lookup

    def resolved(self, name: str, addresses: list[str], error: str) -> None:
        """Take the answer to a `LookUp` effect, which the gossip actor has carried out."""
        lookup = self.get(name)
        lookup.is_under_way = False
        lookup.error = "" if addresses else error or "no address"
        if addresses:
            lookup.addresses, lookup.as_of = tuple(sorted(addresses)), lookup.asked_at
            if not lookup.first:
                lookup.first, lookup.first_as_of = lookup.addresses, lookup.as_of


def _is_name(peer: str) -> bool:
    try:
        return parse_address(peer).is_name
    except ValueError:
        return False
