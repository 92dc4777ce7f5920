"""The command `verify`: compare the replicas now."""

import click

from actors.edge.console.views import verify_view
from commands.common.remote import Remote, remote_command
from commands.status import UnhealthyError
from transport.errors import QuorateError


@click.command()
@remote_command(timeout_s=120.0)
def verify(remote: Remote) -> None:
    """Compare the state of all servers now.

    The exit code is 5 if replicas differ, and 1 if a server could not be compared.
    """
    report = remote.ask("verify")
    remote.show(report, verify_view)
    if report["differences"]:
        raise UnhealthyError("; ".join(report["differences"]))
    if unknown := [server["name"] for server in report["servers"] if server["result"] == "unknown"]:
        raise QuorateError(
            f"{', '.join(unknown)} could not be compared. Check `raft peers` and `health`, and try again. If a server "
            "is permanently gone, remove it with `force-leave NAME`"
        )
