"""The processor instructions of calls, jobs and work on packed rows, beside those of the release before.

    python -m bench.before [--before COMMIT] [--now COMMIT] [--limit 5] [--work] [--users 10000] [WORD ...]

Each side is a commit or a folder, from 0.5.0 on. It has three servers and a client of its own code, which run under
valgrind. A count covers all four processes. For most loads it is the lowest of several rounds after a warm-up, because
a heartbeat or gossip adds to some rounds. It leaves out the kernel and all waiting, so it cannot show an added sync or
round trip. Use side_by_side.py to compare times.

The counts repeat on a busy machine too, because the clock of the processes stands still while any of them works
(harness/idle_clock.py). The exit code is 1 if a count has risen by more than `--limit` percent.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.adapters.counted_cluster import Count, CountedCluster
from bench.needs import require
from bench.side_by_side import ROOT, checkout_of
from bench.workloads.counted_loads import CountedLoad, call_loads, work_loads
from tests.support.releases import PREVIOUS, commit_of

LIMIT_PERCENT: Final = 5.0
USERS_MIN: Final = 1_000

Row = tuple[str, Sequence[Count], Sequence[Count]]
"""The title of a load, and the counts of its rounds before and now."""


def parse(arguments: Sequence[str]) -> tuple[argparse.Namespace, list[CountedLoad]]:
    """The options of a command line, and the loads that it chooses."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("words", nargs="*", metavar="WORD", help="count only the loads with one of these words")
    parser.add_argument("--before", help="a commit or a folder; default: the last release")
    parser.add_argument("--now", default=str(ROOT), help="a commit or a folder; default: this checkout")
    parser.add_argument("--limit", type=float, default=LIMIT_PERCENT, help="the largest rise that passes, in percent")
    parser.add_argument("--work", action="store_true", help="count only jobs and the loads on packed rows")
    parser.add_argument("--users", type=int, default=10_000, help="the rows of the packed table; default: %(default)s")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    options = parser.parse_intermixed_args(arguments)
    if options.rounds < 1 or options.users < USERS_MIN:
        parser.error(f"it takes at least 1 round and {USERS_MIN} users")
    loads = [*([] if options.work else call_loads()), *work_loads()]
    for word in options.words:
        if not any(word in load.title for load in loads):
            parser.error(f"no load has the word {word!r}: {'; '.join(load.title for load in loads)}")
    return options, [load for load in loads if any(word in load.title for word in options.words or [""])]


def measure(sources: Sequence[str], loads: Sequence[CountedLoad], users: int, rounds: int) -> Iterator[Row]:
    """Count each load with the code of two commits or folders. Both sides run at the same time."""
    with tempfile.TemporaryDirectory(prefix="quorate-before-") as folder, ExitStack() as stack:
        sides = [
            CountedCluster(checkout_of(source, Path(folder)), Path(folder, name), users)
            for name, source in zip(("before", "now"), sources, strict=True)
        ]
        # After an error, the first stop ends the work of the threads, and the second what they have started meanwhile.
        stack.callback(_stop, sides)
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(_stop, sides)
        list(pool.map(CountedCluster.fill, sides))
        list(pool.map(CountedCluster.start, sides))
        for load in loads:
            before, now = pool.map(CountedCluster.measure, sides, [load] * 2, [rounds] * 2)
            yield load.title, before, now


def _stop(sides: Sequence[CountedCluster]) -> None:
    for side in sides:
        side.stop()


def judge(rows: Iterable[Row], limit_percent: float, allowed_percent: Mapping[str, float] | None = None) -> None:
    """Print each row as it arrives, and exit with 1 in the end if a count has risen by more than the limit."""
    print("| thousand instructions | before (client + servers) | now (client + servers) | change |\n|---|---|---|---|")
    over = []
    for title, *sides in rows:
        before, now = (min(rounds, key=lambda count: count.total, default=None) for rounds in sides)
        if before is None or now is None:
            print(f"| {title} | {_cell(before)} | {_cell(now)} | |", flush=True)
            continue
        rise = 100 * (now.total / before.total - 1)
        print(f"| {title} | {_cell(before)} | {_cell(now)} | {rise:+.1f} % |", flush=True)
        if rise > limit_percent + (allowed_percent or {}).get(title, 0):
            over.append(title)
    if over:
        raise SystemExit(f"These counts have risen by more than {limit_percent:g} %: {'; '.join(over)}")
    print(f"No count has risen by more than {limit_percent:g} %, or than its load allows.")


def _cell(count: Count | None) -> str:
    if count is None:
        return "not in this release"
    return f"{count.total / 1000:,.0f} ({count.client / 1000:,.0f} + {count.servers / 1000:,.0f})"


def main() -> None:
    """Compare the two sides of the command line."""
    options, loads = parse(sys.argv[1:])
    require(["valgrind", "cc"])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    sources = options.before or commit_of(PREVIOUS), options.now
    print(f"before: {sources[0]}\nnow: {sources[1]}\n")
    allowed = {load.title: load.allowed_percent for load in loads}
    judge(measure(sources, loads, options.users, options.rounds), options.limit, allowed)


if __name__ == "__main__":
    main()
