"""Jobs and lookups a second of this checkout, beside those of the release before.

    python -m bench.work_before [--rounds 21] [--seconds 0.4] [--before COMMIT]

Each side has three servers and one client of its own code. The sides alternate as in side_by_side.py, and ratios are
taken within a round. The exit code is 1 if a load's median ratio is below 0.95. `--before .` shows the noise.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import Final

from bench.adapters.system import running
from bench.harness.ports import Ports
from bench.side_by_side import ROOT, CheckoutSide, arguments, checkout_of

RATIO_MIN: Final = 0.95
LOADS: Final = {
    "jobs of a function": "function 1",
    "jobs of a function, 6 at a time": "function 6",
    "jobs of a coroutine, 6 at a time": "coroutine 6",
    "jobs of a command, 6 at a time": "command 6",
    "lookups by index": "index 1",
    "lookups by key": "key 1",
}


class _WorkSide(CheckoutSide):
    program = "work_client.py"


def _rates(sides: Sequence[CheckoutSide], line: str, rounds: int) -> list[list[float]]:
    rates: dict[CheckoutSide, list[float]] = {side: [] for side in sides}
    for round_ in range(1 + rounds):
        for side in reversed(sides) if round_ % 2 else sides:
            rates[side].append(side.run_line(line).rate)
    return [of_side[1:] for of_side in rates.values()]  # The first round warms up.


def main() -> None:
    """Print a row for each load."""
    parser = arguments(__doc__)
    parser.add_argument("--before", default="caf6abd4", help="a commit or a folder; default: release 0.4.0")
    parser.set_defaults(rounds=21)
    options = parser.parse_args()
    if options.rounds < 2 or options.seconds <= 0:
        parser.error("it takes 2 rounds or more, of more than 0 seconds")
    slower = []
    with tempfile.TemporaryDirectory(prefix="quorate-sides-") as folder:
        ports, checkouts = Ports(), {"now": ROOT, "before": checkout_of(options.before, Path(folder))}
        sides = [_WorkSide(name, checkout, Path(folder, name), ports) for name, checkout in checkouts.items()]
        with running(sides):
            print(f"| load | this checkout | {options.before} | median ratio | quartiles |\n|---|---|---|---|---|")
            for title, load in LOADS.items():
                now, before = _rates(sides, f"{load} {options.seconds}", options.rounds)
                low, ratio, high = quantiles((a / b for a, b in zip(now, before, strict=True)), method="inclusive")
                rates = f"{median(now):,.0f}/s | {median(before):,.0f}/s"
                print(f"| {title} | {rates} | **{ratio:.2f}x** | {low:.2f} to {high:.2f} |", flush=True)
                if ratio < RATIO_MIN:
                    slower.append(title)
    if slower:
        raise SystemExit(f"below {RATIO_MIN} of {options.before}: {'; '.join(slower)}")


if __name__ == "__main__":
    main()
