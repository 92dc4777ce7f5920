"""The command `tags`: change the tags of a running server."""

import click

from actors.edge.console.views import tags_view
from commands.common.groups import CommandGroup
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import TAGS, TEXT, joined


@click.group(cls=CommandGroup, no_args_is_help=True)
def tags() -> None:
    """Change the tags of a running server.

    These commands change the tags of the server at --address. All other servers see the tags, and the server keeps
    them after a restart. The --tag options of 'start' replace them only if you have changed those options since the
    last start.
    """


@tags.command("set")
@click.argument("given", type=TAGS, nargs=-1, required=True, metavar="KEY=VALUE...")
@remote_command()
def set_(remote: Remote, given: tuple[dict[str, str], ...]) -> None:
    """Set one or more tags. If any tag is refused, none is set."""
    remote.show(remote.ask("tags", {"put": joined(given)}), tags_view)


@tags.command()
@click.argument("keys", type=TEXT, nargs=-1, required=True, metavar="KEY...")
@remote_command()
def unset(remote: Remote, keys: tuple[str, ...]) -> None:
    """Remove one or more tags. Either all of them are removed, or none is."""
    remote.show(remote.ask("tags", {"remove": list(dict.fromkeys(keys))}), tags_view)
