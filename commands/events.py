"""The commands `event`, `query` and `reachability`: messages to all members, and their answers.

They follow Serf's commands of the same names. The messages travel by gossip and not through Raft, so they need no
quorum.

A query goes through one server. "query.send" starts it, and its answer (`asked`) has the query's id, its timeout, and
the members that are `expected` to reply. "query.follow" then streams three types of reply:

- "ack" says that a member has received the query.
- "answer" has the response of a member's event handler, or an `error`.
- "done" comes last, when all have replied or the time is over. Its `missing` names the members that did not
  acknowledge.
"""

import time
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final

import click
from click.core import ParameterSource
from msgspec.structs import replace

from actors.edge.events.event_json import RESTART
from commands.common.groups import CommandGroup
from commands.common.printing import say, say_json, say_lines
from commands.common.remote import DEFAULT_TIMEOUT_S, Remote, remote_command
from commands.monitor import follow
from quorate.settings.option_types import NON_EMPTY, TAGS, TEXT, joined
from transport.errors import QuorateError
from transport.util.text import counted, escaped

PING: Final = "_quorate_ping"
"""A query that every member acknowledges, and that runs no event handler."""

TIPS: Final = (
    "If a member is missing here but alive in 'members', it is busy, paused, or cut off from only this server.",
    "  Run this command with the --address of another server, to see whether that server reaches the member.",
    "  Run 'members --why NAME' to see what others know about the member, and 'rtt NAME' to see its network delay.",
    "  Unless the member answers again, 'members' will soon show it as suspect, and then as failed.",
)


@click.group(cls=CommandGroup, no_args_is_help=True)
def event() -> None:
    """Send events to all members, and watch events."""


@event.command()
@click.argument("name", type=TEXT)
@click.argument("payload", type=TEXT, default="")
@click.option(
    "--coalesce/--no-coalesce",
    default=True,
    show_default=True,
    help="Allow event handlers to skip this event if a newer event with the same name follows immediately.",
)
@remote_command()
def send(remote: Remote, name: str, payload: str, coalesce: bool) -> None:
    """Send a user event to all members. NAME and PAYLOAD together can be up to 512 bytes long."""
    answer = remote.ask("event.send", {"name": name, "payload": payload.encode(), "coalesce": coalesce})
    remote.show(answer, lambda value: f"event {name!r} sent (Lamport time {value['ltime']})")


@event.command()
@click.option(
    "--name",
    "names",
    type=NON_EMPTY,
    multiple=True,
    metavar="NAME",
    help="Show only events with this name or of this kind, such as member-failed, user or query. Can be repeated.",
)
@click.option("--recent", is_flag=True, help="First show the recent events that the server still has.")
@remote_command()
def watch(remote: Remote, names: tuple[str, ...], recent: bool) -> None:
    """Show events as they happen.

    You see user events, queries, and an event whenever a member joins, changes, fails or leaves. With --format json
    or jsonl, each event is printed as one object per line. The command runs until you interrupt it or the server
    stops.
    """
    for row in follow(remote, "event.watch", {"recent": recent}, "events"):
        # This row is a notice from the server that its feed has restarted, so no filter applies to it.
        if row["event"] == RESTART:
            say(row["reason"], err=True)
        elif not names or row["event"] in names or row.get("name") in names:
            remote.show_row(row, _event_line)


@click.command()
@click.argument("name", type=TEXT)
@click.argument("payload", type=TEXT, default="")
@click.option(
    "--node",
    "nodes",
    type=TEXT,
    multiple=True,
    metavar="NAME",
    help="Ask only the member with this name or id. Can be repeated.",
)
@click.option(
    "--tag",
    "tags",
    type=TAGS,
    multiple=True,
    metavar="K=RE",
    help="Ask only members whose tag K matches the regular expression RE.",
)
@click.option("--no-ack", is_flag=True, help="Do not ask for acknowledgements, and show only responses.")
@click.option(
    "--relay-factor",
    type=click.IntRange(0, 8),
    default=0,
    show_default=True,
    help="Also relay each reply through this many other members.",
)
@remote_command()
def query(
    remote: Remote,
    name: str,
    payload: str,
    nodes: tuple[str, ...],
    tags: tuple[dict[str, str], ...],
    no_ack: bool,
    relay_factor: int,
) -> None:
    """Send a query to all or some members, and show their replies.

    The command exits when all members have replied, or after --timeout. By default, it waits as long as gossip
    needs to reach all members. That takes 0.8 s to 10 s, depending on the profile and the size of the cluster.
    """
    # Here --timeout is the time that the members get. The requests to our own server have their own, longer limit.
    wanted = {
        "name": name,
        "payload": payload.encode(),
        "timeout_s": _asked_timeout_s(remote),
        "nodes": list(nodes),
        "tags": joined(tags),
        "ack": not no_ack,
        "relays": relay_factor,
    }
    asked = _with_usual_timeout(remote).ask("query.send", wanted)
    replies = _replies(remote, asked)
    if remote.form == "table":
        say(f"Query {name!r} dispatched")
        _show(replies, "" if no_ack else f" of {len(asked['expected'])}")
    elif remote.form == "jsonl":
        for reply in replies:
            say_json(reply)
    else:
        say_json(_report(asked, list(replies)), indent=2)


@click.command()
@click.option("--verbose", is_flag=True, help="Show each acknowledgement, and how long the query took.")
@remote_command()
def reachability(remote: Remote, verbose: bool) -> None:
    """Test whether all live members can be reached. The exit code is 1 if a member cannot be reached."""
    members = _with_usual_timeout(remote).ask("members")
    live = [member for member in members if member["status"] not in ("failed", "left")]
    began = time.monotonic()
    asked = _with_usual_timeout(remote).ask("query.send", {"name": PING, "timeout_s": _asked_timeout_s(remote)})
    is_table = remote.form == "table"
    if is_table:
        say(f"Total members: {len(members)}, live members: {len(live)}")
        say("Starting reachability test...")
    replies, last_s = [], 0.0
    for reply in _replies(remote, asked):
        replies.append(reply)
        if reply["type"] == "ack":
            last_s = time.monotonic() - began
            if verbose and is_table:
                say_lines(f"\tAck from {escaped(reply['from'])!r}")
    took_s = time.monotonic() - began
    report: dict[str, Any] = _report(asked, replies) | {"took_s": round(took_s, 3), "last_ack_s": round(last_s, 3)}
    if not is_table:
        # The format is JSON here, so the function for a table is never called.
        remote.show(report, str)
    elif verbose:
        say(f"Query time: {took_s:.2f} sec, time to last response: {last_s:.2f} sec")
    if is_table and not report["missing"]:
        say("Successfully contacted all live nodes")
    if report["missing"]:
        for tip in TIPS if is_table else ():
            say(tip, err=True)
        raise QuorateError(
            f"{counted(len(report['acks']), 'member')} of {len(report['expected'])} acknowledged; missing: "
            f"{escaped(', '.join(report['missing']))}"
        )


def _asked_timeout_s(remote: Remote) -> float:
    """The value of --timeout, or 0 if it was not given: the server computes a time then."""
    source = click.get_current_context().get_parameter_source("timeout")
    return 0.0 if source is ParameterSource.DEFAULT else remote.timeout_s


def _with_usual_timeout(remote: Remote) -> Remote:
    """The same server with at least the default timeout, so that a short --timeout limits only the members."""
    return replace(remote, timeout_s=max(remote.timeout_s, DEFAULT_TIMEOUT_S))


def _replies(remote: Remote, asked: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Each reply as it comes.  The type of the last one is "done"."""
    for reply in follow(_with_usual_timeout(remote), "query.follow", {"query": asked["id"]}, "replies"):
        yield reply
        if reply["type"] == "done":
            return


def _report(asked: Mapping[str, Any], replies: list[dict[str, Any]]) -> dict[str, Any]:
    """The result of a query for --format json. The last of the `replies` is the one of type "done"."""
    return {
        "timeout_s": asked["timeout_s"],
        "expected": asked["expected"],
        "acks": sorted(reply["from"] for reply in replies if reply["type"] == "ack"),
        "responses": [
            {key: value for key, value in reply.items() if key != "type"}
            for reply in replies
            if reply["type"] == "answer"
        ],
        "missing": replies[-1]["missing"],
    }


def _clock(time_text: str) -> str:
    """The time of an event in this machine's time zone, with the date if it was not today."""
    seen = datetime.fromisoformat(time_text).astimezone()
    is_today = seen.date() == datetime.now().astimezone().date()
    return seen.strftime("%H:%M:%S" if is_today else "%Y-%m-%d %H:%M:%S")


def _event_line(row: Mapping[str, Any]) -> str:
    """The line for an event about a member, or else for a user event or a query. Only a query says who it is from."""
    clock = _clock(row["time"])
    if "member" in row:
        member = row["member"]
        tags = ",".join(f"{key}={value}" for key, value in sorted(member["tags"].items()))
        about = row.get("reason", tags)
        return escaped(f"{clock}  {row['event']}  {member['name']}  {member['address']}  {about}".rstrip())
    asker = f" from {row['from']}" if "from" in row else ""
    text = f"{clock}  {row['event']}:{row['name']}  (Lamport time {row['ltime']}){asker}  {_payload(row)}"
    return escaped(text.rstrip())


def _show(replies: Iterator[dict[str, Any]], of_expected: str) -> None:
    """Print the replies and their totals, as Serf does.

    of_expected: the end of the line "Total Acks: 2 of 3", or "" to leave that line out.
    """
    counts = {"ack": 0, "answer": 0}
    for reply in replies:
        if reply["type"] in counts:
            counts[reply["type"]] += not reply.get("error")
            say(_reply_line(reply))
    if of_expected:
        say(f"Total Acks: {counts['ack']}{of_expected}")
    say(f"Total Responses: {counts['answer']}")
    # `reply` is now the last one, of type "done", which names the members that did not acknowledge.
    if reply["missing"]:
        say(f"No ack from: {escaped(', '.join(reply['missing']))}", err=True)


def _reply_line(reply: Mapping[str, Any]) -> str:
    if reply["type"] == "ack":
        return escaped(f"Ack from {reply['from']!r}")
    if reply["error"]:
        return escaped(f"No response from {reply['from']!r}: {reply['error']}")
    return escaped(f"Response from {reply['from']!r}: {_payload(reply)}")


def _payload(row: Mapping[str, Any]) -> str:
    return str(row["payload"]) if "payload" in row else f"base64:{row['payload_base64']}"
