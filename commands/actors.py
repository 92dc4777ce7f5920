"""The command `actors`: look at the actors of a running server, and restart one.

An actor's `incarnation` rises with each restart. `remote_command` adds the options for reaching a server, and passes
the command a `Remote`. That asks the server for an operation, and shows the answer as JSON or as the text that a view
makes of it.
"""

import click

from actors.edge.console.views import actors_view, dead_letters_view, list_view, tree_view
from commands.common.groups import CommandGroup
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import Text
from transport.util.text import shortened


def incarnation(text: str) -> str:
    """Return the text if it has the form NAME@INCARNATION, and raise ValueError otherwise."""
    name, at, number = text.rpartition("@")
    if not (name and at and number.isascii() and number.isdigit()):
        raise ValueError(f"{shortened(text)} is not NAME@INCARNATION, as 'actors list' shows it")
    return text


@click.group(cls=CommandGroup, no_args_is_help=True)
def actors() -> None:
    """Inspect or restart the actors of a server."""


@actors.command("list")
@remote_command()
def list_actors(remote: Remote) -> None:
    """List the actors with their incarnations, states and mailboxes."""
    remote.show(remote.ask("actors.list"), actors_view)


@actors.command()
@remote_command()
def tree(remote: Remote) -> None:
    """Show the supervisors and their actors as a tree."""
    remote.show(remote.ask("actors.tree"), tree_view)


@actors.command()
@click.argument("target", type=Text(incarnation), metavar="NAME@INCARNATION")
@remote_command()
def kill(remote: Remote, target: str) -> None:
    """Kill an actor, so that its supervisor restarts it.

    Give the name and the incarnation as 'actors list' shows them, such as raft@1.
    """
    remote.show(remote.ask("actors.kill", {"target": target}), lambda value: str(value["result"]))


@actors.command()
@remote_command()
def mailboxes(remote: Remote) -> None:
    """Show how full the mailboxes are, and how many messages they refused."""
    remote.show(remote.ask("actors.mailboxes"), list_view)


@actors.command("dead-letters")
@remote_command()
def dead_letters(remote: Remote) -> None:
    """Show the messages that could not be delivered."""
    remote.show(remote.ask("actors.dead_letters"), dead_letters_view)
