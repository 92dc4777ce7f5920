"""All network traffic of one server, with other servers and with clients, on its one address.

Messages between servers flow in one direction on each connection. A server sends on its own links (dialer.py), and
receives at its port (acceptor.py, listener.py), where it also answers clients. `Links` joins the two halves. Everything
runs on the event loop given to `open`, and sending never waits.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import zmq

from transport.address import Address, format_address, parse_address
from transport.keys import Ring
from transport.links.acceptor import Acceptor
from transport.links.context import Cuts, Drops, LinkConfig
from transport.links.dialer import Dialer
from transport.links.listener import OnFrames
from transport.links.port import check_free
from transport.wire import Stamp

__all__ = ["LinkConfig", "Links", "check_free"]


class Links:
    """A server's presence on the network.

    cluster_id(): returns the cluster's id, or "" if there is none yet. It is called for each frame.
    on_frames(arrived): gets the frames that were let in, as many as were read in one go.
    on_dead(address, reason): reports evidence that the process behind an address is gone.
    on_no_link(address, reason): reports why no link comes up, although the process may be alive.
    on_broken(address): reports that the connection for entries has ended, while the connection for heartbeats holds.
    clock(): monotonic seconds.
    """

    def __init__(
        self,
        zmq_ctx: zmq.SyncContext,
        config: LinkConfig,
        *,
        cluster_id: Callable[[], str],
        on_frames: OnFrames,
        on_dead: Callable[[str, str], None],
        on_no_link: Callable[[str, str], object],
        clock: Callable[[], float],
        on_broken: Callable[[str], object] = lambda address: None,
    ) -> None:
        self._config = config
        self._cluster_id = cluster_id
        self._drops = Drops(clock)
        self._cuts = Cuts()
        self._acceptor = Acceptor(zmq_ctx, config, drops=self._drops, cuts=self._cuts, on_frames=on_frames)
        self._dialer = Dialer(
            zmq_ctx,
            config,
            drops=self._drops,
            cuts=self._cuts,
            on_dead=on_dead,
            on_no_link=on_no_link,
            on_broken=on_broken,
            clock=clock,
        )
        self.send = self._dialer.send
        self.keep = self._dialer.keep
        self.look_elsewhere = self._dialer.look_elsewhere
        # The acceptor's methods take a client's routing id. They answer it, say whether it has too many answers unread,
        # name its host, and give it a ticket for this server's Unix socket.
        self.reply = self._acceptor.reply
        self.is_full = self._acceptor.is_full
        self.client_host = self._acceptor.client_host
        self.local_ticket = self._acceptor.local_ticket
        self._bound: Address | None = None
        self._advertised = config.advertise

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Take the address and start. Raises LinkError when that is impossible: in use, not ours, no right to it.

        A port that this process closed a moment ago may be waited for, half a second at most.
        """
        bound = self._acceptor.bind()
        advertise = parse_address(self._config.advertise)
        self._advertised = format_address(advertise.host, advertise.port or bound.port)
        config = self._config
        stamp = Stamp(config.server_id, config.incarnation, self._advertised, self._cluster_id)
        self._acceptor.open(loop, stamp, self._dialer.heard)
        self._dialer.open(loop, stamp)
        self._bound = bound

    def close(self, *, linger_ms: int = 0) -> None:
        """Stop; frames still under way have `linger_ms` to leave."""
        if self._bound is not None:
            self._bound = None
            self._dialer.close(linger_ms)
            self._acceptor.close(linger_ms)

    @property
    def bound_address(self) -> str:
        """Where this server listens, with the real port, or "" while closed."""
        return str(self._bound) if self._bound else ""

    @property
    def advertised_address(self) -> str:
        """Where others reach this server."""
        return self._advertised

    def use_ring(self, ring: Ring) -> None:
        """Accept and dial with these keys. Connections made with another key are cut, and made anew."""
        if self._bound is not None:
            self._acceptor.accept(ring.accepted)
            self._dialer.use(ring)

    def cut(self, address: str, *, inbound: bool, outbound: bool) -> None:
        """Fault hook: drop frames from (`inbound`) or to (`outbound`) the server advertised at `address`."""
        self._cuts.cut(address, inbound=inbound, outbound=outbound)

    def heal(self) -> None:
        """Fault hook: undo every cut."""
        self._cuts.heal()

    def why_down(self, address: str) -> str:
        """Why there is no link to `address`, in words, or "" if no reason is known."""
        return self._dialer.why_down(address)

    def stats(self) -> dict[str, Any]:
        """Counts since the start, what was dropped by reason, and the links as they are."""
        frames_out, bytes_to = self._dialer.totals()
        return {
            "bound": self.bound_address,
            "address": self._advertised,
            "secured": self._config.ring is not None,
            **self._acceptor.counts(),
            "unread_bytes": self._acceptor.unread_bytes(),
            "frames_out": frames_out,
            "bytes_out": bytes_to.total(),
            "bytes_out_to": dict(bytes_to),
            "dropped": self._drops.counts(),
            "cut": {"inbound": sorted(self._cuts.inbound), "outbound": sorted(self._cuts.outbound)},
            "links": self._dialer.links(),
        }
