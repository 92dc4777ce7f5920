"""The processor time of ordinary loops over rows, at two sizes, beside PostgreSQL and the release before.

    python -m bench.wide [--forms] [--before COMMIT] [--rounds 3] [--out docs/results] [LOOP ...]

A time covers the caller and all three servers, and is the lowest of its rounds. Growth is the time of a loop divided by
that of a tenth of its passes, so 10 or less is linear. With `--forms`, each loop also runs through `.aio`, in a
`transaction` block and with Pydantic's rows. A new loop is a function and a line in LOOPS (workloads/loops.py).
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec import json

from bench import pages
from bench.adapters import timed_loops
from bench.adapters.timed_loops import Trial, on_postgres
from bench.harness.machine import look
from bench.harness.other_release import workload_with
from bench.needs import postgres_version
from bench.reports.figures import Figures
from bench.side_by_side import ROOT
from bench.workloads.loops import LOOPS
from tests.support.releases import PREVIOUS, commit_of

Side = Callable[[Trial], float]

HEADS: Final = "passes", "loop", "Quorate", "growth", "the release before", "its growth", "PostgreSQL", "ratio"
_OTHER_FORMS: Final = {
    "through `.aio`": {"form": "aio"},
    "in a block": {"form": "block"},
    "with Pydantic": {"has_models": True},
}


def measure(trial: Trial, sides: Sequence[Side], rounds: int) -> list[str]:
    """The cells of a row after its title. sides: this checkout, the release before, and PostgreSQL."""
    small = trial._replace(size=trial.size // 10)
    samples = [(side, one) for side in sides[:2] for one in (trial, small)] + [(sides[2], trial)]
    times = [[side(one) for side, one in samples] for _ in range(rounds)]
    now, now_small, before, before_small, postgres = map(min, zip(*times, strict=True))
    return [
        _milliseconds(now),
        f"{now / now_small:.0f}",
        _milliseconds(before),
        f"{before / before_small:.0f}",
        _milliseconds(postgres),
        f"**{postgres / now:.2f}**",
    ]


def _milliseconds(seconds: float) -> str:
    return f"{1_000 * seconds:,.{int(seconds < 0.1)}f} ms"


def _trials(names: Sequence[str], *, has_forms: bool) -> Iterator[tuple[str, Trial]]:
    for name in names:
        loop = LOOPS[name]
        yield loop.title, Trial(name, loop.size)
        for words, form in _OTHER_FORMS.items() if has_forms else ():
            yield f"{loop.title}, {words}", Trial(name, loop.size, **form)  # type: ignore[arg-type]


def _folder(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-wide-")))


def _on_quorate(stack: ExitStack, source: str) -> Side:
    folder = _folder(stack)
    ask = stack.enter_context(workload_with(source, folder, float, timed_loops.__name__, str(folder)))
    return lambda trial: ask(json.encode(trial).decode())


def main() -> None:
    """Measure, and print each row as it arrives."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="LOOP", default=[*LOOPS], help=f"default: {', '.join(LOOPS)}")
    parser.add_argument("--forms", action="store_true", help="also run each loop in the other forms")
    parser.add_argument("--before", help="a commit or a folder; default: the last release")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--out", type=Path, help="keep the result in this folder, and update the page beside it")
    given = parser.parse_args()
    if unknown := set(given.names) - LOOPS.keys():
        parser.error(f"there is no loop {min(unknown)!r}: choose from {', '.join(LOOPS)}")
    if given.rounds < 1:
        parser.error("it takes at least 1 round")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    about = f"PostgreSQL {postgres_version()}; the lowest of {given.rounds} rounds."
    machine, rows = look(Path(tempfile.gettempdir())), []
    print(Figures(machine, about, HEADS, []), flush=True)
    with ExitStack() as stack:
        sides = [_on_quorate(stack, source) for source in (str(ROOT), given.before or commit_of(PREVIOUS))]
        sides.append(on_postgres(stack, _folder(stack)))
        for title, trial in _trials(given.names, has_forms=given.forms):
            rows.append([f"{trial.size:,}", title, *measure(trial, sides, given.rounds)])
            print(f"| {' | '.join(rows[-1])} |", flush=True)
    pages.publish(Figures(machine, about, HEADS, rows), given.out, pages.WIDE)


if __name__ == "__main__":
    main()
