"""`make replicas`: identical replicas of the booking example come and go under bookings."""

from __future__ import annotations

import shutil
import tempfile
import time
from pathlib import Path
from signal import SIGTERM, default_int_handler, signal

import click

from tests.package.installing import run
from tests.replicas.fleet import deployment
from tests.replicas.ledger import Ledger
from tests.replicas.mailbox import mails_of
from tests.replicas.pairs import play_seeds
from tests.replicas.recipe import build
from tests.replicas.trial import Trial
from tests.support.releases import PREVIOUS, export

SHORT = ("five", "blue-green", "crash-loop", "staging", "zero", "mails", "upgrade", "pairs")
FULL = (
    *("five", "surge", "replace", "blue-green", "scale", "crash-loop", "zone", "cut-off", "staging", "staging-named"),
    *("zero", "zero-in-turn", "kill", "kill-after-schedule", "two-of-three", "three-of-five", "blue-green-killed"),
    *("majority-cut-off", "version-2", "mails", "upgrade", "controls", "pairs"),
)
SEEDS = {"short": (3,), "full": range(20)}
ROW = "{:<22}{:>9}{:>10}{:>17}  {}"


def play(trial, ledger, stages):
    """Print a row for each stage."""
    for stage in stages:
        began = time.monotonic()
        ledger.reset_gap()
        remark = getattr(trial, stage.replace("-", "_"))()
        took = f"{time.monotonic() - began:.0f}"
        click.echo(ROW.format(stage, took, len(ledger.confirmed), f"{ledger.longest_gap_s:.1f}", remark or ""))


@click.command()
@click.option("--size", type=click.Choice(["short", "full"]), default="full", show_default=True)
@click.option("--keep", is_flag=True, help="Keep the logs after a success too.")
@click.option("--seed", "seeds", type=int, multiple=True, help="A seed of the stage pairs, in place of the size's.")
@click.option("--jobs", type=click.IntRange(1), default=4, show_default=True, help="How many seeds run side by side.")
@click.argument("stages", nargs=-1, type=click.Choice(FULL))
def main(size, keep, seeds, jobs, stages):
    """Run these STAGES, or all of the size.  It needs root."""
    signal(SIGTERM, default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="quorate-replicas-"))
    click.echo(f"The logs are in {folder}, and stay there after a failure.")
    variables, key = build(folder), folder / "cluster.key"
    run(folder / "env/bin/quorate", "keys", "generate", key, cwd=folder)
    stages, previous = stages or {"short": SHORT, "full": FULL}[size], {}
    if "upgrade" in stages:
        built = build(folder / "previous", export(folder / "previous/sources", PREVIOUS))
        previous = {name: built[name] for name in ("PATH", "PYTHONPATH")}
    click.echo(ROW.format("stage", "seconds", "bookings", "longest gap, s", ""))
    if in_turn := [stage for stage in stages if stage != "pairs"]:
        with deployment(folder, key, variables) as (fleet, bucket), mails_of(fleet) as mails:
            ledger = Ledger(fleet)
            play(Trial(fleet, ledger, bucket, mails, size == "short", previous), ledger, in_turn)
    if "pairs" in stages:
        for row in play_seeds(folder, key, variables, seeds or SEEDS[size], jobs):
            click.echo(ROW.format(*row))
    click.echo(
        "No second cluster has served, no seat was sold twice, and only unshipped bookings were lost with disks."
    )
    if not keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
