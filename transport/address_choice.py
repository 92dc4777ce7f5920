"""Probes a host from an event loop, and chooses the address that a ZeroMQ socket connects to.

ZeroMQ could look a name up itself, but it would try only the first of the name's addresses. So `AddressChooser` finds
an IP address that answers, and gives ZeroMQ only that. `probe_soon` and `servers_of` offer the probe and the lookup to
other code.

To choose, we connect to all addresses of a name at once (transport/host_names.py). That blocks, so it runs on a thread.
`original` returns the standard library's function even if gevent has patched it, so that thread is real.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

import zmq

from transport.address import Address
from transport.host_names import NoAnswer, Reached, addresses_of, probe
from transport.system.greenlets import original

_LOOK_S: Final = 1.0
"""The timeout of a probe."""
_PAUSE_S: Final = 0.1
_PAUSE_MAX_S: Final = 2.0
"""The upper bound of the exponential backoff between probes."""
_PATIENCE_S: Final = 1.0
"""How long the first handshake may take before another address is tried."""
_PATIENCE_MAX_S: Final = 30.0
"""That time doubles with each attempt up to this bound, so that a handshake on a slow network succeeds in the end."""
_RECHECK_S: Final = 10.0
"""How often a connected name is looked up again, if `on_moved` is set."""


async def probe_soon(address: Address, timeout_s: float) -> Reached | NoAnswer:
    """Run `probe` without blocking the event loop."""
    loop = asyncio.get_running_loop()
    found: asyncio.Future[Reached | NoAnswer] = loop.create_future()

    def settle(answer: Reached | NoAnswer) -> None:
        if not found.done():
            found.set_result(answer)

    _begin(loop, address, timeout_s, (), settle)
    return await found


async def servers_of(name: Address, bind: Address) -> list[Address]:
    """The addresses of a name at which other servers with the same `bind` listen.  Raises OSError.

    A host often has an address of each family, and only ``[::]`` listens at both.  So for any other `bind`, the
    addresses of its family are preferred.  The lookup runs on a thread, which does not delay the exit of the process.
    """
    if not name.is_name:
        return [name]
    loop = asyncio.get_running_loop()
    found: asyncio.Future[list[Address] | OSError] = loop.create_future()

    def settle(answer: list[Address] | OSError) -> None:
        if not found.done():
            found.set_result(answer)

    def run() -> None:
        answer: list[Address] | OSError
        try:
            answer = list(addresses_of(name))
        except OSError as error:
            answer = error
        with suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(settle, answer)

    original("_thread", "start_new_thread")(run, ())
    addresses = await found
    if isinstance(addresses, OSError):
        raise addresses
    if bind.is_wildcard and bind.is_ipv6:
        return addresses
    return [address for address in addresses if address.is_ipv6 == bind.is_ipv6] or addresses


def _begin(
    loop: asyncio.AbstractEventLoop,
    address: Address,
    timeout_s: float,
    tried: Collection[Address],
    then: Callable[[Reached | NoAnswer], object],
) -> None:
    """Probe on a thread of its own, and call `then` on the loop.

    A slow resolver delays neither other probes nor the exit of the process: nothing waits for the thread.
    """

    def run() -> None:
        answer = probe(address, timeout_s, tried)
        with suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(then, answer)

    original("_thread", "start_new_thread")(run, ())


class AddressChooser:
    """Connects a ZeroMQ socket to a host, and fails over to the host's other addresses.

    An IP address goes straight to ZeroMQ, which repeats connects that fail. A name is looked up again whenever there is
    no connection, because its server may come back with another address. So a name goes through this cycle:

    - `_look` probes the name, again and again, until an address answers.
    - `_found` has ZeroMQ connect to that address, and waits for the handshake.
    - `came_up` ends the wait. `went_down`, or the end of the wait, begins the cycle again.

    tried: addresses that have failed, which are chosen only if no other one answers. Choosers for one name may share
        them.
    on_error(text): is told why no address of a name answers.
    on_moved(): if set, is called when the name has ceased to stand for the connected address. A stale answer of DNS may
        have led to another server, and nothing else would end that connection.

    The socket's owner watches the handshakes, and reports them with `came_up` and `went_down`.
    """

    def __init__(
        self,
        socket: zmq.SyncSocket,
        address: Address,
        loop: asyncio.AbstractEventLoop,
        *,
        tried: set[Address] | None = None,
        on_error: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.socket = socket
        self._address = address
        self.loop = loop
        self._on_error = on_error
        self.on_moved: Callable[[], None] | None = None
        self._at: Address | None = None
        """What ZeroMQ connects to."""
        self._tried = set() if tried is None else tried
        self._looks = 0
        """Rises with each probe and each `stop`. A thread's answer carries the number, and is ignored if it is
        outdated.
        """
        self._timer: asyncio.TimerHandle | None = None
        """The one pending timer: for the next probe, the end of the wait for a handshake, or the next recheck."""
        self._is_up = False
        self._pause_s = _PAUSE_S
        self._patience_s = _PATIENCE_S

    def connect(self) -> None:
        """Start connecting, also after `disconnect`."""
        if self._address.is_name:
            self._look()
        else:
            self._use(self._address)

    def stop(self) -> None:
        """Stop probing.  Call this before closing the socket."""
        self._looks += 1  # This makes the answer of a running probe or recheck outdated.
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def disconnect(self) -> None:
        """End the connection, or the attempts to get one."""
        self.stop()
        if self._at is not None:
            if not self._is_up:
                self._tried.add(self._at)
            self.socket.disconnect(self._at.endpoint)
            self._at = None
        self._is_up = False

    def renew(self) -> None:
        """Reconnect, because ZeroMQ gives up after some failed handshakes.  For a name, `went_down` does that."""
        if not self._address.is_name:
            self.disconnect()
            self.connect()

    def came_up(self) -> None:
        """A handshake has succeeded."""
        self.stop()
        self._is_up = True
        self._pause_s = _PAUSE_S
        self._patience_s = _PATIENCE_S
        if self.on_moved is not None and self._address.is_name:
            self._recheck_later()

    def went_down(self) -> None:
        """There is no connection any more, or there was no handshake."""
        if self._address.is_name:
            self.disconnect()
            self._look()

    def is_wrong(self) -> None:
        """Avoid the present address from now on, because the server that has answered there is not the wanted one."""
        if self._at is not None:
            self._tried.add(self._at)

    def _recheck_later(self) -> None:
        start_thread = original("_thread", "start_new_thread")
        self._timer = self.loop.call_later(_RECHECK_S, start_thread, self._recheck, (self._looks, self._at))

    def _recheck(self, number: int, at: Address) -> None:
        """On a thread: look the name up, and tell the loop whether the connected address `at` still belongs to it."""
        has_moved = False
        with suppress(OSError):  # a connection outlasts a failure of DNS
            has_moved = at not in addresses_of(self._address)
        with suppress(RuntimeError):  # the loop has ended
            self.loop.call_soon_threadsafe(self._rechecked, number, has_moved)

    def _rechecked(self, number: int, has_moved: bool) -> None:
        if number == self._looks:
            self._recheck_later()
            if has_moved and self.on_moved is not None:
                self.on_moved()

    def _use(self, at: Address) -> None:
        self.socket.setsockopt(zmq.IPV6, int(at.is_ipv6))
        try:
            self.socket.connect(at.endpoint)
        except zmq.ZMQError as error:  # the zone of an IPv6 address may be any text
            self._on_error(error.strerror)
        else:
            self._at = at

    def _look(self) -> None:
        """Start a probe of the name. `_found` gets its answer."""
        self._looks += 1
        _begin(self.loop, self._address, _LOOK_S, frozenset(self._tried), partial(self._found, self._looks))

    def _found(self, number: int, answer: Reached | NoAnswer) -> None:
        """Connect to the address that has answered, or probe again after a pause."""
        if number != self._looks:
            return
        if isinstance(answer, NoAnswer):
            self._on_error(answer.why)
            self._timer = self.loop.call_later(self._pause_s, self._look)
            self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)
            return
        if answer.at in self._tried:
            self._tried.clear()  # a new round over all addresses begins
        self._use(answer.at)
        # `came_up` cancels this timer. If no handshake succeeds in time, another address is tried.
        self._timer = self.loop.call_later(max(self._patience_s, answer.handshake_s), self.went_down)
        self._patience_s = min(2 * self._patience_s, _PATIENCE_MAX_S)
