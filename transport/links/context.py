"""What the links of a server share: its settings, counts of dropped frames, and cuts made for tests."""

import logging
from collections import Counter
from collections.abc import Callable

from attrs import field, frozen

from transport.keys import Ring
from transport.limits import LinkLimits
from transport.telemetry.logs import Rate, logger


@frozen
class LinkConfig:
    """A server's addresses and keys.

    bind: where it listens.
    advertise: where others reach it; port 0 stands for the port that `bind` got.
    incarnation: counts the boots of this server id.
    ring: its keys; without them nothing is encrypted, and nobody is authenticated.
    is_for_own_user: without keys, it lets in only the user of this process and root.
    """

    bind: str
    advertise: str
    server_id: str
    incarnation: int
    ring: Ring | None = None
    limits: LinkLimits = field(factory=LinkLimits)
    is_for_own_user: bool = False


class Cuts:
    """Pretends that the network to some advertised addresses is cut, in one or both directions.

    Frames are discarded silently, as a network would do. The connections stay up, and incoming frames are still
    acknowledged. Only a local cluster and tests use this.
    """

    def __init__(self) -> None:
        self.inbound: set[str] = set()
        self.outbound: set[str] = set()

    def cut(self, address: str, *, inbound: bool, outbound: bool) -> None:
        """Set both directions for an address; False heals a direction."""
        for addresses, is_cut in ((self.inbound, inbound), (self.outbound, outbound)):
            if is_cut:
                addresses.add(address)
            else:
                addresses.discard(address)

    def heal(self) -> None:
        """Remove all cuts."""
        self.inbound.clear()
        self.outbound.clear()

    def __contains__(self, address: str) -> bool:
        return address in self.inbound or address in self.outbound


_log = logger("quorate.links")


class Drops:
    """Counts what is dropped, by reason, and logs one line per reason every `log_period_s` seconds.

    So a peer that sends garbage cannot fill the disk.
    """

    def __init__(self, clock: Callable[[], float], log_period_s: float = 30.0) -> None:
        self._counts: Counter[str] = Counter()
        self._rate = Rate(clock, 1, log_period_s)

    def count(self, reason: str, detail: object = "", *, level: int = logging.WARNING) -> None:
        """Count one dropped thing. `reason` is one of a small fixed set; `detail` is for people."""
        self._counts[reason] += 1
        missed = self._rate.take(reason)
        if missed is not None:
            _log.log(level, "dropped (%s, %d since the last such line): %s", reason, missed + 1, detail)

    def quietly(self, reason: str) -> None:
        """Count one dropped thing that is part of normal operation."""
        self._counts[reason] += 1

    def counts(self) -> dict[str, int]:
        """How many were dropped, by reason."""
        return dict(self._counts)
