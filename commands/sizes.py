"""`sizes`: which tables, queues and topics fill the store."""

import click

from actors.edge.console.views import Row, table
from commands.common.remote import Remote, remote_command
from transport.util.text import amount, duration


@click.command()
@click.option("--instances", is_flag=True, help="List the 50 largest instances instead of the tables.")
@remote_command(timeout_s=30)
def sizes(remote: Remote, instances: bool) -> None:
    """Show which tables or instances fill the store.

    The command estimates the memory of the largest tables, queues and topics, summed over the instances of each class.
    Plain keys are grouped by their first segment.
    """
    from transport.client.errors import BadRequest, Refused

    with remote.client() as client:
        try:
            report = client.call("sizes.instances" if instances else "sizes")
        except BadRequest, Refused:
            release = client.call("version")["version"]  # This fails too if the key file is the problem.
            raise Refused(
                f"this server runs Quorate {release}, which cannot estimate these sizes. Upgrade it, or choose "
                "another server with --address"
            ) from None
    remote.show(report, _instances_view if instances else _view)


def _view(report: Row) -> str:
    total, limit = report["total_bytes"], report["limit_bytes"]

    def size(count: int) -> tuple[str, str]:
        return amount(count), f"{count / max(total, 1):.0%}"

    rows = []
    for line in report["tables"]:
        name = ".".join(filter(None, (line["class"], line["name"])))
        rows.append((name, line["kind"], f"{line['rows']:,}", *size(line["bytes"]), _in_indexes(line)))
    if report["hidden_bytes"]:
        rows.append(("(hidden by your rights)", "", "", *size(report["hidden_bytes"]), ""))
    rows.append(("(other keys and leases)", "", "", *size(report["other_bytes"]), ""))

    used = f"The store takes {amount(total)} {'without compression' if report['limit'] == 'quota' else 'of memory'}"
    if limit:
        used += f", which is {total / limit:.0%} of its {report['limit']} of {amount(limit)}"
    text = table(("NAME", "KIND", "ROWS", "SIZE", "SHARE", "IN INDEXES"), rows)
    return f"{text}\n{used}. The lines are estimates{_age(report)}."


def _instances_view(report: Row) -> str:
    if not report["instances"]:
        return "No instance that you may read has stored anything."
    rows = [
        (line["class"], line["instance"], f"{line['keys']:,}", amount(line["bytes"]), _in_indexes(line))
        for line in report["instances"]
    ]
    text = table(("CLASS", "INSTANCE", "KEYS", "SIZE", "IN INDEXES"), rows)
    measure = "in memory" if report["is_compressed"] else "without compression"
    return f"{text}\nThese are the sizes of the rows and indexes {measure}. They are estimates{_age(report)}."


def _in_indexes(line: Row) -> str:
    return f"{line['index_bytes'] / max(line['bytes'], 1):.0%}" if line["index_bytes"] else ""


def _age(report: Row) -> str:
    return f" from {duration(report['age_s'])} ago" if report["age_s"] >= 1 else ""
