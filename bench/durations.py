"""How long each bulk operation takes on three idle servers, beside the release before.

    python -m bench.durations [--before COMMIT] [--now COMMIT] [--rows N] [--rounds 3] [OPERATION ...]

Giving way to clients must not slow an operation down while there are no clients. Each side is a commit or a folder,
from 0.7.0 on, and uses its own servers, client and commands. The sides take turns, and they need an idle machine.

The exit code is 1 if an operation takes more than 1.15 times as long as before. One run can be slow by chance, so such
an operation is repeated on both sides, up to `--rounds` times in all, and the shortest time of each side counts.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from math import inf
from typing import Final

from bench.side_by_side import ROOT
from bench.workloads.large_operations import BULK, FILLING, OPERATIONS
from bench.workloads.three_voters import Outcome, voters_of
from tests.support.releases import PREVIOUS, commit_of

RATIO_MAX: Final = 1.15

Side = Callable[[str], Outcome]


def shortest_times(name: str, before: Side, now: Side, rounds: int) -> tuple[float, float]:
    """The seconds that an operation takes on each side."""
    before_s = now_s = inf
    for _ in range(rounds):
        before_s, now_s = min(before_s, before(name).took_s), min(now_s, now(name).took_s)
        if now_s <= RATIO_MAX * before_s:
            break
    return before_s, now_s


def main() -> int:
    """Measure, and print each row as it arrives."""
    known = [*FILLING, *OPERATIONS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="OPERATION", default=BULK, help=f"default: {', '.join(BULK)}")
    parser.add_argument("--before", help="a commit or a folder; default: the last release")
    parser.add_argument("--now", default=str(ROOT), help="a commit or a folder; default: this checkout")
    parser.add_argument("--rows", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    if unknown := set(given.names) - set(known):
        parser.error(f"there is no operation {min(unknown)}; choose from {', '.join(known)}")
    if given.rounds < 1:
        parser.error("it takes at least 1 round")
    print(f"| {given.rows:,} rows | before | now | ratio |\n|---|---|---|---|", flush=True)
    slower = []
    with (
        voters_of(given.before or commit_of(PREVIOUS), "idle", given.rows) as before,
        voters_of(given.now, "idle", given.rows) as now,
    ):
        for name in given.names:
            before_s, now_s = shortest_times(name, before, now, given.rounds)
            print(f"| `{name}` | {before_s:.2f} s | {now_s:.2f} s | {now_s / before_s:.2f} |", flush=True)
            if now_s > RATIO_MAX * before_s:
                slower.append(name)
    print(f"\nOperations that take more than {RATIO_MAX} times as long as before: {', '.join(slower) or 'none'}.")
    return int(bool(slower))


if __name__ == "__main__":
    sys.exit(main())
