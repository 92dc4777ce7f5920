"""How many reads and writes a second each client may ask of this server.

What counts as one client depends on the port.  For HTTP and etcd's API it is a bearer token, or an IP address if the
server asks for no tokens.  At Quorate's own port it is a key file with limited rights, or otherwise a connection.

The limit does not count watches, operators' requests, other servers' requests, or renewals and revokes of leases.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from itertools import takewhile
from typing import Final

from storage.kv.messages.protocol import Limited
from transport.frozen_texts import NOTHING_CHANGED
from transport.protocol import RENEW_OR_REVOKE
from transport.util.decoding import prefix_of

CLIENTS_MAX: Final = 16_384
"""Beyond these, the client that was quiet for longest is forgotten, and begins with a full bucket."""

_EXEMPT_PREFIXES: Final = (*RENEW_OR_REVOKE, *(prefix_of(Limited) + start for start in RENEW_OR_REVOKE))
"""The byte prefixes of lease renewals and revokes, with and without their client's rights."""


class RateLimit:
    """A token bucket for each client.  It holds up to `per_s` tokens, gains as many each second, and a call takes one.

    why: the text of a refusal.  refused: how many requests were refused fully or partly, for the metrics.
    """

    def __init__(self, per_s: int, now: Callable[[], float]) -> None:
        self.why = f"this client has exceeded the server's --rate-limit of {per_s} per second{NOTHING_CHANGED}"
        self.refused = 0
        self._per_s = per_s
        self._now = now
        self._buckets: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()
        """For each client, how many calls it had left, and when."""

    def take(self, client: Hashable, calls: int = 1, *, whole: bool = False) -> int:
        """Take tokens for these calls, and return how many of the calls may be made now.

        whole: allow all or none.  One token is then enough, and the bucket may go below 0, because a batch that is
        larger than the bucket could otherwise never pass.
        """
        now = self._now()
        left, then = self._buckets.pop(client, (self._per_s, now))
        left = min(self._per_s, left + (now - then) * self._per_s)
        taken = 0 if left < 1 else calls if whole else min(calls, int(left))
        self._buckets[client] = left - taken, now
        if len(self._buckets) > CLIENTS_MAX:
            self._buckets.popitem(last=False)
        self.refused += taken < calls
        return taken

    def share(self, client: Hashable, calls: Sequence[bytes], *, whole: bool) -> range:
        """The positions of the commands or queries of one request that are carried out now.

        Renewals and revokes of leases are free, so that a busy client does not lose its locks.  If only a part of the
        request may pass, that part has to be contiguous, because a session numbers its commands in sequence.  It is the
        first run of free commands, with as many others around it as there are tokens.  For example, with one token,
        `[put, put, renew, put]` gives the positions 1 and 2.

        whole: the request cannot be split, so the range has all of its positions or none.
        """
        free = [call.startswith(_EXEMPT_PREFIXES) for call in calls]
        counted = free.count(False)
        taken = self.take(client, counted, whole=whole)
        # A request that cannot be split passes if it has a free command.
        if taken == counted or (whole and any(free)):
            return range(len(calls))
        first = free.index(True) if any(free) else 0
        run = len([*takewhile(bool, free[first:])])
        start = max(0, first - taken)
        return range(start, start + taken + run)
