"""Puts, gets, `.aio` calls and gRPC of this checkout, beside those of the release before.

    python -m bench.before [--rounds 13] [--seconds 0.3] [--before COMMIT] [--least 0.95] [WORD ...]

Each side has three servers and one client of its own code. The sides alternate as in side_by_side.py, and ratios are
taken within a round. The exit code is 1 if a load's median ratio is below `--least`. `--before .` shows the noise.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from math import nan
from pathlib import Path
from statistics import median, quantiles
from typing import Final

from bench.adapters.etcd_load import generate
from bench.adapters.system import running
from bench.harness.sample import SampleError
from bench.needs import require
from bench.reports.side_by_side import SideRound
from bench.side_by_side import ROOT, CheckoutSide, arguments, checkout_of
from bench.workloads.loads import VALUE, Kind, Load
from tests.etcd.servers import endpoint
from tests.support.releases import PREVIOUS, commit_of

RATIO_MIN: Final = 0.95
_PUT_ANSWER_BYTES_MIN: Final = 20
LOADS: Final = {
    f"{title}, {in_flight} in flight": f"{kind} {in_flight} 1"
    for title, kind in {
        "kv.get": "get",
        "kv.put": "put",
        "a query by .aio": "query",
        "a command by .aio": "command",
        "a get by gRPC": "grpc get",
        "a put by gRPC": "grpc put",
    }.items()
    for in_flight in (1, 64)
}


class _GrpcSide(CheckoutSide):
    """A side whose leader h2load can ask too."""

    def start(self) -> None:
        for server in self._cluster.servers:
            server.options += "--etcd", endpoint(server)
        super().start()

    def run_line(self, line: str) -> SideRound:
        if not line.startswith("grpc"):
            return super().run_line(line)
        _, kind, in_flight, _, seconds = line.split()
        address = endpoint(self._cluster.servers[0])
        made = generate(self._folder, address, Load(Kind(kind), int(in_flight)), float(seconds))
        if made.body_bytes < made.calls * (len(VALUE) if kind == Kind.GET else _PUT_ANSWER_BYTES_MIN):
            raise SampleError(f"the answers of the side {self.name!r} are too short: an error of gRPC has no body")
        return SideRound(made.sample.rate, cpu_us=nan)


def _rates(sides: Sequence[CheckoutSide], line: str, rounds: int) -> list[list[float]]:
    rates: dict[CheckoutSide, list[float]] = {side: [] for side in sides}
    for round_ in range(1 + rounds):
        for side in reversed(sides) if round_ % 2 else sides:
            rates[side].append(side.run_line(line).rate)
    return [of_side[1:] for of_side in rates.values()]  # The first round warms up.


def main(docstring: str, side: type[CheckoutSide], loads: Mapping[str, str], rounds: int, seconds: float) -> None:
    """Print a row for each load. loads: the line for the side's client, by title."""
    parser = arguments(docstring)
    parser.add_argument("words", nargs="*", metavar="WORD", help="measure only the loads with one of these words")
    parser.add_argument("--before", default=commit_of(PREVIOUS), help="a commit or a folder; default: the last release")
    parser.add_argument("--least", type=float, default=RATIO_MIN, help="the lowest median ratio that passes")
    parser.set_defaults(rounds=rounds, seconds=seconds)
    options = parser.parse_args()
    if options.rounds < 2 or options.seconds <= 0:
        parser.error("it takes 2 rounds or more, of more than 0 seconds")
    chosen = {title: load for title, load in loads.items() if any(word in title for word in options.words or [""])}
    if not chosen:
        parser.error(f"no load has such a word: {'; '.join(loads)}")
    slower = []
    with tempfile.TemporaryDirectory(prefix="quorate-sides-") as folder:
        checkouts = {"now": ROOT, "before": checkout_of(options.before, Path(folder))}
        sides = [side(name, checkout, Path(folder, name)) for name, checkout in checkouts.items()]
        with running(sides):
            print(f"| load | this checkout | {options.before} | median ratio | quartiles |\n|---|---|---|---|---|")
            for title, load in chosen.items():
                now, before = _rates(sides, f"{load} {options.seconds}", options.rounds)
                low, ratio, high = quantiles((a / b for a, b in zip(now, before, strict=True)), method="inclusive")
                rates = f"{median(now):,.0f}/s | {median(before):,.0f}/s"
                print(f"| {title} | {rates} | **{ratio:.2f}x** | {low:.2f} to {high:.2f} |", flush=True)
                if ratio < options.least:
                    slower.append(title)
    if slower:
        raise SystemExit(f"below {options.least} of {options.before}: {'; '.join(slower)}")


if __name__ == "__main__":
    require(["h2load"])
    main(__doc__, _GrpcSide, LOADS, rounds=13, seconds=0.3)
