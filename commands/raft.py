"""The command `raft`: look at the Raft configuration, and operate it."""

from typing import Any

import click

from actors.edge.console.views import peers_view
from commands.common.groups import CommandGroup
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import NON_EMPTY


@click.group(cls=CommandGroup, no_args_is_help=True)
def raft() -> None:
    """Show and change the Raft configuration."""


@raft.command()
@remote_command()
def peers(remote: Remote) -> None:
    """List the servers in the Raft configuration.

    For each server, the table shows whether it votes and why, and how far its log is behind.
    """
    remote.show(remote.ask("raft.peers"), peers_view)


@raft.command()
@click.argument("name", type=NON_EMPTY, required=False)
@remote_command()
def transfer(remote: Remote, name: str | None) -> None:
    """Make another server the leader. Without NAME, the server that is most up to date is chosen."""
    answer = remote.ask("raft.transfer", {"name": name or ""})
    remote.show(answer, lambda _: f"leadership handed over{f' to {name}' if name else ''}")


@raft.command()
@click.argument("name", type=NON_EMPTY)
@remote_command()
def remove(remote: Remote, name: str) -> None:
    """Remove a server from the Raft configuration. The server keeps its data."""
    answer = remote.ask("raft.remove", {"name": name})
    remote.show(answer, lambda value: f"{name} removed{_because(value)}")


@raft.command()
@remote_command(timeout_s=60.0)
def snapshot(remote: Remote) -> None:
    """Write a snapshot now, and discard the log before it.

    The snapshot includes all writes that the cluster has acknowledged. If the server has no leader, it saves the
    data that it has, and the command tells you so.
    """
    remote.show(remote.ask("raft.snapshot"), lambda value: value.get("reason") or "snapshot written")


def _because(value: Any) -> str:
    reason = value.get("reason") if isinstance(value, dict) else ""
    return f": {reason}" if reason else ""
