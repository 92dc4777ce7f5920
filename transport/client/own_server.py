"""Decides whether a client uses the server on its own host, and when it probes that server.

That server is only a short cut. After it has failed a request, calls go to the leader until it answers a probe. So a
server that is dead, paused or cut off delays only the calls that were already sent.

There are three routes to the server: own_reads.py, stale_reads.py and the Unix socket of local_route.py. Each has its
own `CircuitBreaker`, because the routes fail separately. For example, a client that cannot open the local socket can
still read through the port, and stale reads still work without a leader.
"""

from math import inf
from typing import Final

from transport.client.connection import ClientLink
from transport.client.servers import KnownServers
from transport.protocol import Code

PATIENCE_S: Final = 0.1
"""How long the server may take, beyond the trip of a linearizable read."""
PROBE_S: Final = 1.0
"""How often a server that is left out is tried."""
CALLERS_FAULTS: Final = (Code.REFUSED, Code.SESSION_EXPIRED)
"""A missing right or an expired session is not the server's fault."""


def choose_own_server(servers: KnownServers, current: str) -> tuple[str, ClientLink | None]:
    """Choose among the servers on this host. current: the address that was chosen last, which is preferred to others.

    Returns the address for reads through the port, or "" if they should take the usual way. It also returns the link to
    the server whose local socket is to be used, or None if this host has no server.
    """
    here = {link.address: link for link in servers.on_this_host()}
    first = next(iter(here), "")
    if not servers.followers:
        return "", here.get(first)  # With only one voter, the port is no short cut.
    # The leader comes first, because its copy is the newest.
    address = next((address for address in (servers.leader, current) if address in here), first)
    return address, here.get(address)


class CircuitBreaker:
    """A circuit breaker for one route. Callers read `is_usable` directly, which saves a call for each request."""

    def __init__(self, *, is_usable: bool = True, probe_at: float = 0.0) -> None:
        self.is_usable, self.probe_at = is_usable, probe_at
        """Whether calls may take the route, and when the next probe is due while they may not."""

    def worked(self) -> None:
        """Use the route, because the server has answered."""
        self.is_usable = True

    def failed(self) -> None:
        """Stop using the route. The next probe is due `PROBE_S` after the previous probe."""
        self.is_usable = False

    def timed_out(self, now: float) -> None:
        """Stop using the route, but probe it at once, because the server may only have been slow."""
        self.is_usable, self.probe_at = False, now

    def refused(self, now: float) -> None:
        """Stop using the route, and give the server time to recover before the next probe."""
        self.is_usable, self.probe_at = False, now + PROBE_S

    def give_up(self) -> None:
        """Stop probing, because the server does not offer this route."""
        self.is_usable, self.probe_at = False, inf

    def take_probe(self, now: float) -> bool:
        """Return whether a probe is due. If it is, the caller has to send it."""
        is_due = self.probe_at <= now
        if is_due:
            self.probe_at = now + PROBE_S
        return is_due
