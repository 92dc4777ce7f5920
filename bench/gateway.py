"""The gateway of examples/gateway beside PostgreSQL, with one busy customer and with 200, and 2 ms between hosts.

    python -m bench.gateway [--out docs/results] [ROW ...]

The servers are those of calls.py, but PostgreSQL runs at READ COMMITTED, where the calls of one customer queue behind a
row's lock. A take is one UPDATE there, and a charge is one function. The calling processes are spread over all three
hosts, and each has been warmed up with every customer.

A call's processor time is that of its caller and of the three servers. Its fetches, runs and lost commits are counted
in the timed calls themselves.

After each row, the balances, the events and the hourly totals must show every call once. The same callers then ask
for twice what a small budget covers, and must spend it exactly.
"""

from __future__ import annotations

import multiprocessing
import tempfile
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import median
from threading import Barrier, BrokenBarrierError
from typing import Final, NamedTuple

from bench import pages
from bench.adapters.postgres_gateway import PostgresGateway
from bench.adapters.quorate_gateway import QuorateGateway
from bench.calls import POSTGRES, QUORATE, alternate, new_result, run_command
from bench.harness.sample import SampleError
from bench.harness.slow_link import Network
from bench.needs import require
from bench.reports.calls import CallsResult, Comparison, Run, costs_table
from bench.workloads.charges import CENTS, CUSTOMERS, Door, Kind, Load, Tally, offer_calls, time_calls
from bench.workloads.shop import PATIENCE_S

DELAY_MS: Final = 2
_AMPLE_CENTS: Final = 10**12
_SMALL_BUDGETS: Final = 4
"""So many customers at most get a small budget."""
_OFFERS: Final = 10
"""So often each caller then charges each of those customers."""


class Row(NamedTuple):
    """A load on Quorate. PostgreSQL gets the same."""

    title: str
    load: Load


def _rows(name: str, title: str, kind: Kind, customers: int, processes: int, in_flight: int) -> dict[str, Row]:
    load = partial(Load, QUORATE, kind, customers, processes, in_flight)
    return {
        name: Row(f"{title}, from threads", load(False)),
        f"{name}-aio": Row(f"{title}, through `.aio`", load(True)),
    }


ROWS: Final = {
    **_rows("take", "8 processes take from one balance", "take", 1, 8, 1),
    **_rows("busy", "one customer's charges, 3 hosts with 8 in flight each", "charge", 1, 3, 8),
    **_rows("lone", "one customer's charges, 6 processes with one each", "charge", 1, 6, 1),
    **_rows("many", f"{CUSTOMERS} customers' charges, 3 hosts with 8 in flight each", "charge", CUSTOMERS, 3, 8),
    **_rows("many-lone", f"{CUSTOMERS} customers' charges, 6 processes with one each", "charge", CUSTOMERS, 6, 1),
}


class Site:
    """One system's gateway on its hosts, and what its books must say. Its processes end with the stack."""

    def __init__(self, stack: ExitStack, system: str, processes: int) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-gateway-")))
        self._network = Network(stack, folder, has_delay=True)
        self._gateway = (QuorateGateway if system == QUORATE else PostgresGateway)(stack, folder, self._network)
        context = multiprocessing.get_context("spawn")
        self._manager = stack.enter_context(context.Manager())
        self._pool = stack.enter_context(ProcessPoolExecutor(processes, context))
        self._budgets: dict[int, int] = {}
        """What each customer of the present row must have left."""
        self._charges = Counter[int]()
        """Each customer's charges in all rows so far."""

    def set_budgets(self, load: Load, customers: int, cents: int) -> None:
        """Give the first customers a new budget."""
        self._network.delay(0)
        self._budgets = dict.fromkeys(range(customers), cents)
        for customer in self._budgets:
            self._gateway.set_budget(load.kind, customer, cents)

    def run(self, load: Load, seconds: float) -> Run:
        """Measure one round of a load."""
        barrier, servers_s = self._manager.Barrier(load.processes + 1), []
        futures = self._start(load, time_calls, seconds, barrier)
        with suppress(BrokenBarrierError):  # The process that has broken it raises its own error below.
            for _ in range(2):
                barrier.wait(PATIENCE_S + seconds)
                servers_s.append(self._gateway.servers.processor_s())
            barrier.wait(PATIENCE_S)
        tallies = self._finish(load, futures)
        if refused := sum(tally.refused for tally in tallies):
            raise SampleError(f"{load.system} has refused {refused} calls that the budget covered")
        times_s = [time_s for tally in tallies for time_s in tally.times_s]
        calls, took_s = len(times_s), max(one.ended for one in tallies) - min(one.began for one in tallies)
        return Run(
            calls / took_s,
            median(times_s),
            max(times_s),
            processor_s=(servers_s[1] - servers_s[0] + sum(tally.processor_s for tally in tallies)) / calls,
            fetches=sum(tally.effort.fetches for tally in tallies) / calls,
            runs=sum(tally.effort.runs for tally in tallies) / calls,
            lost_commits=sum(tally.effort.lost_commits for tally in tallies) / calls,
        )

    def check_books(self, load: Load) -> None:
        """Raises SampleError if a call was lost or took effect twice."""
        self._network.delay(0)
        for customer, cents in self._budgets.items():
            found = self._gateway.budget(load.kind, customer), *self._gateway.usage(customer)
            expected = cents, self._charges[customer], CENTS * self._charges[customer]
            if found != expected:
                raise SampleError(
                    f"on {load.system}, customer {customer} has {found} as its balance, events and total, but the "
                    f"calls make {expected}"
                )

    def check_small_budgets(self, load: Load) -> None:
        """Raises SampleError unless the callers spend each budget down to less than a call costs, and no further."""
        customers, rest = min(load.customers, _SMALL_BUDGETS), CENTS - 1
        self.set_budgets(load, customers, CENTS * load.processes * load.in_flight * _OFFERS // 2 + rest)
        barrier = self._manager.Barrier(load.processes)
        self._finish(load, self._start(load, offer_calls, [*range(customers)] * _OFFERS, barrier))
        if {*self._budgets.values()} != {rest}:
            raise SampleError(f"the calls on {load.system} have left {self._budgets} cents, instead of {rest} each")
        self.check_books(load)

    def _start[T](
        self, load: Load, work: Callable[[Door, Load, T, Barrier], Tally], task: T, barrier: Barrier
    ) -> list[Future[Tally]]:
        self._network.delay(DELAY_MS)
        self._gateway.servers.settle()
        doors = self._gateway.doors[::-1]  # If the hosts cannot have equally many processes, the leader's has fewer.
        return [self._pool.submit(work, doors[at % len(doors)], load, task, barrier) for at in range(load.processes)]

    def _finish(self, load: Load, futures: list[Future[Tally]]) -> list[Tally]:
        # A process that fails breaks the barrier of the others. Its own error comes first.
        futures.sort(key=lambda future: isinstance(future.exception(), BrokenBarrierError))
        tallies = [future.result() for future in futures]
        for tally in tallies:
            for customer, calls in tally.paid.items():
                self._budgets[customer] -= CENTS * calls
            if load.kind == "charge":
                self._charges.update(tally.paid)
        return tallies


def compare(rows: list[Row], rounds: int, seconds: float) -> CallsResult:
    """Measure these rows on both systems alternately."""
    require(["cc"])
    result, processes = new_result(rounds, has_postgres=True), max(row.load.processes for row in rows)
    with ExitStack() as stack:
        sites = {system: Site(stack, system, processes) for system in (QUORATE, POSTGRES)}
        for row in rows:
            loads = {row.load._replace(system=system): site for system, site in sites.items()}
            for load, site in loads.items():
                site.set_budgets(load, load.customers, _AMPLE_CENTS)
            runs = alternate({load: partial(site.run, load, seconds) for load, site in loads.items()}, rounds)
            for load, site in loads.items():
                site.check_books(load)
                site.check_small_budgets(load)
            result.comparisons.append(Comparison(row.title, DELAY_MS, POSTGRES, *runs, []))
    return result


if __name__ == "__main__":
    run_command(__doc__, ROWS, compare, pages.GATEWAY, rounds=5, seconds=2, show=costs_table)
