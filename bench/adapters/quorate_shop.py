"""The shop on Quorate. The first host leads. Callers use `hosted()`, on the last host unless a load names more."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from bench.harness.slow_link import Network
from bench.workloads.shop import ITEMS, PATIENCE_S, TENANTS, WATCHED, AsyncCaller, Caller, Calls, Shop
from quorate import NodeConfig, SyncClient, hosted
from quorate.hosting.folder import MANAGER, Folder
from tests.ports import HOST
from tests.support.process import Process, start_all, stop_all, wait_for

_CLI: Final = Path(__file__).resolve().parents[2] / "cli.py"
_FILL_STEP: Final = 1_000


class QuorateDoor(NamedTuple):
    """The way to the shop from one host. settings: those of its `NodeConfig`."""

    settings: dict[str, Any]

    def client(self, stack: ExitStack) -> SyncClient:
        """A client that ends with the stack."""
        return stack.enter_context(hosted(NodeConfig(**self.settings), timeout_s=PATIENCE_S))

    def connect(self, stack: ExitStack) -> Caller:
        """A caller that blocks."""
        shop = Shop.on(self.client(stack))
        return lambda method, *arguments: getattr(shop, method)(*arguments)

    def connect_threads(self, stack: ExitStack) -> Caller:
        """One client for all threads that call."""
        return self.connect(stack)

    async def connect_tasks(self, stack: AsyncExitStack, load: Calls) -> list[AsyncCaller]:
        """One client for all tasks and watches of a load."""
        shop = Shop.on(await stack.enter_async_context(hosted(NodeConfig(**self.settings), timeout_s=PATIENCE_S)))
        if load.watches:
            await stack.enter_async_context(_watching(shop, load.watches))
        if load.kind == "tenant's booking":
            shops = [Shop.on(shop, str(tenant)) for tenant in range(TENANTS)]
            return [lambda _, tenant, *arguments: shops[tenant].book.aio(*arguments)] * load.tasks
        return [lambda method, *arguments: getattr(shop, method).aio(*arguments)] * load.tasks


@asynccontextmanager
async def _watching(shop: Shop, count: int) -> AsyncIterator[None]:
    """Watches of two distant rows each. In the end, one of them must hear of a change."""
    answers = [asyncio.Queue[int]() for _ in range(count)]

    async def watch(index: int) -> None:
        async for stock in shop.stock_of.watch(WATCHED[index], WATCHED[-1 - index]):
            answers[index].put_nowait(stock)

    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as group:
        tasks = [group.create_task(watch(index)) for index in range(count)]
        stocks = [await each.get() for each in answers]
        await asyncio.sleep(1)  # A loop begins to watch after its first answer.
        yield
        for source, target, stock in (0, WATCHED[0], stocks[0] + 1), (WATCHED[0], 0, stocks[0]):
            await shop.transfer.aio(source, target)
            while await answers[0].get() != stock:
                pass
        for task in tasks:
            task.cancel()


class QuorateShop:
    """A server on each host, with the shop's items. They end with the stack."""

    def __init__(self, stack: ExitStack, folder: Path, network: Network) -> None:
        seeds = [f"{HOST}:{network.far_ports[0]}"]
        hosts: list[dict[str, Any]] = [
            {
                "data_dir": folder / str(port),
                "name": f"host-{index}",
                "bind": f"{HOST}:{port}",
                "advertise": f"{HOST}:{far_port}",
                "peers": seeds if index else [],
                "http": "off",
                "profile": "lan",
                "log_level": "error",
            }
            for index, (port, far_port) in enumerate(zip(network.ports, network.far_ports, strict=True))
        ]
        self.doors = [*map(QuorateDoor, hosts)]
        self.door = self.doors[-1]
        self._names = [host["name"] for host in hosts]
        self._servers = [Process(folder, host["name"], *_start_command(host)) for host in hosts[:-1]]
        stack.callback(stop_all, self._servers)
        start_all(self._servers)
        self._client = self.door.client(stack)
        stack.callback(_expect_no_workers, hosts[-1]["data_dir"])
        self.settle()
        self.fill("items", ITEMS)

    def fill(self, table: str, count: int) -> None:
        """Add so many rows to a table."""
        for start in range(0, count, _FILL_STEP):
            Shop.on(self._client).fill(table, start, min(start + _FILL_STEP, count))

    def settle(self) -> None:
        """Return when all vote and the first leads, so that every run has the same places."""
        wait_for(self._servers, "all voters", self._first_leads, period_s=0.05)

    def processor_s(self) -> float:
        """The processor time that the servers have used so far."""
        pids = (int((door.settings["data_dir"] / "lock").read_text()) for door in self.doors)
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)

    def _first_leads(self) -> bool:
        roles = {member["name"]: member["role"] for member in self._client.call("members")}
        found = [roles.get(name) for name in self._names]
        if found[0] == "follower" and "leader" in found:
            self._client.call("raft.transfer", {"name": self._names[0]})
        return found == ["leader", *["follower"] * (len(found) - 1)]


def _expect_no_workers(data_dir: Path) -> None:
    """Let the hosted server end with its last client, before its folder is removed.

    The calling processes have noted this one as their manager, and the server would wait for it to start more.
    """
    for note in Folder(data_dir).path.glob(f"{MANAGER}*"):
        note.unlink(missing_ok=True)


def _start_command(host: dict[str, Any]) -> list[str]:
    """A server that `hosted()` finds, in any process of its host."""
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in host.items() if name != "peers"]
    flags += [f"--peer={peer}" for peer in host["peers"]]
    return [sys.executable, str(_CLI), "run", *flags, "--", "sleep", "infinity"]
