"""The command `members`: the members as gossip sees them.

Regular expressions are evaluated here and not in the server, so that a slow one delays only this command. `--watch`
asks twice a second, so it can miss a change that lasts less long. `event watch` and `members --why` show those too.
"""

import re
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final
from warnings import catch_warnings

import click

from actors.edge.console.views import Row, members_detailed_view, members_view, why_view
from commands.common.printing import draw, is_terminal, plain
from commands.common.remote import Remote, remote_command
from commands.monitor import LongPoller
from quorate.settings.option_types import NON_EMPTY, TagPairs, Text
from transport.client.errors import Overloaded, RequestFailed
from transport.util.text import escaped

PERIOD_S: Final = 0.5
FAILURES_MAX: Final = 10
"""How many requests in a row may fail before --watch gives up."""
_SHOWN: Final = ("name", "address", "tags", "role", "incarnation")
"""The fields whose change counts as an update.  Ages and round-trip times change all the time."""

Choose = Callable[[Sequence[Row]], list[Row]]
"""Picks the members that match --name, --status and --tag."""
Change = dict[str, Any]


def regex(text: str, flags: re.RegexFlag = re.NOFLAG) -> re.Pattern[str]:
    """A regular expression, which has to match the whole text, as in Serf.  Raises ValueError."""
    try:
        with catch_warnings(action="ignore"):  # of what later releases of Python may read otherwise
            return re.compile(text, flags)
    except (re.error, RecursionError, OverflowError) as error:
        raise ValueError(f"{text!r} is not a regular expression: {error}") from None


class TagPatterns(TagPairs):
    """Tags whose values are regular expressions."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The expressions by tag, or the usage error."""
        try:
            return {name: regex(text) for name, text in super().convert(value, param, ctx).items()}
        except ValueError as error:
            self.fail(str(error), param, ctx)


@click.command()
@click.option(
    "--name",
    "names",
    type=Text(regex),
    multiple=True,
    metavar="REGEX",
    help="Show only members whose name matches REGEX.",
)
@click.option(
    "--status",
    "statuses",
    type=Text(lambda text: regex(text, re.IGNORECASE)),
    multiple=True,
    metavar="REGEX",
    help="Show only members with this status: alive, suspect, failed, leaving or left.",
)
@click.option(
    "--tag",
    "tags",
    type=TagPatterns(),
    multiple=True,
    metavar="K=REGEX",
    help="Show only members whose tag K matches REGEX.",
)
@click.option(
    "--detailed",
    is_flag=True,
    help="Also show full ids, incarnations, round-trip times, and how long ago each member was last alive.",
)
@click.option(
    "--watch",
    "is_watch",
    is_flag=True,
    help="Keep the table up to date. If the output is a pipe, print one line per change.",
)
@click.option(
    "--why", type=NON_EMPTY, metavar="NAME", help="Show how this member got its status: who saw what, and when."
)
@remote_command()
def members(
    remote: Remote,
    names: Sequence[re.Pattern[str]],
    statuses: Sequence[re.Pattern[str]],
    tags: Sequence[dict[str, re.Pattern[str]]],
    detailed: bool,
    is_watch: bool,
    why: str | None,
) -> None:
    """List the members of the cluster and their status.

    A REGEX must match the whole text, so write 'web.*' to find the names that begin with web. If you repeat --name
    or --status, a member must match one of the patterns. If you repeat --tag, a member must match all of them.

    With --watch and JSON output, each object describes a member and has a field `change`, which is present, joined,
    status, updated or gone.
    """

    patterns = [pattern for given in tags for pattern in given.items()]

    def choose(rows: Sequence[Row]) -> list[Row]:
        return [
            row
            for row in rows
            if _any_match(names, row["name"])
            and _any_match(statuses, row["status"])
            and all(key in row["tags"] and pattern.fullmatch(row["tags"][key]) for key, pattern in patterns)
        ]

    view = members_detailed_view if detailed else members_view
    if why is not None:
        if names or statuses or tags or detailed or is_watch:
            raise click.UsageError(
                "--why shows a single member, so it cannot be combined with --name, --status, --tag, --detailed or "
                "--watch"
            )
        remote.show(remote.ask("members", {"why": why}), why_view)
    elif is_watch:
        watch(remote, choose, view)
    else:
        remote.show(choose(remote.ask("members")), view)


def _any_match(patterns: Sequence[re.Pattern[str]], text: str) -> bool:
    return not patterns or any(pattern.fullmatch(text) for pattern in patterns)


# --- members --watch --------------------------------------------------------------------------------------------------


def watch(remote: Remote, choose: Choose, view: Callable[[list[Row]], str]) -> None:
    """Show the members until interrupted.  Raises Unreachable when the server is gone."""
    on_screen = remote.form == "table" and is_terminal()
    if on_screen:
        draw("\x1b[2J")  # clears it
    before: list[Row] | None = None
    failures = 0
    with LongPoller(remote) as follower:
        while True:
            try:
                rows, failures = choose(follower.ask("members")), 0
            except Overloaded, RequestFailed:
                # The server may be restarting an actor.
                failures += 1
                if failures > FAILURES_MAX:
                    raise
                time.sleep(PERIOD_S)
                continue
            if on_screen:
                draw(_screen(view(plain(rows)), shutil.get_terminal_size()))
            else:
                for change in changes(before, rows):
                    remote.show_row(change, _line)
            before = rows
            time.sleep(PERIOD_S)


def changes(before: Sequence[Row] | None, after: Sequence[Row]) -> Iterator[Change]:
    """Yield the members that have changed. before: the previous list, or None at the start.

    Each member has the kind of its change under `change`:

    - "present": it was there at the start.
    - "joined" or "gone": it is new in the list or no longer in it, which may also be because of a filter.
    - "status": it has a new status, and `was` has the old one.
    - "updated": one of the fields in _SHOWN has changed.
    """
    known = {row["id"]: row for row in before or ()}
    for row in after:
        old = known.pop(row["id"], None)
        if old is None:
            yield {"change": "present" if before is None else "joined", **row}
        elif old["status"] != row["status"]:
            yield {"change": "status", "was": old["status"], **row}
        elif any(old.get(key) != row.get(key) for key in _SHOWN):
            yield {"change": "updated", **row}
    for row in known.values():
        yield {"change": "gone", **row}


def _line(change: Change) -> str:
    was = f" (was {change['was']})" if "was" in change else ""
    what = f"{change['status']}{was}" if change["change"] == "status" else f"{change['change']}, {change['status']}"
    tags = "".join(f" {key}={value}" for key, value in sorted(change["tags"].items()))
    clock = datetime.now().astimezone().strftime("%H:%M:%S")
    return f"{clock}  {escaped(change['name'])} at {change['address']}: {what}, {change['role']}{escaped(tags)}"


def _screen(text: str, size: Any) -> str:
    """The control sequences that redraw the screen with this text, cut to the size of the terminal."""
    lines = [line[: size.columns] for line in text.split("\n")]
    if len(lines) > size.lines - 1:
        hidden = len(lines) - (size.lines - 2)
        lines = [*lines[: size.lines - 2], f"... and {hidden} more"]
    # ESC[H moves to the upper left corner, ESC[K clears the rest of a line, and ESC[J clears the rest of the screen.
    return "\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines) + "\x1b[J"
