"""How long a small command waits on three slow servers, during each operation whose cost grows with the data.

    python -m bench.waits [--rows N] [--small-budgets] [--code COMMIT] [--out DIR] [OPERATION ...]

The operations (workloads/large_operations.py) run on a table with three indexes. Meanwhile each server is limited to a
tenth of a processor, and six clients send about ten commands a second to another table. A command's wait is the
processor time that the busiest server has used during the command, so the machine may be busy.

The exit code is 1 if a small command fails, or waits for more than 0.35 s. That does not apply during `large-command`.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from bench import pages
from bench.harness import machine
from bench.reports.figures import Figures, markdown
from bench.side_by_side import ROOT
from bench.workloads.large_operations import FILLING, NOT_IN_STEPS, OPERATIONS
from bench.workloads.three_voters import Outcome, voters_of

LIMIT_S: Final = 0.35
_HEADS: Final = "operation", "longest wait", "median wait", "commands", "failed", "elections", "the operation took"


def faults(outcomes: Mapping[str, Outcome]) -> Iterator[str]:
    """A line for each reason why the benchmark fails."""
    for name, outcome in outcomes.items():
        if name in NOT_IN_STEPS:
            continue
        if outcome.failures:
            yield f"During {name}, a small command has failed with {outcome.failures[0]}"
        if (wait_s := max(outcome.waits_s)) > LIMIT_S:
            yield f"During {name}, a small command has waited for {wait_s:.2f} s. The limit is {LIMIT_S} s."


def _row(name: str, outcome: Outcome) -> tuple[str, ...]:
    waits = (f"{1000 * pick(outcome.waits_s):,.0f} ms" for pick in (max, statistics.median))
    counts = len(outcome.waits_s), len(outcome.failures), outcome.elections
    return f"`{name}`", *waits, *map(str, counts), f"{outcome.took_s:.1f} s"


def main() -> int:
    """Measure, and print each row as it arrives."""
    known = [*FILLING, *OPERATIONS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="OPERATION", default=known, help=", ".join(known))
    parser.add_argument("--rows", type=int, default=50_000)
    parser.add_argument("--small-budgets", dest="flags", action="append_const", const="--small-budgets", default=[])
    parser.add_argument("--code", default=str(ROOT), help="a commit or a folder; default: this checkout")
    parser.add_argument("--out", type=Path)
    given = parser.parse_args()
    if unknown := set(given.names) - set(known):
        parser.error(f"there is no operation {min(unknown)}; choose from {', '.join(known)}")
    host, outcomes = machine.look(Path(tempfile.gettempdir())), {}
    about = f"{given.rows:,} rows; one run. The waits are in processor time, and the last column is in real time."
    print(f"{about}\n\n{markdown(_HEADS, [])}", flush=True)
    with voters_of(given.code, "busy", given.rows, *given.flags) as run:
        for name in given.names:
            outcomes[name] = run(name)
            print(f"| {' | '.join(_row(name, outcomes[name]))} |", flush=True)
    pages.publish(Figures(host, about, _HEADS, [_row(*one) for one in outcomes.items()]), given.out, pages.WAITS)
    found = [*faults(outcomes)]
    print("", *(found or [f"No small command has failed, or waited for more than {LIMIT_S} s."]), sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
