"""Random writes, lookups, counts and pages get the answers that SQLite gives."""

import asyncio
from contextlib import closing
from contextvars import Context

import pytest

from quorate.testing import MemoryClient
from tests.support.sql_twin import Shop, Twin
from tests.unit.quorate.replicated.sites import Local

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_commands_queries_watches_and_stale_queries_in_memory(seed):
    with closing(Twin(seed)) as twin, MemoryClient() as client:
        shop = Shop.on(client)
        reads = [twin.draw_read() for _ in range(8)]
        watches = [iter(shop.read.watch(read)) for read in reads]
        shown = [*map(next, watches)]
        for _ in range(30):
            Context().run(twin.compare, shop)  # After a write of its own loop, a watch would run again anyway.
            for at, read in enumerate(reads):
                if (expected := twin.read(read)) != shown[at]:
                    shown[at] = next(watches[at])
                assert shown[at] == shop.read.stale(read).answer == expected, read


@pytest.mark.parametrize("seed", SEEDS[1:4])
async def test_calls_that_share_a_commit(seed):
    shop = Shop.on(Local())
    with closing(Twin(seed)) as twin:
        for _ in range(10):
            calls = [twin.draw_steps()[:12] for _ in range(3)]
            answers = await asyncio.gather(*map(shop.play_in_turn.aio, calls))
            for (_, answer), steps in sorted(zip(answers, calls, strict=True)):
                twin.check(steps, answer)
            for read in (twin.draw_read() for _ in range(10)):
                twin.check([read], [await shop.read.aio(read)])
