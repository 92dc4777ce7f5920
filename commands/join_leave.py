"""Who belongs to a cluster: `join`, `leave` and `force-leave`."""

from typing import Any

import click

from commands.common.printing import say
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import HOST_PORT, NON_EMPTY
from transport.errors import QuorateError


@click.command()
@click.argument("peers", type=HOST_PORT, nargs=-1, required=True, metavar="HOST:PORT...")
@remote_command(timeout_s=15.0)
def join(remote: Remote, peers: tuple[str, ...]) -> None:
    """Join a running server to a cluster.

    HOST:PORT is the address of any server in that cluster. If all servers have changed their addresses and cannot
    find each other, run this command against one server and give it the new addresses of all the others.
    """
    answer = remote.ask("join", {"peers": list(peers)})
    remote.show(answer, _join_view)
    if not answer["joined"]:
        raise QuorateError(f"{remote.address} joined none of {', '.join(peers)}")


@click.command(context_settings={"allow_extra_args": True})
@remote_command(timeout_s=30.0)
def leave(remote: Remote) -> None:
    """Remove a server from its cluster permanently.

    The server at --address leaves the cluster, and its process exits. If you start the server again, it joins like
    a new member. To stop a server only for a while, use Ctrl-C or SIGTERM instead. To remove a server that has
    died, use 'force-leave'.
    """
    if click.get_current_context().args:
        # click's own error would only complain of an extra argument. You would then leave the name out, and so remove
        # the healthy server at --address.
        raise click.UsageError(
            "'leave' takes no name, because it removes the running server at --address. To remove a dead server, use "
            "'force-leave NAME'"
        )
    with remote.client() as client:
        client.advice = (
            "'leave' removes the server at --address, so start that server first. To remove a dead server, run "
            "'force-leave NAME' with the --address of a running server"
        )
        answer = client.call("leave")
    remote.show(answer, lambda _: f"the server at {remote.address} has left the cluster")


@click.command("force-leave")
@click.argument("name", type=NON_EMPTY)
@click.option(
    "--prune", is_flag=True, help="Remove the member from the list immediately, instead of showing it as left."
)
@remote_command()
def force_leave(remote: Remote, name: str, prune: bool) -> None:
    """Remove a failed member that will not come back.

    The member is then shown as left, and the leader takes away its vote. You cannot remove a live member in this
    way: run 'leave' on that member, or stop it first.
    """
    answer = remote.ask("force_leave", {"name": name, "prune": prune})
    remote.show(answer, lambda value: f"{value['name']} is {'forgotten' if prune else value['status']}")
    if answer.get("keeps_vote"):
        say(
            f"{answer['name']} keeps its vote in Raft, because only a leader can remove a vote and {remote.address} "
            "knows of no leader. Restart more servers, or see 'recover --help' if a majority is permanently lost",
            err=True,
        )


def _join_view(answer: dict[str, Any]) -> str:
    joined = [f"joined {peer}" for peer in answer["joined"]]
    failed = [f"did not join {peer}: {reason}" for peer, reason in answer["failed"].items()]
    return "\n".join(joined + failed)
