"""`make replicas`: identical replicas of the booking example come and go under bookings."""

from __future__ import annotations

import shutil
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from signal import SIGTERM, default_int_handler, signal

import click

from tests.operating.hosts import Hosts
from tests.package.installing import run
from tests.replicas.bucket import Bucket
from tests.replicas.fleet import Fleet
from tests.replicas.ledger import Ledger
from tests.replicas.recipe import build
from tests.replicas.trial import Trial
from tests.support.seaweed import seaweed

SHORT = ("five", "blue-green", "crash-loop", "staging", "zero", "kill")
FULL = (
    *("five", "surge", "blue-green", "scale", "crash-loop", "zone", "cut-off", "staging", "staging-named"),
    *("zero", "zero-in-turn", "kill", "kill-after-schedule", "controls"),
)
ROW = "{:<22}{:>9}{:>10}{:>17}"


def play(trial, ledger, stages):
    """Print a row for each stage."""
    click.echo(ROW.format("stage", "seconds", "bookings", "longest gap, s"))
    for stage in stages:
        began = time.monotonic()
        ledger.reset_gap()
        getattr(trial, stage.replace("-", "_"))()
        took = f"{time.monotonic() - began:.0f}"
        click.echo(ROW.format(stage, took, len(ledger.confirmed), f"{ledger.longest_gap_s:.1f}"))


@click.command()
@click.option("--size", type=click.Choice(["short", "full"]), default="full", show_default=True)
@click.option("--keep", is_flag=True, help="Keep the logs after a success too.")
@click.argument("stages", nargs=-1, type=click.Choice(FULL))
def main(size, keep, stages):
    """Run these STAGES, or all of the size.  It needs root."""
    signal(SIGTERM, default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="quorate-replicas-"))
    click.echo(f"The logs are in {folder}, and stay there after a failure.")
    variables, key = build(folder), folder / "cluster.key"
    run(folder / "env/bin/quorate", "keys", "generate", key, cwd=folder)
    with ExitStack() as stack:
        network = Hosts(folder, stack)
        fleet = Fleet("app", network, key, variables)
        s3 = stack.enter_context(seaweed(folder / "s3", network.enter()))
        bucket = Bucket(s3, variables["QUORATE_BACKUP_TO"])
        # The recipes' grace. Up to seven replicas share the processors, and gunicorn may need over 5 s to end.
        fleet.variables |= s3.environment | {"QUORATE_GRACE": "25"}
        ledger = Ledger(fleet)
        play(Trial(fleet, ledger, bucket, size == "short"), ledger, stages or {"short": SHORT, "full": FULL}[size])
    click.echo("No second cluster has served, no seat was sold twice, and no booking is lost but by SIGKILL of all.")
    if not keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
