"""The command `top`: members, roles, lag and throughput, kept up to date on a terminal.

Every second we take a `ServerSample` of the answers to four requests. The rates come from the difference between two
samples. Committed entries are those of the whole cluster, and requests those of this server's clients.

If the output is not a terminal, or --format asks for something other than a table, we take two samples and print once.
"""

import re
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import click
from attrs import frozen

from actors.edge.console.views import cell, table
from commands.common.printing import is_terminal, plain
from commands.common.remote import Remote, remote_command
from commands.monitor import LongPoller
from transport.errors import QuorateError
from transport.system.terminal import read_keys, single_keys
from transport.util.text import escaped

if TYPE_CHECKING:
    from rich.console import Group

PERIOD_S: Final = 1.0
COLUMNS: Final = ("NAME", "ADDRESS", "STATUS", "ROLE", "VOTER", "LAG", "RTT")
_DISPENSABLE: Final = ("VOTER", "RTT", "ADDRESS", "LAG")
"""The columns that a narrow terminal loses, in this order."""
_STYLES: Final = {"alive": "green", "suspect": "yellow", "leaving": "yellow", "failed": "bold red", "left": "dim"}

Json = dict[str, Any]


@frozen
class ServerSample:
    """What a server answered at one time.

    at: this machine's monotonic clock, in seconds.
    members, peers: the servers as gossip sees them, and as Raft does.
    requests: the server's counters. "writes" and "reads" each have the number of `commands` so far, and a histogram of
        latencies, `buckets`, whose upper bounds are in "bounds_s".
    """

    at: float
    status: Json
    members: list[Json]
    peers: list[Json]
    requests: Json


@click.command()
@remote_command()
def top(remote: Remote) -> None:
    """Show a live view of members, roles, lag and throughput.

    Press q to quit. If the output is a pipe, the view is printed once as plain text.
    """
    is_table = remote.form == "table"
    with LongPoller(remote) as poller:
        first = _sample(poller, is_table=is_table)
        if not is_terminal() or not is_table:
            time.sleep(PERIOD_S)
            second = _sample(poller, is_table=is_table)
            remote.show(_report(first, second), lambda _: _plain(first, second))
            return
        _live(poller, first)


def _sample(poller: LongPoller, *, is_table: bool = True) -> ServerSample:
    answers = [poller.ask(op) for op in ("status", "members", "raft.peers", "requests")]
    # `plain` escapes the control characters in names, which would garble a table. Other formats get the exact texts.
    return ServerSample(time.monotonic(), *(plain(answers) if is_table else answers))


# --- figures ----------------------------------------------------------------------------------------------------------


def rates(before: ServerSample, after: ServerSample) -> Json:
    """The per-second rates between two samples, and the 99th percentile of request latency.

    A restarted actor begins its counters anew. A difference that is negative for that reason counts as 0.
    """
    elapsed_s = max(after.at - before.at, 1e-3)
    commits = after.status["commit_index"] - before.status["commit_index"]
    found: Json = {"commits_per_s": round(max(commits, 0) / elapsed_s, 1)}
    for kind in ("write", "read"):
        then, now = before.requests[f"{kind}s"], after.requests[f"{kind}s"]
        counts = [max(b - a, 0) for a, b in zip(then["buckets"], now["buckets"], strict=True)]
        found[f"{kind}s_per_s"] = round(max(now["commands"] - then["commands"], 0) / elapsed_s, 1)
        found[f"{kind}_p99_ms"] = quantile_ms(after.requests["bounds_s"], counts, 0.99)
    return found


def quantile_ms(bounds_s: Sequence[float], counts: Sequence[int], share: float) -> float | None:
    """Return the upper bound of the bucket that holds a quantile, such as 0.99, or None if nothing was counted.

    `counts` has one more bucket than there are bounds, for all longer durations. For that one we return the last bound.
    """
    total = sum(counts)
    if not total:
        return None
    seen = 0
    for bound, count in zip(bounds_s, counts, strict=False):
        seen += count
        if seen >= share * total:
            return bound * 1000
    return bounds_s[-1] * 1000


def _report(before: ServerSample, after: ServerSample) -> Json:
    servers = [dict(zip(map(str.lower, COLUMNS), row, strict=True)) for row in rows(after)]
    return {"status": after.status, "servers": servers, **rates(before, after)}


def rows(sample: ServerSample) -> list[tuple[str, ...]]:
    """One row per member, and one per server of the Raft configuration that is not a member."""
    peers = {peer["id"]: peer for peer in sample.peers}
    # Each member takes its peer out of `peers`, which leaves the servers that gossip does not know.
    known = [(member, peers.pop(member["id"], {})) for member in sample.members]
    only_in_raft = [({"name": peer["name"], "address": peer["address"]}, peer) for peer in peers.values()]
    return [_row(member, peer) for member, peer in [*known, *only_in_raft]]


def _row(member: Json, peer: Json) -> tuple[str, ...]:
    is_gone = member.get("status") in ("failed", "left")
    rtt = None if is_gone or member.get("rtt_ms") is None else f"{member['rtt_ms']:g} ms"
    shown = (member["name"], member["address"], member.get("status"), peer.get("role"), peer.get("voter"))
    return tuple(map(cell, (*shown, peer.get("lag"), rtt)))


def headline(sample: ServerSample) -> str:
    """One line about the cluster."""
    status = sample.status
    quorum = "quorum" if status["quorum"] else "NO QUORUM: nothing can be written"
    leader = escaped(status["leader"]) or "nobody"
    index = f"commit {status['commit_index']}, applied {status['applied_index']}"
    return f"cluster {cell(status['cluster_id'])}   {leader} leads in term {status['term']}   {quorum}   {index}"


def throughput(found: Json, sample: ServerSample) -> str:
    """One line about the rates."""
    return (
        f"{found['commits_per_s']:,.0f} entries/s committed; at {escaped(sample.status['node'])}: "
        f"{_rate(found, 'write')}, {_rate(found, 'read')}, {sample.requests['in_progress']} in progress"
    )


def _rate(found: Json, kind: str) -> str:
    ms = found[f"{kind}_p99_ms"]
    return f"{found[f'{kind}s_per_s']:,.0f} {kind}s/s" + ("" if ms is None else f" (p99 {ms:.3g} ms)")


def _plain(before: ServerSample, after: ServerSample) -> str:
    return "\n".join([headline(after), throughput(rates(before, after), after), "", table(COLUMNS, rows(after))])


# --- the screen -------------------------------------------------------------------------------------------------------


def _live(poller: LongPoller, before: ServerSample) -> None:
    from rich.console import Console
    from rich.live import Live

    after, last_error = before, ""
    with single_keys(), Live(console=Console(), screen=True, auto_refresh=False) as live:
        while True:
            live.update(_screen(before, after, last_error, live.console.width), refresh=True)
            if _is_quit(PERIOD_S):
                return
            try:
                before, after, last_error = after, _sample(poller), ""
            except QuorateError as error:
                # The server may be restarting: keep the last picture, and show the error.
                last_error = escaped(str(error))


def _screen(before: ServerSample, after: ServerSample, last_error: str, width: int) -> Group:
    from rich.cells import cell_len
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    # We turn the rows into columns, so that we can drop some. Each column has its heading as its first cell.
    columns = {cells[0]: cells for cells in zip(COLUMNS, *rows(after), strict=True)}
    for name in _DISPENSABLE:
        # A column is as wide as its widest text, and there are two blanks between columns.
        if sum(max(map(cell_len, cells)) + 2 for cells in columns.values()) - 2 > width:
            del columns[name]
    shown = Table(box=None, pad_edge=False, header_style="bold")
    for name in columns:
        shown.add_column(name, justify="right" if name in ("LAG", "RTT") else "left", overflow="fold")
    for row in [*zip(*columns.values(), strict=True)][1:]:  # These are rows again, without the headings.
        # Each cell is a `Text`, because rich would read markup in a plain string, and a name may contain some.
        shown.add_row(*(Text(cell, style=_STYLES.get(cell, "")) for cell in row))
    style = "" if after.status["quorum"] else "bold red"
    return Group(
        Text(_wrapped(headline(after), width), style=style),
        Text(_wrapped(throughput(rates(before, after), after), width)),
        Text(last_error, style="bold red"),
        shown,
        Text("\nq quits", style="dim"),
    )


def _wrapped(text: str, width: int) -> str:
    """Break a line between its parts, so that no number is parted from its unit."""
    # A part ends after a comma or a semicolon with its blank, or after three blanks.
    first, *parts = re.split("(?<=[,;] )|(?<=   )", text)
    lines = [first]
    for part in parts:
        if len(lines[-1] + part.rstrip()) > width:
            lines.append("")
        lines[-1] += part
    return "\n".join(map(str.rstrip, lines))


def _is_quit(within_s: float) -> bool:
    """Wait for `within_s`, or until a key that quits is pressed; returns whether one was."""
    # Byte 3 is Ctrl-C, in case the terminal delivers it as a key.
    return bool(set(b"qQ\x03").intersection(read_keys(within_s)))
