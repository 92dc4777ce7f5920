"""Faults made on purpose, for tests and local clusters: the gateway's `fault.*` operations.

A server has them only if it was started with QUORATE_FAULT_HOOKS=1, as `cluster up` and the tests do.
"""

from collections.abc import Callable

from attrs import frozen

from actors.runtime.system import System
from transport.links.links import Links


@frozen
class LinkFaults:
    """Cuts links and crashes actors.  `links()` gives the present links, since a restart makes new ones."""

    system: System
    links: Callable[[], Links | None]

    def cut(self, address: str, *, inbound: bool, outbound: bool) -> None:
        """Drop all that comes from the server at `address`, all that goes there, or both."""
        if links := self.links():
            links.cut(address, inbound=inbound, outbound=outbound)

    def heal(self) -> None:
        """End all cuts."""
        if links := self.links():
            links.heal()

    def crash(self, name: str) -> None:
        """Crash an actor, as an error in its code would."""
        self.system.crash(name)
