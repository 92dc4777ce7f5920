"""Search all states of follower_commit.pml with Spin. The rule has to hold, and each mutant has to break an invariant.

`--size 4 3 2 4` checks the rule alone, with so many servers (up to 5), first voters, terms and entries.
"""

import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

from bench.needs import require
from tests.support.tool import run_tool

MODEL = Path(__file__).with_name("follower_commit.pml")


class Size(NamedTuple):
    servers: int = 3
    voters: int = 3
    terms: int = 2
    entries: int = 3


SIZES = Size(terms=3), Size(voters=2, entries=4), Size(servers=4, voters=4)
MUTANTS = {
    "ANNOUNCES_BEFORE_ITS_SYNC": Size(),
    "COMMITS_BEFORE_ITS_SYNC": Size(),
    "ANNOUNCES_TO_ANY_VOTER": Size(servers=5, voters=5, entries=2),
    "READS_IGNORE_THE_FLOOR": Size(),
    "FLOOR_FORGETS_A_REMOVED_VOTER": Size(),
    "COMMITS_OLDER_TERMS": Size(terms=4, entries=2),
    "TWO_CHANGES_AT_A_TIME": Size(servers=4, voters=4, entries=4),
    "USES_AN_OLD_ANNOUNCEMENT": Size(terms=3),
}


def search(size, mutant="NONE"):
    """The invariant that breaks, or None; and the number of states that were searched."""
    defined = [f"-D{name.upper()}={value}" for name, value in {**size._asdict(), "mutant": mutant}.items()]
    with TemporaryDirectory() as folder:
        subprocess.run(["spin", "-o2", *defined, "-a", MODEL], cwd=folder, check=True)
        subprocess.run(["cc", "-w", "-O1", "-DSAFETY", "-DNOREDUCE", "-o", "pan", "pan.c"], cwd=folder, check=True)
        said = subprocess.run(["./pan", "-E", "-n"], cwd=folder, check=True, capture_output=True, text=True).stdout
    broken = re.search(r"assertion violated (\w+) ", said)
    if not broken and ("errors: 0" not in said or re.search("not completed|too small", said)):
        raise click.ClickException(f"Spin did not search all states:\n{said}")
    return broken and broken[1], int(float(re.search(r"(\S+) states, stored", said)[1]))


@click.command(help=__doc__)
@click.option("--size", type=(click.IntRange(1, 5), click.IntRange(1, 5), int, int))
@click.pass_context
def check(ctx, size):
    require(["spin", "cc"])
    has_failed = False
    for one in [Size(*size)] if size else SIZES:
        broken, states = search(one)
        has_failed |= bool(broken)
        click.echo(f"the rule, {one}: " + (f"BREAKS {broken}" if broken else f"holds in all {states:,} states"))
    for mutant in () if size else MUTANTS:
        broken, _ = search(MUTANTS[mutant], mutant)
        has_failed |= not broken
        click.echo(f"{mutant}: " + (f"caught by {broken}" if broken else "SURVIVED"))
    ctx.exit(int(has_failed))


if __name__ == "__main__":
    sys.exit(run_tool(check, "tests.simulation.mutations.model"))
