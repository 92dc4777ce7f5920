"""Programs as on macOS and under Wine, with servers on Linux."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.laptops.harness import SYSTEMS, program
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.laptops
on_both = pytest.mark.parametrize("system", SYSTEMS)

SHOP = """
import asyncio, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from quorate import Client, Counter, Queue, Replicated, SyncClient, command, consume, query, singleton
from quorate.replicated.calls import costs

costs.SLOW_S = 1_000  # A busy machine causes no warning.
name, *addresses = sys.argv[1:]

class Shop(Replicated, name=name):
    orders: Queue[int]
    total: Counter

    @command
    def order(self, amount: int) -> None:
        self.orders.append(amount)

    @command
    def book(self, amount: int) -> None:
        self.total.add(amount)

    @query
    def booked(self) -> int:
        return int(self.total)
"""

THREADS = """
with make() as client, ThreadPoolExecutor(4) as pool:
    shop = Shop.on(client)
    with consume(shop.orders, shop.book), singleton(client, name, lambda: shop.order(1000)):
        list(pool.map(shop.order, range(20)))
        print(next(total for total in shop.booked.watch() if total >= 1190))
"""


def addresses(cluster: Cluster) -> list[str]:
    return [server.address for server in cluster.servers]


@on_both
def test_a_shop_runs_on_threads(system: str, shared: Cluster) -> None:
    source = SHOP + "make = lambda: SyncClient(*addresses, timeout_s=60)" + THREADS
    assert program(system, source, f"threads-{system}", *addresses(shared)) == "1190\n"


@on_both
def test_a_shop_runs_in_memory_without_a_servers_code(system: str) -> None:
    source = SHOP + "from quorate.testing import MemoryClient as make" + THREADS
    source += "Shop.in_memory().order(1)\nprint([name for name in sys.modules if name.startswith('actors')])"
    assert program(system, source, "memory") == "1190\n[]\n"


@on_both
def test_a_shop_runs_on_the_default_loop_and_leaves_nothing_behind(system: str, shared: Cluster) -> None:
    source = """
import psutil

async def main():
    async with Client(*addresses, timeout_s=60) as client:
        shop = Shop.on(client)
        before = await shop.booked.aio()
        async with consume(shop.orders, shop.book):
            await asyncio.gather(*(shop.order.aio(amount) for amount in range(20)))
            async for total in shop.booked.watch():
                if total == before + 190:
                    break
        async with client.lock(name):
            await client.kv.put(name, bytes(500_000))
    return total

def in_use():
    # Wine does not count the handles of a process, and has threads of its own.
    process = psutil.Process()
    return threading.active_count() if os.name == "nt" else (process.num_threads(), process.num_fds())

idle = in_use()
print(asyncio.run(main()), asyncio.run(main()))
while in_use() != idle:
    time.sleep(0.01)
"""
    assert program(system, SHOP + source, f"loop-{system}", *addresses(shared)) == "190 380\n"


@on_both
def test_a_host_name_is_probed(system: str, shared: Cluster) -> None:
    source = "with SyncClient(*addresses, timeout_s=60) as client: print(len(client.members()))"
    assert program(system, SHOP + source, "named", f"localhost:{shared.servers[0].port}") == "3\n"


@on_both
def test_ctrl_c_ends_a_wait(system: str, shared: Cluster) -> None:
    source = """
with SyncClient(*addresses, timeout_s=60) as client:
    updates = iter(client.kv.watch("never"))
    try:
        interrupt = signal.raise_signal if os.name == "nt" else lambda number: os.kill(os.getpid(), number)
        threading.Timer(0.2, interrupt, [signal.SIGINT]).start()
        next(updates)
    except KeyboardInterrupt:
        print(client.kv.get("never"))
"""
    assert program(system, SHOP + source, "interrupted", *addresses(shared)) == "None\n"


def test_clients_go_on_beside_a_paused_leader_without_the_kernels_counts(cluster: Cluster, tmp_path: Path) -> None:
    source = """
async def main():
    async with Client(*addresses, timeout_s=60) as client:
        with SyncClient(*addresses, timeout_s=60) as other:
            await client.kv.put("a", "1")
            other.kv.put("a", "2")
            changes = aiter(await client.kv.watch("b"))
            change = asyncio.ensure_future(anext(changes))
            open(name, "x").close()  # The test removes this file when it has paused the leader.
            while os.path.exists(name):
                await asyncio.sleep(0.01)
            await asyncio.to_thread(other.kv.put, "b", "3")
            await client.kv.put("a", "4")
            print((await change).changes[0].key)

asyncio.run(main())
"""
    leader, sign = cluster.form(3).leader(), tmp_path / "sign"
    with ThreadPoolExecutor() as pool:
        printed = pool.submit(program, "win32", SHOP + source, str(sign), *addresses(cluster))
        wait_until("the program watches", lambda: sign.exists() or (printed.done() and printed.result()))
        leader.pause()
        sign.unlink()
        assert printed.result() == "b\n"


def test_a_child_that_is_forked_in_a_coroutine_has_a_client_of_its_own(shared: Cluster) -> None:
    """On macOS the loop's kqueue is gone in the child. After `sys.exit`, asyncio would hang, also without Quorate."""
    source = """
import warnings
warnings.filterwarnings("ignore", ".*multi-threaded.*fork")

async def main():
    async with Client(*addresses, timeout_s=60) as client:
        await client.kv.put(name, "parent")
        if not (child := os.fork()):
            with SyncClient(*addresses, timeout_s=60) as own:
                own.kv.put(name, "child")
            os._exit(7)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        print(os.waitstatus_to_exitcode(status), (await client.kv.get(name)).value)

asyncio.run(main())
"""
    assert program("darwin", SHOP + source, "forked", *addresses(shared)) == "7 b'child'\n"
