"""The gateway of examples/gateway on Quorate, on the servers of the shop."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple
from unittest.mock import patch
from uuid import uuid4

from bench.adapters.quorate_shop import QuorateDoor, QuorateShop
from bench.harness.sample import SampleError
from bench.harness.slow_link import Network
from bench.workloads.charges import (
    CENTS,
    CUSTOMERS,
    PER_MINUTE,
    ROUTE,
    AsyncCaller,
    Caller,
    Effort,
    Kind,
    Load,
    key_id_of,
)
from bench.workloads.shop import PATIENCE_S
from examples.gateway.accounts import Account, Event, Outcome
from examples.gateway.directory import Directory
from quorate import Counter, NodeConfig, Replicated, command, hosted, run_command, run_query
from quorate.replicated.calls import costs, statistics
from quorate.replicated.calls.call import MethodCall
from transport.method_stats import MethodTable


class Till(Replicated, name="till"):
    """A balance and nothing else."""

    balance: Counter

    @command
    def take(self, cents: int) -> bool:
        """Take an amount, if there is so much."""
        if self.balance < cents:
            return False
        self.balance.add(-cents)
        return True


def _request(customer: int) -> tuple[str, str, Event]:
    return key_id_of(customer), uuid4().hex, Event(datetime.now(UTC), ROUTE, CENTS)


def _is_paid(outcome: Outcome) -> bool:
    if outcome not in (Outcome.CHARGED, Outcome.NO_BUDGET):
        raise SampleError(f"a charge was answered with {outcome!r}")
    return outcome is Outcome.CHARGED


class GatewayDoor(NamedTuple):
    """The way to the gateway from one host. The threads or tasks of a process share one client."""

    host: QuorateDoor

    def connect_threads(self, stack: ExitStack, load: Load) -> list[Caller]:
        """A caller for each thread."""
        client = self.host.client(stack)
        till, directory = Till.on(client), Directory.on(client)
        if load.kind == "take":
            return [lambda _: till.take(CENTS)] * load.in_flight
        return [lambda customer: _is_paid(directory.charge(*_request(customer)))] * load.in_flight

    async def connect_tasks(self, stack: AsyncExitStack, load: Load) -> list[AsyncCaller]:
        """A caller for each task."""
        client = await stack.enter_async_context(hosted(NodeConfig(**self.host.settings), timeout_s=PATIENCE_S))
        till, directory = Till.on(client), Directory.on(client)

        async def take(_: int) -> bool:
            return await till.take.aio(CENTS)

        async def charge(customer: int) -> bool:
            return _is_paid(await directory.charge.aio(*_request(customer)))

        return [take if load.kind == "take" else charge] * load.in_flight

    @contextmanager
    def counting(self, effort: Effort) -> Iterator[None]:
        """Look at each call as it ends. `count_requests` would not do, because it makes each call run alone."""
        lock = Lock()

        def count_call(table: MethodTable, scope: str, call: MethodCall, *rest: Any) -> None:
            with lock:
                effort.fetches += call.fetches
                effort.runs += call.runs
                effort.lost_commits += call.conflicts
            statistics.count_call(table, scope, call, *rest)

        with patch.object(costs, "count_call", count_call):
            yield


class QuorateGateway:
    """A server on each host, with the customers and their keys. They end with the stack."""

    def __init__(self, stack: ExitStack, folder: Path, network: Network) -> None:
        self.servers = QuorateShop(stack, folder, network)
        self.doors = [*map(GatewayDoor, self.servers.doors)]
        self._client = self.servers.door.client(stack)
        for customer in range(CUSTOMERS):
            Directory.on(self._client).add_key(key_id_of(customer), str(customer))
            Account.on(self._client, str(customer)).set_limit(PER_MINUTE)

    def set_budget(self, kind: Kind, customer: int, cents: int) -> None:
        """Replace a balance."""
        run_command(self._holder(kind, customer), lambda holder: holder.balance.reset(cents))

    def budget(self, kind: Kind, customer: int) -> int:
        """The cents that are left."""
        return run_query(self._holder(kind, customer), lambda holder: holder.balance.value)

    def usage(self, customer: int) -> tuple[int, int]:
        """The number of a customer's events, and the sum of its hourly totals."""
        return run_query(
            Account.on(self._client, str(customer)),
            lambda account: (len(account.events), sum(cents for _, cents in account.hourly.range())),
        )

    def _holder(self, kind: Kind, customer: int) -> Till | Account:
        return Till.on(self._client) if kind == "take" else Account.on(self._client, str(customer))
