"""Checks that the console's ports are free.  They are three in a row: for telnet, the web page and a Python prompt.

A server with a console checks them before it does anything else.  So this module imports nothing of aiomonitor, which
takes longer to import than all that a server needs to join a cluster.
"""

from typing import Final

from actors.config import CONSOLE_PORTS
from transport.address import Address
from transport.errors import QuorateError
from transport.links.port import why_not_free

CONSOLE_HOST: Final = "127.0.0.1"


class ConsoleError(QuorateError):
    """The console cannot start; a port may be taken."""


def check_console_ports(first_port: int) -> None:
    """Raise ConsoleError when one of the console's three ports cannot be bound.  A `first_port` of 0 means no console.

    aiomonitor itself would wait for ever on a taken web port, be silently absent on a taken telnet port, and share a
    web port with another server that has it.  The Python prompt is off, but its port is checked too, because a later
    release may use it.
    """
    for port in range(first_port, first_port + CONSOLE_PORTS) if first_port else ():
        error = why_not_free(Address(CONSOLE_HOST, port))
        if error is not None:
            raise ConsoleError(
                f"the console cannot use port {CONSOLE_HOST}:{port} ({error.strerror}). Set --monitor-port to the "
                "first of three consecutive free ports, or remove the option"
            )
