"""Measure gossip among many in virtual time: `python -m tests.membership`.

Ends with 0 if every goal is reached, 1 if one is missed, 2 for wrong usage, and 130 when interrupted.

`--only detection` measures one part, and ends with exit code 1 if a goal is missed.
"""

from __future__ import annotations

import os
import sys

import click

from tests.membership.measure import MEASUREMENTS, missed
from tests.membership.tables import all_tables

EXIT_MISSED = 1
EXIT_INTERRUPTED = 130


@click.command()
@click.option("--only", multiple=True, type=click.Choice(list(MEASUREMENTS)), help="Measure only these.")
@click.option("--jobs", type=click.IntRange(1), default=os.cpu_count() or 1, show_default=True, help="Processes.")
def main(only: tuple[str, ...], jobs: int) -> None:
    """Measure, print the figures, and say which goals are missed."""
    figures = {}
    for name in only or [name for name in MEASUREMENTS if name != "huge"]:
        click.echo(f"{name} ...", err=True)
        figures[name] = MEASUREMENTS[name](jobs)
    print(all_tables(figures))
    for goal in (found := missed(figures)):
        click.echo(f"missed: {goal}", err=True)
    sys.exit(EXIT_MISSED if found else 0)


if __name__ == "__main__":
    try:
        main(standalone_mode=True)
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
