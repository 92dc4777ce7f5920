"""Jobs whose command needs a contested row still share their commits. All times are virtual."""

import asyncio

import pytest

from quorate import Queue, Replicated, command, consume
from quorate.replicated.workers.ready_queues import AllQueues
from storage.kv.messages.keys import prefix_span
from storage.kv.state.stored_values import value_of
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import World, now

pytestmark = pytest.mark.slow


class Desk(Replicated, name="desk"):
    """A tenant."""

    jobs: Queue[str]
    done: int = 0
    hot: int = 0

    @command
    def add(self, count: int, targets: str) -> None:
        for number in range(count):
            self.jobs.append(targets[number % len(targets)])

    @command
    def bump(self) -> None:
        self.hot += 1

    @command
    def fire(self, target: str) -> None:
        Desk.on(self, target).bump()
        self.done += 1


async def jobs_a_second(monkeypatch, targets, each):
    """targets: For each tenant, the letters of the instances whose rows its jobs change, while a rival does too."""
    world = World(monkeypatch, 1)
    worker, rival = world.processes(2)
    await asyncio.gather(*(Desk.on(rival, name).add.aio(each, target) for name, target in targets.items()))

    async def follow(queues, _):  # The model has no watches.
        for name in targets:
            queues._add(f"replicated/desk/{name}/jobs/", 0)

    async def compete(name):
        while True:
            await Desk.on(rival, name).bump.aio()
            await asyncio.sleep(0.02 * world.rng.random())

    def done():
        rows = world.store.keyspace.pairs(prefix_span(b"replicated/desk/"))
        return sum(int(value_of(row)) for key, row in rows if key.endswith(b"/done"))

    monkeypatch.setattr(AllQueues, "follow", follow)
    worker.open_for_consumers()
    rivals, began = [asyncio.create_task(compete(name)) for name in sorted({*"".join(targets.values())})], now()
    async with consume(Desk.jobs, Desk.fire, client=worker):
        while done() < each * len(targets):  # noqa: ASYNC110 - the store tells nobody
            await asyncio.sleep(0.02)
        took_s = now() - began
    for task in rivals:
        task.cancel()
    assert done() == each * len(targets)
    return done() / took_s


@pytest.mark.parametrize(("targets", "least_rate"), [("s", 250), ("stu", 275)])
@story
async def test_the_jobs_of_one_queue_stay_together_if_they_need_other_instances(targets, least_rate, monkeypatch):
    assert await jobs_a_second(monkeypatch, {"acme": targets}, 200) > least_rate


@story
async def test_tenants_with_contested_rows_do_not_lose_one_mixed_chain_after_another(monkeypatch):
    assert await jobs_a_second(monkeypatch, {name: name for name in "abcdefgh"}, 60) > 250


@story
async def test_tenants_whose_jobs_need_one_contested_row_do_not_lose_chain_after_chain(monkeypatch):
    assert await jobs_a_second(monkeypatch, dict.fromkeys(map(str, range(50)), "s"), 4) > 120
