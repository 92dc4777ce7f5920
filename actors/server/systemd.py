"""What a server tells systemd, as sd_notify(3) describes it: that it is ready, alive, reloading or stopping.

Each message is a datagram to the socket that systemd names in NOTIFY_SOCKET. Without that variable, nothing is sent. A
server is ready once all its health checks have passed. It stays ready for systemd, so later failures of those checks
only change the line in `systemctl status`.
"""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from transport.client.errors import ClientError
from transport.telemetry.logs import logger
from transport.util.text import escaped

_STARTING_S: Final = 0.2
_SERVING_S: Final = 2.0
"""How often the server's health is checked before it is ready, and afterwards."""

_log = logger("quorate.node")


class Systemd:
    """The service manager of this process.  Without one, nothing is sent."""

    def __init__(self) -> None:
        # The variables are removed, because the programs that --event-handler starts would inherit them, and could then
        # notify systemd in the server's name.
        address, usec, pid = (os.environ.pop(name, "") for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"))
        # systemd writes "@" for the zero byte with which the name of an abstract socket begins.
        self.address = "\0" + address[1:] if address.startswith("@") else address
        self._watchdog_s = int(usec) / 1e6 if usec.isdecimal() and pid in ("", str(os.getpid())) else 0.0
        """How long systemd waits for a ping before it kills the server. It is 0 if there is no watchdog, or if the
        watchdog is meant for another process."""
        self._is_ready = False
        """Whether READY=1 was ever sent."""
        self._told = ""
        """The last status that was sent, so that only changes are sent."""
        # The socket is made now, because a server that has run out of file descriptors must still ping the watchdog.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def notify(self, *lines: str) -> bool:
        """Send one message without waiting; returns whether it was sent."""
        if not self.address:
            return False
        try:
            self._socket.sendto("\n".join(lines).encode(), self.address)
        except OSError as error:
            _log.warning("cannot notify systemd at NOTIFY_SOCKET: %s", error.strerror or error)
            return False
        return True

    async def feed_watchdog(self) -> None:
        """Ping the watchdog while the event loop runs.

        An unhealthy server pings too, because a restart would not bring a lost quorum back. There are four pings in
        each period, so that a late or lost one does no harm.
        """
        while self._watchdog_s:
            self.notify("WATCHDOG=1")
            await asyncio.sleep(self._watchdog_s / 4)

    async def report(self, health: Callable[[], Awaitable[Any]]) -> None:
        """Say when the server is ready, and keep the line of `systemctl status` up to date."""
        while self.address:
            with suppress(ClientError):  # The gateway is being restarted.
                checks = (await health())["checks"]
                errors = "; ".join(escaped(check["detail"]) for check in checks if not check["ok"])
                message = f"STATUS=not ready: {errors}" if errors else "READY=1\nSTATUS=serving"
                if message != self._told and self.notify(message):
                    self._told = message
                    self._is_ready |= not errors
            await asyncio.sleep(_SERVING_S if self._is_ready else _STARTING_S)

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """Announce a reload and its end.

        systemd takes READY=1 for the end of a reload. So a server that is not ready yet announces neither, or it would
        be taken for ready.
        """
        is_told = self._is_ready and self.notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
        yield
        if is_told and not self.notify("READY=1"):
            # `report` now takes the status for new, and so sends READY=1 again if the server is healthy.
            self._told = ""
