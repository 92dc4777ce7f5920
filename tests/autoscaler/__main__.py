"""`make platform`: replace all three servers again and again under writes, then scale to 7, 3, 1 and 3."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import cycle, islice, product
from pathlib import Path
from signal import SIGKILL, SIGTERM, default_int_handler, signal

import click

from tests.autoscaler.group import Group
from tests.autoscaler.hosts import HostGroup
from tests.autoscaler.writer import Writer

ROW = "{:<28}{:>9}{:>8}{:>13}{:>8}{:>9}{:>9}{:>12}"


def steps(group: Group, writer: Writer, rounds: int) -> Iterator[str]:
    """Do each step, and then give its name."""
    # In this order no kill follows a kill at once: two of four servers are half of the votes.
    ways = cycle(product((SIGTERM, SIGKILL), ("stop", "start")))
    for number, (how, first) in enumerate(islice(ways, rounds), start=1):
        group.replace_all(how, starts_first=first == "start")
        yield f"{number}: {first} first, {how.name}"
    group.options = (*group.options, "--leave-on-stop")
    group.replace_all(SIGTERM, starts_first=True)
    yield "roll out --leave-on-stop"
    for size in (7, 3, 1, 3):
        writer.knows_the_newest()
        group.scale(size)
        yield f"scale to {size}"


def sizes(group: Group) -> tuple[int, ...]:
    """What might pile up in a server: voters, servers in Raft, members in gossip, and file descriptors."""
    server = group.servers[0]
    peers, files = server.ask("raft.peers"), list(Path(f"/proc/{server.pid}/fd").iterdir())
    return sum(peer["voter"] for peer in peers), len(peers), len(server.ask("members")), len(files)


@click.command(help=__doc__)
@click.option("--rounds", type=click.IntRange(0), default=20, help="How often all servers are replaced.")
@click.option("--late", default=2.0, help="Fail if a put takes more seconds.")
@click.option("--hosts", is_flag=True, help="Give each server a host of its own (root; Debian: iproute2).")
def main(rounds: int, late: float, *, hosts: bool) -> None:
    """Print a row for each step."""
    signal(SIGTERM, default_int_handler)  # so that the servers end too
    folder = Path(tempfile.mkdtemp(prefix="quorate-platform-"))
    click.echo(f"data and logs are in {folder}, and stay there after a failure")
    click.echo(ROW.format("step", "took", "puts", "slowest put", "voters", "in Raft", "members", "open files"))
    with ExitStack() as stack:
        group = (HostGroup if hosts else Group)(folder, stack, "--profile=lan")
        group.scale(3)
        with Writer(group) as writer:
            writer.serves_again()
            began, first = time.monotonic(), writer.writes
            for step in steps(group, writer, rounds):
                writer.serves_again()
                took, slowest = f"{time.monotonic() - began:.1f} s", f"{writer.slowest_s(first):.2f} s"
                click.echo(ROW.format(step, took, writer.writes - first, slowest, *sizes(group)))
                began, first = time.monotonic(), writer.writes
        writer.check()
    click.echo(f"{writer.writes:,} puts, none failed, lost or applied twice; the slowest: {writer.slowest_s():.2f} s")
    if writer.slowest_s() > late:
        raise click.ClickException(f"a put took more than {late:g} s")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
