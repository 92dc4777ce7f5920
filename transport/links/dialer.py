"""Manages a server's links to other servers: it makes them when needed, closes idle ones, and finds out why one fails.

When a link goes down, a plain TCP connect finds out why. If it is refused, the process is gone, and that is reported.
If a peer is heard while the link to it is down, it has just come back. It is dialled at once: ZeroMQ's back-off would
take longer.

During a rotation of the key, a peer that was off may know only one of the two keys. If it turns one away, the other is
tried at once. If it turns both away, they are tried alternately, ever more seldom.

There are up to two links to each server, one for each lane. If only the bulk link breaks, the network may be losing
large packets.

The dialer uses the key that the `Ring` prefers, and keeps the other key of a rotation as a spare. `Drops` counts and
logs failures by their reason. `Cuts` has the addresses that a test pretends are cut off. A link is DIALING until its
first handshake has succeeded, and then UP or DOWN.

The dialer reports to its owner through three callbacks:

- `on_dead(address, reason)`: there is evidence that the process at this address is gone.
- `on_no_link(address, reason)`: no link comes up for another reason, so the process may well be alive.
- `on_broken(address)`: the bulk link has broken while the urgent link holds.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from transport.address import Address, parse_address
from transport.address_choice import AddressChooser, probe_soon
from transport.descriptors import DescriptorsError, check_descriptors
from transport.errors import AddressError
from transport.frozen_texts import CONNECTION_REFUSED
from transport.host_names import Reached
from transport.keys import ClusterKey, Ring
from transport.links.context import Cuts, Drops, LinkConfig
from transport.links.link import HANDSHAKE_HOLDS, LinkState, PeerLink
from transport.links.sockets import make_dealer
from transport.telemetry.logs import logger
from transport.wire import OutgoingMessage, Stamp

_MONITORED: Final = int(zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED)
"""EVENT_HANDSHAKE_FAILED_PROTOCOL would let a damaged packet abort the process (sockets.py)."""


class HandshakeMonitor:
    """Calls `on_failed` once, at the first handshake of a dialling socket that fails. Close it before the socket.

    ZeroMQ would silently try the same key again, and only its monitor reports the failure. A monitor costs two more
    sockets, so a link has one only while there is another key to try, or while `_sees_refusal` examines it.
    """

    def __init__(self, socket: zmq.SyncSocket, loop: asyncio.AbstractEventLoop, on_failed: Callable[[], None]) -> None:
        self._socket = socket
        self._loop = loop
        self._on_failed = on_failed
        self._has_succeeded = False
        self._monitor = socket.get_monitor_socket(_MONITORED)
        loop.add_reader(self._monitor.fileno(), self._look)
        loop.call_soon(self._look)  # The descriptor signals only changes, and the first one may be past already.

    def close(self) -> None:
        """Stop monitoring."""
        if not self._monitor.closed:
            self._loop.remove_reader(self._monitor.fileno())
            self._socket.disable_monitor()
            self._monitor.close(0)

    def _look(self) -> None:
        while not self._monitor.closed and int(self._monitor.get(zmq.EVENTS)) & zmq.POLLIN:
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))["event"]
            if event == zmq.EVENT_DISCONNECTED and not self._has_succeeded:
                self.close()
                self._on_failed()
            self._has_succeeded = event == zmq.EVENT_HANDSHAKE_SUCCEEDED


_log = logger("quorate.links")

_PROBE_DELAYS_S = (0.0, 0.05, 0.2)
"""The pauses before the connects of a probe. It takes several, as a dying process may close its port last."""
_PROBE_TIMEOUT_S = 1.0
_SWEEPS_PER_IDLE = 4
_EVICTABLE_AFTER_S = 1.0
_LINK_DESCRIPTORS = 4
"""A socket, its connection, and during a rotation of the key the two ends of its monitor."""
_DOUBLINGS_MAX = 16
"""Bounds the backoff exponent: a peer may be away for weeks, which would overflow a float."""
_TURNED_AWAY = (
    "it answers, but no link comes up: it may have another key, or not be a Quorate server; check the key and the port"
)
_MUTE = "it answers, but no link comes up: it says nothing, so it is stalled or not a Quorate server; check the port"
_ONE_WAY = (
    "it reaches this server, but cannot be reached: check its --advertise, whether its --bind leads to loopback, and "
    "the firewall"
)
_LARGE_LOST = (
    "the connection for log entries broke while the connection for heartbeats still works, so large packets may be "
    "getting lost or damaged; if this happens again, check the MTU"
)
BROKEN_AFTER_S: Final = 0.5
"""A link for entries is reported as broken if the link for heartbeats outlives it by this time."""
_BOTH_END_S = 5.0
"""After the end of a process or host, both connections to it have ended within this time."""
_ONE_WAY_S = 1.0
"""Frames that keep arriving this long from an address without a link show a one-way connection."""

_Lane = tuple[str, bool]  # (address, urgent)


class Dialer:
    """All links of this server to others."""

    def __init__(
        self,
        ctx: zmq.SyncContext,
        config: LinkConfig,
        *,
        drops: Drops,
        cuts: Cuts,
        on_dead: Callable[[str, str], None],
        on_no_link: Callable[[str, str], object],
        on_broken: Callable[[str], object],
        clock: Callable[[], float],
    ) -> None:
        self._ctx = ctx
        self._ring = config.ring
        self._on_spare: set[str] = set()  # addresses where the used key was turned away
        self._refusals: Counter[str] = Counter()  # by address: failed handshakes since a link was last up
        self._resting: dict[str, asyncio.TimerHandle] = {}  # the next attempts where both keys were turned away
        self._limits = config.limits
        self._drops = drops
        self._cuts = cuts
        self._on_dead = on_dead
        self._on_no_link = on_no_link
        self._on_broken = on_broken
        self._clock = clock
        self._links: dict[_Lane, PeerLink] = {}
        self._tried: dict[str, set[Address]] = {}  # by name: addresses where no link came up, or another server was
        self._monitors: dict[_Lane, HandshakeMonitor] = {}  # during a rotation of the key
        self._down: dict[str, int] = {}  # address -> dials since it went down
        self._why: dict[str, str] = {}  # by address: why there is no link
        self._probes: dict[str, asyncio.Task[None]] = {}
        # These two keep the counts of closed links for `totals`.
        self._frames_closed = 0
        self._bytes_closed: Counter[str] = Counter()
        self._heard: dict[str, tuple[float, float]] = {}  # address without a link -> first and last time it was heard
        self._kept: frozenset[str] = frozenset()  # addresses whose bulk link stays open while it is idle
        self._is_open = False

    def open(self, loop: asyncio.AbstractEventLoop, stamp: Stamp) -> None:
        """Allow `send`, which dials."""
        self._loop = loop
        self._stamp = stamp
        self._is_open = True
        self._sweep_timer = loop.call_later(self._limits.idle_s / _SWEEPS_PER_IDLE, self._sweep)

    def close(self, linger_ms: int = 0) -> None:
        """Close every link; frames under way have `linger_ms` to leave."""
        self._is_open = False
        self._sweep_timer.cancel()
        for probe in self._probes.values():
            probe.cancel()
        self._probes.clear()
        self._forget_refusals()
        for lane in list(self._links):
            self._close_link(lane, linger_ms)

    def use(self, ring: Ring) -> None:
        """Dial with the keys of this ring from now on; links made with a key that is not the used one are made anew."""
        before, self._ring = self._ring, ring
        self._on_spare.clear()
        self._forget_refusals()
        for lane, link in list(self._links.items()):
            if before is None or before.used != ring.used or link.state is not LinkState.UP:
                self._close_link(lane)
                self._dial(*lane)

    def send(self, address: str, outgoing: OutgoingMessage, *, urgent: bool) -> bool:
        """Send a message to an actor of the server at `address`, dialling it first if there is no link.

        False when it is certainly not sent: no connection, a full window, too many links, a frame too large, one's own
        address. True promises nothing: the network may lose it. Never waits.
        """
        if address in self._cuts.outbound:
            self._drops.quietly("cut")
            return True  # as on a network that is cut: the sender does not learn it
        link = self._links.get((address, urgent)) or self._dial(address, urgent)
        return link is not None and link.send(outgoing)

    def heard(self, address: str) -> None:
        """The server at `address` has sent us something: if our link to it is down, it is time to dial again."""
        if address in self._down:
            now = self._clock()
            self._heard[address] = self._heard.get(address, (now, now))[0], now
            self._redial(address)

    def keep(self, addresses: Iterable[str]) -> None:
        """Keep idle bulk links open to just these addresses, because a new leader would need them at once."""
        self._kept = frozenset(addresses)
        for address in self._kept:
            if (address, False) not in self._links:
                self._dial(address, urgent=False)

    def look_elsewhere(self, address: str) -> None:
        """If `address` is a host name, try another of its IP addresses, because this one leads to the wrong server."""
        if parse_address(address).is_name:
            for lane in ((address, True), (address, False)):
                link = self._links.get(lane)
                if link is not None:
                    link.route.is_wrong()
                    self._close_link(lane)
                    self._dial(*lane)

    def why_down(self, address: str) -> str:
        """Why there is no link to `address`, as far as known, or ""."""
        return self._why.get(address, "")

    def links(self) -> list[dict[str, Any]]:
        """The statistics of each link."""
        return [{**link.stats(), "error": self.why_down(link.address)} for link in self._links.values()]

    def totals(self) -> tuple[int, Counter[str]]:
        """How many frames were sent since the start, and how many bytes to each actor. Closed links count too."""
        links = self._links.values()
        return (
            self._frames_closed + sum(link.frames for link in links),
            sum((Counter(link.bytes_to) for link in links), self._bytes_closed),
        )

    def _dial(self, address: str, urgent: bool) -> PeerLink | None:
        """Make a link and begin to connect it. Returns None if no link may be made."""
        route = self._route_to(address, urgent)
        if route is None:
            return None
        link = PeerLink(
            address,
            route,
            urgent=urgent,
            is_secured=self._ring is not None,
            stamp=self._stamp,
            limits=self._limits,
            drops=self._drops,
            clock=self._clock,
        )
        self._links[address, urgent] = link
        if self._ring is not None and self._ring.spare is not None:
            self._monitors[address, urgent] = HandshakeMonitor(
                route.socket, self._loop, lambda: self._turned_away(address)
            )
        link.open(self._on_change)
        self._loop.call_later(self._limits.dial_probe_s, self._probe_if_dialing, link)
        link.route.on_moved = lambda: self.look_elsewhere(address)
        # If the link is not up by then, it drops the frames that wait for it, but goes on trying to connect.
        self._loop.call_later(self._limits.hold_s, link.give_up)
        return link

    def _route_to(self, address: str, urgent: bool) -> AddressChooser | None:
        """A new socket in the object that connects it, or None if no link may be made."""
        if not self._is_open:
            return None
        if address == self._stamp.address:
            self._drops.quietly("to this server itself")
            return None
        try:
            target = parse_address(address)
        except AddressError as error:
            self._drops.count("bad address", error)
            return None
        if not self._make_room():
            self._drops.count("too many links", f"{self._limits.links_max} links are in use")
            return None
        try:
            check_descriptors(_LINK_DESCRIPTORS, "a link")
            socket = make_dealer(self._ctx, self._key_for(address), self._limits, urgent=urgent)
        except (DescriptorsError, zmq.ZMQError) as error:
            self._drops.count("no socket", f"{address}: {error}")
            return None
        return AddressChooser(socket, target, self._loop, tried=self._tried.setdefault(address, set()))

    def _key_for(self, address: str) -> ClusterKey | None:
        if self._ring is None:
            return None
        return (self._ring.spare if address in self._on_spare else None) or self._ring.used

    def _turned_away(self, address: str) -> None:
        """Try the other key: the peer does not know the one it was dialled with."""
        if self._is_up(address) or address in self._resting:
            return
        self._refusals[address] += 1
        # A round tries both keys. The first refusal of a round changes the key at once, and the second after a pause.
        rounds, is_first = divmod(self._refusals[address], 2)
        if is_first:
            self._change_key(address)
        else:
            wait_s = self._pause_s(rounds, self._limits.handshake_ms)
            self._resting[address] = self._loop.call_later(wait_s, self._change_key, address)

    def _change_key(self, address: str) -> None:
        """Switch between the used and the spare key for an address, unless a link has come up meanwhile."""
        self._resting.pop(address, None)
        if not self._is_up(address):
            self._on_spare ^= {address}
            for lane in ((address, True), (address, False)):
                if lane in self._links:
                    self._close_link(lane)
                    self._dial(*lane)

    def _forget_refusals(self) -> None:
        for timer in self._resting.values():
            timer.cancel()
        self._resting.clear()
        self._refusals.clear()

    def _make_room(self) -> bool:
        """Return whether another link may be made. At the limit, close the link that was used least recently."""
        if len(self._links) < self._limits.links_max:
            return True
        lane, link = min(self._links.items(), key=lambda item: item[1].last_used)
        if self._clock() - link.last_used < _EVICTABLE_AFTER_S:
            return False  # its last frames may not have left yet
        self._close_link(lane)
        return True

    def _close_link(self, lane: _Lane, linger_ms: int = 0) -> None:
        link = self._links.pop(lane)
        if lane in self._monitors:
            self._monitors.pop(lane).close()
        self._frames_closed += link.frames
        self._bytes_closed.update(link.bytes_to)
        link.close(linger_ms)
        if (link.address, not link.urgent) not in self._links:
            self._down.pop(link.address, None)
            self._why.pop(link.address, None)

    def _redial(self, address: str) -> None:
        """Replace the links to an address that are down, unless they were dialled too recently."""
        dials = self._down[address]
        wait_s = self._pause_s(dials, self._limits.reconnect_max_ms)
        if dials or self._is_up(address):
            # The peer was already there when the present attempt began, so give its handshake time to finish.
            wait_s = max(wait_s, HANDSHAKE_HOLDS * self._limits.hold_s)
        for lane in ((address, True), (address, False)):
            link = self._links.get(lane)
            if link and link.state is LinkState.DOWN and self._clock() - link.dialed_at >= wait_s:
                self._close_link(lane)
                self._down[address] = dials + 1
                self._dial(*lane)

    def _pause_s(self, attempts: int, max_ms: int) -> float:
        return min(self._limits.redial_s * (1 << min(attempts, _DOUBLINGS_MAX)), max_ms / 1000)

    def _on_change(self, link: PeerLink) -> None:
        """React to a link that has come up or gone down.

        A link is `stalled` if its peer has stopped acknowledging frames, and only a new socket helps then. A link gets
        a new `session` whenever it goes down, so the timers below can tell whether the urgent link has held all the
        time.
        """
        address = link.address
        if link.state is LinkState.UP:
            self._refusals.pop(address, None)
            self._heard.pop(address, None)
            other = self._links.get((address, not link.urgent))
            if other is None or other.state is not LinkState.DOWN:
                self._down.pop(address, None)
                self._why.pop(address, None)
            return
        self._down.setdefault(address, 0)
        other = self._links.get((address, True))
        # A link that has carried nothing did not break: its handshake is slow.
        if link.frames and not link.urgent and other is not None and other.state is LinkState.UP:
            self._loop.call_later(_BOTH_END_S, self._compare_lanes, other, other.session)
            if not link.stalled:  # A window also stays shut on a link that is merely slow.
                self._loop.call_later(BROKEN_AFTER_S, self._report_broken, other, other.session)
        if link.stalled:
            self._drops.count("stalled link", f"{address} has acknowledged nothing; dialling again")
            self._close_link((address, link.urgent))
            self._dial(address, link.urgent)
        self._probe_soon(address)

    def _report_broken(self, urgent: PeerLink, session: int) -> None:
        if urgent.state is LinkState.UP and urgent.session == session:
            self._on_broken(urgent.address)

    def _compare_lanes(self, urgent: PeerLink, session: int) -> None:
        """Warn of lost large packets if the urgent link has held since the bulk link broke."""
        if urgent.state is LinkState.UP and urgent.session == session:
            self._drops.count("large packets lost", f"{urgent.address}: {_LARGE_LOST}")

    def _probe_if_dialing(self, link: PeerLink) -> None:
        if link.state is LinkState.DIALING:
            self._probe_soon(link.address)

    def _probe_soon(self, address: str) -> None:
        if address not in self._probes and address not in self._cuts:
            task = self._loop.create_task(self._probe(address))
            self._probes[address] = task
            task.add_done_callback(lambda _: self._probes.pop(address, None))

    async def _probe(self, address: str) -> None:
        """Find out by plain TCP why no link to an address is up, and report it.

        - A refused connect means that the process is gone. This is the only case that `on_dead` hears of.
        - Without any answer, the host or the network is down, or traffic gets through in only one direction.
        - If the connect succeeds, the peer has just come back, or turns the handshake away, or says nothing.
        """
        target: Address = parse_address(address)
        for delay_s in _PROBE_DELAYS_S:
            await asyncio.sleep(delay_s)
            if self._is_up(address):
                return
            answer = await probe_soon(target, _PROBE_TIMEOUT_S)
            if address in self._cuts:
                return
            if not isinstance(answer, Reached) and answer.is_refused:
                self._report_dead(address)
                if self._is_one_way(address):
                    self._explain(address, _ONE_WAY)
                return
        if self._is_up(address):
            return
        if isinstance(answer, Reached) and self._down.get(address) == 0:
            self._redial(address)  # The peer is back already, so do not wait for ZeroMQ's next attempt.
            return
        if not isinstance(answer, Reached):
            if self._is_one_way(address):
                self._explain(address, f"{answer.why}; {_ONE_WAY}")
            else:
                self._explain(address, answer.why, logging.INFO)  # Gossip warns if a server should be there.
            return
        is_turned_away = await self._sees_refusal(address, answer.handshake_s)
        if not self._is_up(address):
            self._explain(address, _TURNED_AWAY if is_turned_away else _MUTE)

    def _explain(self, address: str, why: str, level: int = logging.WARNING) -> None:
        self._why[address] = why
        self._drops.count("no link", f"{address}: {why}", level=level)
        self._on_no_link(address, why)

    def _is_one_way(self, address: str) -> bool:
        first, last = self._heard.get(address, (0.0, 0.0))
        return last - first >= _ONE_WAY_S

    async def _sees_refusal(self, address: str, timeout_s: float) -> bool:
        """Whether the other end hangs up during a handshake, and does not merely keep quiet."""
        lane = next((lane for lane in ((address, True), (address, False)) if lane in self._links), None)
        # During a rotation, the link has a monitor already, whose findings are in `_refusals`.
        if lane is None or lane in self._monitors:
            return self._refusals[address] > 0
        refused = asyncio.Event()
        monitor = HandshakeMonitor(self._links[lane].route.socket, self._loop, refused.set)
        self._monitors[lane] = monitor
        # First watch the attempt under way. ZeroMQ may have given up before the monitor began, so then make a new one.
        for is_new in (False, True):
            if is_new and self._monitors.get(lane) is monitor:
                self._links[lane].route.renew()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await refused.wait()
            if refused.is_set() or self._is_up(address):
                break
        if self._monitors.get(lane) is monitor:  # else the link was made anew
            self._monitors.pop(lane).close()
        return refused.is_set()

    def _is_up(self, address: str) -> bool:
        """Whether a link to the address is up, or there is no link at all. In both cases there is nothing to repair."""
        lanes = (self._links.get((address, urgent)) for urgent in (True, False))
        states = [link.state for link in lanes if link is not None]
        return LinkState.UP in states or not states

    def _report_dead(self, address: str) -> None:
        self._why[address] = CONNECTION_REFUSED
        for urgent in (True, False):
            link = self._links.get((address, urgent))
            if link is not None:
                link.give_up()
        try:
            self._on_dead(address, CONNECTION_REFUSED)
        except Exception:
            _log.exception("reporting the refused connection of %s failed", address)

    def _sweep(self) -> None:
        """Close the idle links, and forget what was noted about addresses that no longer need it."""
        self._sweep_timer = self._loop.call_later(self._limits.idle_s / _SWEEPS_PER_IDLE, self._sweep)
        oldest = self._clock() - self._limits.idle_s
        for lane, link in list(self._links.items()):
            if link.last_used < oldest and (link.urgent or link.address not in self._kept):
                self._close_link(lane)
        for address in self._tried.keys() - {address for address, _ in self._links}:
            del self._tried[address]
        for address in self._heard.keys() - self._down.keys():
            del self._heard[address]
