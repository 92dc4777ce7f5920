"""The rate of the page of ten queries, beside the release before.

    python -m bench.web_pages [--before COMMIT] [--now COMMIT] [--rounds 9] [--seconds 2] [ROW ...]

The rows are those of calls.py. Each side is a commit or a folder, from 0.10.0 on, and has its own servers and web
workers. The sides take turns, and they need an idle machine. The exit code is 1 if a row takes more than 1.05 times as
long as before.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench.calls import alternate, new_result
from bench.harness.other_release import workload_with
from bench.needs import require
from bench.reports.calls import Comparison, Run, table
from bench.side_by_side import ROOT
from bench.workloads.served_pages import PAGES
from tests.support.releases import PREVIOUS, commit_of

RATIO_MIN: Final = 1 / 1.05


def main() -> int:
    """Compare the two sides of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", default=[*PAGES], help=f"default: {', '.join(PAGES)}")
    parser.add_argument("--before", help="a commit or a folder; default: the last release")
    parser.add_argument("--now", default=str(ROOT), help="a commit or a folder; default: this checkout")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=2, help="of each run")
    given = parser.parse_args()
    if unknown := set(given.rows) - PAGES.keys():
        parser.error(f"there is no row {min(unknown)!r}: choose from {', '.join(PAGES)}")
    if given.rounds < 1 or given.seconds <= 0:
        parser.error("--rounds and --seconds must be above 0")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    require(["cc"])
    result = new_result(given.rounds, has_postgres=False)
    with ExitStack() as stack:
        sides = {}
        for side, source in ("now", given.now), ("before", given.before or commit_of(PREVIOUS)):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-pages-")))
            module = "bench.workloads.served_pages", str(given.seconds)
            sides[side] = stack.enter_context(workload_with(source, folder, Run, *module))
        for name in given.rows:
            now, before = alternate({side: partial(run, name) for side, run in sides.items()}, given.rounds)
            result.comparisons.append(Comparison(PAGES[name].title, PAGES[name].delay_ms, "before", now, before, []))
    print(table(result))
    slower = [row.load for row in result.comparisons if row.ratio < RATIO_MIN]
    print(f"\nRows that take more than 1.05 times as long as before: {'; '.join(slower) or 'none'}.")
    return int(bool(slower))


if __name__ == "__main__":
    sys.exit(main())
