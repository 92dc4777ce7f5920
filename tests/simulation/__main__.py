"""Run the simulator: `python -m tests.simulation --seeds 0-1999`, or one seed with its whole trace: `--replay 17`.

Ends with 0 if every seed held, 1 if one did not, 2 for wrong usage, and 130 when interrupted.

One seed decides everything that goes wrong. In a storm, the default scenario:

- Servers crash, also all at once or in the middle of a write. They pause, and are replaced by a made-up next release.
- Disks are slow or full, fail to sync, and lose what was not synced.
- Links lose, delay, repeat and reorder messages. They are cut, also in one direction, and some are slow.
- A host loses large packets, in one direction or both. If it leads a calm cluster, the others must commit within 15 s.
- Clocks differ and drift by up to 5 %.
- Evidence is false: a living server is taken for dead.
- Operators add, move, promote, demote and remove servers, and hand leadership over.
- Clients lose answers and connections. Holders of a lock stand still for longer than their lease.

With `--scenario deposing`, leaders are replaced without their knowledge while clients read from them. With
`--scenario platform`, servers are replaced, added and taken away by probe and signal alone, and writes must go on.
With `--scenario stalling`, nothing commits for longer than a lease lasts, and its holder must keep it.
With `--scenario replicas`, identical replicas found one cluster by a DNS name that lags, fails and differs.
With `--scenario neighbours`, production and staging have one key and reuse each other's addresses.
With `--scenario life`, whole servers with a bucket meet one fault, and a second during the recovery (life/).

A judge looks after every step:

- After each turn: Raft's safety properties (figure 3 of its paper); persist, then speak; one change of the
  configuration at a time; no acknowledged write lost or applied twice; no read too old; leases end when the log says.
- At each message: the guard's own rules, such as one re-send a gap. A breach shows here long before it does harm.
- At each change by the reconciler: a majority lives before and after; no healthy server is taken out.
- At the end: within 20 quiet seconds all servers agree and serve; the histories of clients, watches and locks pass the
  checkers.
"""

from __future__ import annotations

import logging
import os
import sys
from collections import Counter
from collections.abc import Sequence
from time import monotonic

import click

from tests.simulation.runner import SCENARIOS, STORM, Outcome, run_seed, run_seeds
from tests.simulation.schedule import Fault
from tests.simulation.trace import Trace
from tests.support.tool import run_tool, show
from transport.util.text import counted

EXIT_VIOLATED = 1
SEEDS_MAX = 10_000_000


class SeedRange(click.ParamType[range]):
    """``A-B``, both included, or a single seed."""

    name = "A-B"

    def convert(self, value: str | range, param: click.Parameter | None, ctx: click.Context | None) -> range:
        """The seeds as a range."""
        if isinstance(value, range):
            return value
        first, dash, last = value.partition("-")
        if not (first.isdecimal() and (last.isdecimal() or not dash)):
            self.fail(f"{value!r} is no range of seeds: write A-B, such as 0-1999", param, ctx)
        seeds = range(int(first), int(last or first) + 1)
        if not 0 < len(seeds) <= SEEDS_MAX:
            self.fail(f"{value!r} has {len(seeds)} seeds: 1 to {SEEDS_MAX} can be run at a time", param, ctx)
        return seeds


@click.command(help=__doc__)
@click.option("--seeds", type=SeedRange(), default=range(200), show_default="0-199", help="Which seeds to run.")
@click.option("--replay", type=click.IntRange(min=0), metavar="SEED", help="Run one seed and print its trace.")
@click.option(
    "--jobs", type=click.IntRange(1, 256), default=os.cpu_count() or 1, show_default=True, help="Worker processes."
)
@click.option("--scenario", type=click.Choice(list(SCENARIOS)), default=STORM, show_default=True, help="What happens.")
@click.pass_context
def simulate(ctx: click.Context, seeds: range, replay: int | None, jobs: int, scenario: str) -> None:
    """Run what is asked for and end with the exit code."""
    ctx.exit(_run(seeds, scenario, jobs) if replay is None else _replay(replay, scenario))


def _replay(seed: int, scenario: str) -> int:
    outcome = run_seed(seed, scenario=scenario, trace=Trace(show))
    print(_line(outcome))
    return 0 if outcome.held else EXIT_VIOLATED


def _run(seeds: range, scenario: str, jobs: int) -> int:
    began = monotonic()
    counts: Counter[str] = Counter()
    failed = 0
    simulated_s = 0.0
    outcomes = run_seeds(seeds, scenario=scenario, jobs=min(jobs, len(seeds)))
    with click.progressbar(
        outcomes, length=len(seeds), label="seeds", show_pos=True, file=sys.stderr, hidden=not sys.stderr.isatty()
    ) as bar:
        for outcome in bar:
            counts += outcome.counts
            simulated_s += outcome.simulated_s
            if not outcome.held:
                failed += 1
                print(_line(outcome), flush=True)
    _print(counts)
    verdict = f"{counted(failed, 'seed')} did not hold" if failed else "every seed held"
    took = monotonic() - began
    print(f"{counted(len(seeds), 'seed')}, {simulated_s:.0f} simulated seconds in {took:.0f} s: {verdict}")
    return EXIT_VIOLATED if failed else 0


def _line(outcome: Outcome) -> str:
    if outcome.held:
        return f"seed {outcome.seed}: held"
    return f"seed {outcome.seed}: {outcome.invariant}: {outcome.message}; replay: {outcome.replay}"


def _print(counts: Counter[str]) -> None:
    width = max(map(len, counts), default=0)
    prefixes = ("message:", "crash:", "clock:", "fault:", "run:")
    injected = [kind for kind in counts if kind in set(Fault) or kind.startswith(prefixes)]
    for title, kinds in (("faults injected:", injected), ("what came of it:", counts.keys() - set(injected))):
        print(title)
        for kind in sorted(kinds):
            print(f"  {kind:{width}}  {counts[kind]:>10,}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; returns its exit code."""
    # Servers would say hundreds of times that a disk is full; without a handler Python prints it.
    for name in ("quorate", "pysyncobj"):
        logging.getLogger(name).addHandler(logging.NullHandler())
    return run_tool(simulate, "tests.simulation", arguments)


if __name__ == "__main__":
    sys.exit(main())
