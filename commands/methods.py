"""`methods`: what the methods of replicated classes cost, summed over the whole cluster."""

from typing import Final

import click

from actors.edge.console.views import Row, table
from commands.common.remote import Remote, remote_command

_COUNTS: Final = {
    "CALLS": "calls",
    "ERRORS": "errors",
    "READ": "rows_read",
    "WRITTEN": "rows_written",
    "FETCHES": "fetches",
    "LOST": "lost_commits",
}
_INSTANCE_COUNTS: Final = {header: name for header, name in _COUNTS.items() if name != "fetches"}


@click.command()
@click.option("--instances", is_flag=True, help="List the 50 busiest instances instead of the methods.")
@remote_command()
def methods(remote: Remote, instances: bool) -> None:
    """Show which methods or instances are slow or have conflicts.

    The command lists the methods of your replicated classes, sorted by their total time. It adds up the calls that all
    programs have reported since the servers were started, and names any server whose figures are missing.
    """
    from transport.client.errors import BadRequest, Refused

    with remote.client() as client:
        try:
            report = client.call("methods.instances" if instances else "methods")
        except BadRequest, Refused:
            release = client.call("version")["version"]  # This fails too if the key file is the problem.
            raise Refused(
                f"this server runs Quorate {release}, which does not keep these statistics. Upgrade it, or choose "
                "another server with --address"
            ) from None
    remote.show(report, _view)


def _view(report: Row) -> str:
    text = "No calls have been reported yet. Programs report their calls about every 5 seconds."
    if report.get("instances"):
        headers: tuple[str, ...] = ("CLASS", "INSTANCE", "TOTAL", "MEAN", *_INSTANCE_COUNTS)
        text = table(headers, map(_instance_cells, report["instances"]))
    elif report.get("methods"):
        headers = ("CLASS", "METHOD", "TOTAL", "MEAN", "P99", *_COUNTS, "CONTESTED")
        text = table(headers, map(_cells, report["methods"]))
    notes = [f"{server['name']} is not included, because it {server['why']}." for server in report["missing"]]
    return "\n".join([text, *notes])


def _cells(row: Row) -> list[str]:
    times = map(_time, (row["total_s"], row["total_s"] / row["calls"], row["p99_s"]))
    counts = (f"{row[name]:,}" for name in _COUNTS.values())
    return [row["class"], row["method"] or "(others)", *times, *counts, row["contested"]]


def _instance_cells(row: Row) -> list[str]:
    times = map(_time, (row["total_s"], row["total_s"] / row["calls"]))
    return [row["class"], row["instance"], *times, *(f"{row[name]:,}" for name in _INSTANCE_COUNTS.values())]


def _time(seconds: float | None) -> str:
    if seconds is None:
        return ""
    return f"{seconds:,.1f} s" if round(seconds, 3) >= 1 else f"{seconds * 1000:.3g} ms"
