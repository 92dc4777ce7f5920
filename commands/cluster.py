"""The command `cluster`: a whole cluster on this machine, for trying things out and for tests.

The cluster's folder has a manifest of its settings and its servers, and their data and logs. `LocalCluster`
(local_cluster.py) keeps that manifest, and starts and signals the processes. A command that starts or signals servers
holds the folder's lock (`locked`), and the others only `read` the manifest. A server's `state` is that of its process:
"running", "paused" or "stopped".

After the commands, this file has the table of `status`, and the wait with which `up` ends. `partition` and `heal` need
no firewall, because the servers of a local cluster drop messages themselves when they are asked to.
"""

import signal
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from actors.config import DEFAULT_PORT, VOTERS_MAX_DEFAULT
from actors.edge.console.views import columns
from commands.common.groups import CommandGroup
from commands.common.printing import draw, is_terminal, overwrite, say
from commands.common.remote import LOCAL_CLUSTER, format_option
from commands.common.remote import show as show_in
from commands.local_cluster import (
    SERVERS_DEFAULT,
    SERVERS_MAX,
    LocalCluster,
    LocalClusterError,
    LocalServer,
    last_lines,
)
from quorate.settings.environment import KeySetting, environment
from quorate.settings.log_setup import LEVELS
from quorate.settings.option_types import FILE, FOLDER, NON_EMPTY, TIMEOUT, Choice
from transport.client.errors import ClientError, TurnedAway
from transport.client.one_server import OneServerClient
from transport.keys import ClusterKey, load
from transport.util.program_name import PROGRAM
from transport.util.text import counted

READY_POLL_S = 0.05

folder_option = click.option(
    "--data-dir",
    "folder",
    type=FOLDER,
    default=LOCAL_CLUSTER,
    show_default=True,
    help="The folder that holds the data and the logs of the cluster's servers.",
)


@click.group(cls=CommandGroup)
def cluster() -> None:
    """Run a cluster on this machine, one process per server.

    The servers are numbered from 0. Server 0 uses --base-port, and each further server uses a port that is 10
    higher. If a server uses port 7946, its HTTP port is 7947, its console uses 7948 to 7950, and etcd's API uses
    7951.
    """


@cluster.command()
@click.argument("count", required=False, type=click.IntRange(1, SERVERS_MAX))
@folder_option
@click.option("--base-port", type=click.IntRange(1), help=f"The port of server 0.  [default: {DEFAULT_PORT}]")
@click.option("--monitor/--no-monitor", default=None, help="Give each server an aiomonitor console.")
@click.option("--etcd/--no-etcd", default=None, help="Let each server serve etcd's API.")
@click.option(
    "--max-voters",
    type=click.IntRange(1),
    help=f"The maximum number of servers that vote in Raft.  [default: {VOTERS_MAX_DEFAULT}]",
)
@click.option("--key", cls=KeySetting, type=FILE, envvar=environment("--key"), help="The key file of the cluster.")
@click.option(
    "--app",
    type=NON_EMPTY,
    metavar="MODULE:CLASS",
    help="Run this state machine instead of the key-value store, as with 'start'.",
)
@click.option("--log-level", type=Choice(LEVELS), help="The log level of the servers.  [default: info]")
@click.option(
    "--timeout",
    type=TIMEOUT,
    default=30.0,
    show_default=True,
    help="How many seconds to wait until the cluster is ready.",
)
@format_option
def up(count: int | None, folder: Path, timeout: float, form: str, key: Path | None, **chosen: Any) -> None:
    """Start COUNT servers and wait until they are one cluster.

    Without COUNT, a new cluster gets three servers, and an existing cluster keeps its size. The servers continue to
    run after the command has exited. Run the command again to restart servers that were killed, or give a larger COUNT
    to add servers. Options that you leave out keep the values that they had before.
    """
    # `chosen` has the options that the manifest remembers. One that was left out is None, and keeps its earlier value.
    given = {name: value for name, value in chosen.items() if value is not None}
    if key is not None:
        given["key"] = str(key.resolve())
    with LocalCluster(folder).locked(create=True) as local:
        settings = msgspec.structs.replace(local.settings, **given)
        if settings.key and settings.etcd:
            raise click.UsageError(
                "a server with a key serves etcd's API only to clients with a token, and a local cluster has no "
                "tokens: use --no-etcd, or start the servers with `start --http-tokens FILE`"
            )
        count = count or len(local.servers) or SERVERS_DEFAULT
        local.up(count, settings)
    reader = StatusReader(_key_of(local))
    wait_until_ready(local, reader, min(count, settings.max_voters), timeout)
    show(local, reader, form)


@cluster.command()
@folder_option
def down(folder: Path) -> None:
    """Stop all servers of the cluster. Their data is kept, so you can start them again with 'cluster up'."""
    with LocalCluster(folder).locked() as local:
        stopped = local.down()
    say(f"stopped {_names(stopped)}" if stopped else "no server was running", err=True)


@cluster.command()
@folder_option
@format_option
def status(folder: Path, form: str) -> None:
    """Show the servers with their processes, ports and roles."""
    local = LocalCluster(folder).read()
    show(local, StatusReader(_key_of(local)), form)


@cluster.command()
@click.argument("server")
@folder_option
def kill(server: str, folder: Path) -> None:
    """Kill a server with SIGKILL.  SERVER is its number, its name or the word 'leader'."""
    _signal(folder, server, signal.SIGKILL, "killed")


@cluster.command()
@click.argument("server")
@folder_option
def pause(server: str, folder: Path) -> None:
    """Pause a server with SIGSTOP. Use 'cluster resume' to let it continue."""
    _signal(folder, server, signal.SIGSTOP, "paused")


@cluster.command()
@click.argument("server")
@folder_option
def resume(server: str, folder: Path) -> None:
    """Let a paused server continue."""
    _signal(folder, server, signal.SIGCONT, "resumed")


@cluster.command()
@click.argument("servers", metavar="A,B")
@click.option("--one-way", is_flag=True, help="Drop only the messages that A sends to B.")
@folder_option
def partition(servers: str, one_way: bool, folder: Path) -> None:
    """Cut the link between the servers A and B.

    To put several servers on one side, join them with '+'. For example, 0,1+2 cuts server 0 off from servers 1 and
    2.
    """
    local = LocalCluster(folder).read()
    sides = [[_server(local, name) for name in side.split("+")] for side in servers.split(",")]
    if len(sides) != 2 or any(server in sides[1] for server in sides[0]):
        raise click.BadParameter(f"{servers!r} does not name two sides: write A,B, or A,B+C", param_hint="A,B")
    for first in sides[0]:
        for second in sides[1]:
            # The first server drops what it would send, and the second what still reaches it. Unless the cut is
            # one-way, they do the same for the other direction.
            _set_fault(local, first, "fault.cut", {"address": second.address, "inbound": not one_way, "outbound": True})
            _set_fault(local, second, "fault.cut", {"address": first.address, "inbound": True, "outbound": not one_way})
    arrow = "->" if one_way else "<->"
    say(f"cut {_names(sides[0])} {arrow} {_names(sides[1])}; '{PROGRAM} cluster heal' restores the links", err=True)


@cluster.command()
@folder_option
def heal(folder: Path) -> None:
    """Restore all links that 'partition' has cut."""
    local = LocalCluster(folder).read()
    running = local.running()
    for server in running:
        _set_fault(local, server, "fault.heal", {})
    say(f"healed {_names(running)}", err=True)
    paused = [server for server in local.servers if server.state == "paused"]
    if paused:
        say(
            f"cannot heal the links of paused servers: {_names(paused)}. Run 'cluster resume', and then 'cluster "
            "heal' again",
            err=True,
        )


def _signal(folder: Path, server: str, number: signal.Signals, done: str) -> None:
    """Send a signal to a server, and report that with the verb `done`."""
    with LocalCluster(folder).locked() as local:
        chosen = _server(local, server)
        if number == signal.SIGKILL:
            local.kill(chosen)
        else:
            local.signal(chosen, number)
    say(f"{done} {chosen.name}", err=True)
    if chosen.port == DEFAULT_PORT and chosen.state != "running" and local.running():
        say(f"Commands ask {chosen.address} by default, which was that server. {local.advice_on_addresses()}", err=True)


def _server(local: LocalCluster, text: str) -> LocalServer:
    """The server with this number, name or address, or the present leader for "leader"."""
    if text != "leader":
        return local.server(text)
    if not local.running():
        raise LocalClusterError(f"there is no leader. {local.advice_on_addresses()}")
    # A leader that is cut off may not know yet that it has been replaced, so the highest term counts.
    leaders = [row for row in rows(local, StatusReader(_key_of(local))) if row["role"] == "leader"]
    if not leaders:
        raise LocalClusterError(
            "no server says that it is the leader. An election may be under way, so try again, or look at "
            f"'{PROGRAM} cluster status'"
        )
    return local.server(max(leaders, key=lambda row: row["term"])["name"])


def _set_fault(local: LocalCluster, server: LocalServer, op: str, arguments: Mapping[str, Any]) -> None:
    if server.state != "running":
        raise LocalClusterError(f"{server.name} is {server.state}, and only a running server can cut its links")
    with OneServerClient(server.address, key=_key_of(local), timeout_s=2.0) as client:
        client.call(op, arguments)


def _key_of(local: LocalCluster) -> ClusterKey | None:
    return load(local.settings.key) if local.settings.key else None


def _names(servers: Sequence[LocalServer]) -> str:
    return ", ".join(server.name for server in servers) or "no server"


# --- what the servers say of themselves -------------------------------------------------------------------------------


class StatusReader:
    """Asks servers for their status, and keeps the error of each running one that did not answer."""

    def __init__(self, key: ClusterKey | None) -> None:
        self._key = key
        self.errors: dict[str, ClientError] = {}
        """The error of each server that did not answer, by its name."""

    def read(self, server: LocalServer) -> Mapping[str, Any] | None:
        """The answer of a server, or None when there is none."""
        self.errors.pop(server.name, None)
        if server.state != "running":
            return None
        try:
            with OneServerClient(server.address, key=self._key, timeout_s=1.0) as client:
                status: Mapping[str, Any] = client.call("status")
                return status
        except ClientError as error:
            self.errors[server.name] = error
            return None


def show(local: LocalCluster, reader: StatusReader, form: str) -> None:
    """Print the servers, one per row, and on stderr why some did not answer."""
    show_in(form, rows(local, reader), cluster_view)
    for name, error in reader.errors.items():
        say(f"{name} does not answer: {error}", err=True)


def rows(local: LocalCluster, reader: StatusReader) -> list[dict[str, Any]]:
    """One row per server: its ports and files, its process, and its role."""
    found = []
    for server in local.servers:
        answer = reader.read(server) or {}
        found.append(
            {
                "index": server.index,
                "name": server.name,
                "address": server.address,
                "http": server.http,
                **({"etcd": server.etcd} if local.settings.etcd else {}),
                "monitor_port": server.monitor_port if local.settings.monitor else None,
                "pid": server.process.pid if server.process and server.state != "stopped" else None,
                "state": server.state,
                "role": answer.get("role"),
                "leader": answer.get("leader"),
                "term": answer.get("term"),
                "data_dir": str(local.data_dir(server)),
                "log": str(local.log(server)),
            }
        )
    return found


def cluster_view(found: Iterable[Mapping[str, Any]]) -> str:
    """The rows as a table."""
    # `columns` fills each column from the field with the name of its heading.
    servers = [{**row, "server": row["index"], "console": row["monitor_port"]} for row in found]
    etcd = ["ETCD"] if any("etcd" in row for row in servers) else []
    return columns(("SERVER", "NAME", "ADDRESS", "HTTP", *etcd, "CONSOLE", "PID", "STATE", "ROLE", "TERM"), servers)


# --- waiting until the cluster is ready -------------------------------------------------------------------------------


def wait_until_ready(local: LocalCluster, reader: StatusReader, voters: int, timeout_s: float) -> None:
    """Wait until `why_not_ready` has no objection, and show its objections on stderr meanwhile.

    Raises LocalClusterError when a server ends, with the last lines of its log, or when the time is over.  Raises
    TurnedAway as soon as a server refuses the key.
    """
    deadline = time.monotonic() + timeout_s
    shown = ""
    try:
        while reason := why_not_ready([_status(local, reader, server) for server in local.servers], voters):
            if time.monotonic() > deadline:
                error = next((f" ({name}: {error})" for name, error in reader.errors.items()), "")
                raise LocalClusterError(
                    f"the cluster is not ready after {timeout_s:g} s: {reason}{error}. The servers keep trying, and "
                    f"their logs are in {local.folder}"
                )
            if reason != shown:
                overwrite(f"waiting: {reason}")
                shown = reason
            time.sleep(READY_POLL_S)
    finally:
        if shown and is_terminal(err=True):
            # This erases the last "waiting" line.
            draw("\r\x1b[K", err=True)


def _status(local: LocalCluster, reader: StatusReader, server: LocalServer) -> Mapping[str, Any] | None:
    """The answer of a server.  Raises for a problem that does not go away by waiting."""
    if server.state == "stopped":
        # The log also has earlier runs. `log_from` is where the output of this run begins.
        log = last_lines(local.log(server), server.log_from)
        raise LocalClusterError(f"{server.name} exited; its log says:\n{log}")
    status = reader.read(server)
    error = reader.errors.get(server.name)
    if isinstance(error, TurnedAway):
        # The cluster's manifest has the key of the last 'up'; after a rotation the servers have another one.
        again = f"'cluster down', then 'cluster up {len(local.servers)} --key FILE' with the servers' key"
        raise TurnedAway(f"{server.name}: {error}; try {again}")
    return status


def why_not_ready(statuses: Sequence[Mapping[str, Any] | None], voters: int) -> str:
    """What is still missing, as a line for the user, or "" when the cluster is ready.

    statuses: the answer of each server, None for one that did not answer.  The cluster is ready when all name the same
    cluster, leader and term, see each other alive, count `voters` voters, and have started completely.
    """
    count = len(statuses)
    answers = [status for status in statuses if status is not None]
    if len(answers) < count:
        return f"{len(answers)} of {counted(count, 'server')} answer"
    # The first server of each cluster id. The list is reversed because a dict keeps the last value for a key.
    clusters = {status["cluster_id"]: status["node"] for status in reversed(answers)}
    if len(clusters) > 1:
        return _why_apart(clusters)
    leaders = {(status["leader"], status["term"]) for status in answers}
    if any(not leader for leader, _ in leaders):
        return "no leader yet"
    if len(leaders) > 1:
        return "the servers do not agree on a leader yet"
    alive = min(status["members"].get("alive", 0) for status in answers)
    if alive < count:
        return f"{alive} of {counted(count, 'member')} alive"
    voting = min(len(status["voters"]) for status in answers)
    if voting < voters:
        return f"{voting} of {counted(voters, 'voter')}"
    started = sum(not status["starting"] and status["caught_up"] for status in answers)
    return "" if started == count else f"{started} of {counted(count, 'server')} have started completely"


def _why_apart(clusters: Mapping[str, str]) -> str:
    """Why servers are in several clusters.  clusters: a server of each, by cluster id; "" is no cluster yet."""
    several = sorted((name, cluster) for cluster, name in clusters.items() if cluster)
    if len(several) < 2:
        return "the servers have not joined one cluster yet"
    named = " and ".join(f"{name} is in cluster {cluster}" for name, cluster in several[:2])
    return (
        f"{named}, and clusters never merge. If you emptied the folder of server 0, that server has started a new "
        "cluster. Stop it with 'cluster kill 0', empty its folder again, and run 'start' on that folder once with "
        "--peer set to another server"
    )
