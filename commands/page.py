"""The command `page`: serve a server's status page on this machine, to the holder of a key.

The page's requests go to the server's own port, encrypted and with the rights of the key file.  So the server needs no
token and no HTTP port, and keeps nothing of the visit.  The link contains a token, which this process checks.
"""

import asyncio
import signal
from contextlib import suppress
from typing import Final

import click

from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import HOST_PORT, TIMEOUT
from transport.address import Address, parse_address
from transport.system.loops import on_signal

LASTS_S: Final = 3600.0


@click.command()
@click.option(
    "--listen",
    type=HOST_PORT,
    default="127.0.0.1:0",
    metavar="HOST:PORT",
    help="The address at which to serve the page.  [default: a free port that only this machine can reach]",
)
@click.option(
    "--for",
    "lasts_s",
    type=TIMEOUT,
    default=LASTS_S,
    metavar="SECONDS",
    help="Stop serving the page after this time.  [default: 1h]",
)
@remote_command()
def page(remote: Remote, listen: str, lasts_s: float) -> None:
    """Serve a server's status page, and print a link to it.

    The command needs only the key and the port of --address, so it also works for a closed server and through a
    forwarded port. The page shows only what your key file may read, and cannot change anything.

    The link contains a secret, and works until you press Ctrl-C or the time of --for has passed.
    """
    name = remote.ask("status")["node"]
    asyncio.run(_serve(remote, name, parse_address(listen), lasts_s))


async def _serve(remote: Remote, name: str, address: Address, lasts_s: float) -> None:
    from actors.web.http.relay import relayed_page
    from transport.keys import load

    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        on_signal(number, stopped.set)
    key = load(remote.key_file) if remote.key_file else None
    async with relayed_page(parse_address(remote.address), key, address) as link:
        if not address.is_loopback:
            say(
                f"the page is served unencrypted on {address.host}, so others on the network could read it. A "
                "forwarded port is safer",
                err=True,
            )
        say(f"serving the status page of {name} until you press Ctrl-C or the time of --for has passed:", err=True)
        remote.show_row({"node": name, "url": link}, lambda row: row["url"])
        with suppress(TimeoutError):
            await asyncio.wait_for(stopped.wait(), lasts_s)
