"""The command `console`: attach this terminal to the aiomonitor console of a running server."""

import socket
import sys
from typing import Final

import click

from commands.common.remote import Remote, remote_command
from quorate.settings.environment import Setting, environment
from transport.address import parse_address
from transport.errors import QuorateError, UnreachableError
from transport.util.program_name import PROGRAM

CONSOLE_HOST: Final = "127.0.0.1"


@click.command()
@click.option(
    "--monitor-port",
    cls=Setting,
    type=click.IntRange(1, 65_533),
    envvar=environment("--monitor-port"),
    help="The first of the console's three ports. By default, the command asks the server at --address for the port.",
)
@remote_command()
def console(remote: Remote, monitor_port: int | None) -> None:
    """Attach to the console of a server on this machine.

    The server has a console if it was started with --monitor-port.
    """
    port = monitor_port or remote.ask("status")["monitor_port"]
    if not port:
        raise QuorateError(
            f"the server at {remote.address} has no console. Start the server again with --monitor-port "
            f"{parse_address(remote.address).port + 2}, or a local cluster with '{PROGRAM} cluster down' and "
            f"'{PROGRAM} cluster up --monitor'. The console uses that port and the next two"
        )
    try:
        # We check that the console runs by connecting to its web page, which has the second port. On the first port,
        # which is for terminals, the server would print a traceback when a connection closes at once.
        socket.create_connection((CONSOLE_HOST, port + 1), timeout=2.0).close()
    except OSError as error:
        raise UnreachableError(
            f"cannot reach a console at {CONSOLE_HOST}:{port} ({error.strerror or error}). Start the server with "
            "--monitor-port"
        ) from None
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        # aiomonitor's client would wait for ever for the size of the terminal.
        raise QuorateError(
            "the console needs a terminal. In a script, use the commands 'actors list', 'members' and 'raft peers' "
            "instead"
        )
    from aiomonitor.cli import monitor_client

    monitor_client(CONSOLE_HOST, port)
