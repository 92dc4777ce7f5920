"""The command `monitor`, which follows a server's log, and the polling that it shares with other commands.

`follow` asks for the entries after a cursor again and again, and the server holds each request until it has news.

After a lost connection we connect again, because the server may only have changed its key or restarted its gateway.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from datetime import datetime
from typing import Any, Final, Self

import click

from commands.common.printing import is_terminal, say, say_json, say_lines
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import Choice
from transport.client.errors import TurnedAway, Unreachable
from transport.system.log_time import log_time
from transport.util.text import escaped_lines

WAIT_S: Final = 10.0
"""How long a request waits in the server for an entry.  The connection itself notices a server that is gone."""


class LongPoller:
    """A connection for many requests to one server, which connects again if it is cut."""

    def __init__(self, remote: Remote) -> None:
        self._remote = remote
        self._open = ExitStack()
        self._client = self._open.enter_context(remote.client())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def ask(self, op: str, arguments: Mapping[str, Any] | None = None, *, wait_s: float = 0.0) -> Any:
        """The answer to one request, which may wait in the server for `wait_s`.  Raises Unreachable."""
        # A rotation of the key cuts the connection three times, so we allow a few more tries than that.
        for losses in range(5):
            try:
                return self._client.call(op, arguments, timeout_s=wait_s + self._remote.timeout_s)
            except TurnedAway:
                raise  # the server runs, and the error says why it refuses
            except Unreachable:
                # If the first connection fails, its own error says why. If a new one fails, the server has gone.
                if not self._client.has_connected:
                    if not losses:
                        raise
                    break
            self._open.close()
            self._client = self._open.enter_context(self._remote.client())
        raise Unreachable(
            f"lost the connection to the server at {self._remote.address}: the server has stopped, or the network is "
            "down"
        )


def follow(remote: Remote, op: str, arguments: Mapping[str, Any], noun: str) -> Iterator[Any]:
    """Yield the entries of a server's feed, such as its log: first those that it has kept, and then new ones.

    This never returns, but raises Unreachable when the server is gone. op: the request that reads the feed. noun: what
    the entries are called in the message about dropped ones, such as "lines".
    """
    cursor = ""
    with LongPoller(remote) as poller:
        while True:
            page = poller.ask(op, {**arguments, "cursor": cursor, "wait_s": WAIT_S}, wait_s=WAIT_S)
            if page["dropped"]:
                say(
                    f"{page['dropped']} {noun} dropped, because they arrived faster than this command could read them",
                    err=True,
                )
            yield from page["entries"]
            cursor = page["cursor"]


@click.command()
@click.option(
    "--log-level",
    type=Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="Show messages of this level and above, even if the server's own log level is higher.",
)
@remote_command()
def monitor(remote: Remote, log_level: str) -> None:
    """Follow a server's log, beginning with its last lines.

    The command runs until you interrupt it or the server stops. With --format json or jsonl, each message is
    printed as one object per line.
    """
    for entry in follow(remote, "monitor", {"level": log_level}, "lines"):
        if remote.form == "table":
            say_lines(_line(entry))
        else:
            say_json(entry)


def _line(entry: dict[str, Any]) -> str:
    """A log entry as the server would write it, but in this machine's time zone. On a terminal it has no date."""
    clock = log_time(datetime.fromisoformat(entry["time"]).timestamp(), has_date=not is_terminal())
    text = f"{clock} {entry['level'].upper():<7} {entry['logger']}: {entry['message']}"
    return escaped_lines(f"{text}\n{entry['traceback']}" if "traceback" in entry else text)
