"""A counter of `Table.add` that is already high enough does not hold up a restore in batches."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

from commands.backups.restore_batches import _put_but_higher_counters, _RestoredRow
from quorate.testing import MemoryClient

COUNTER = "replicated/shop/default/.keys/orders"


async def test_a_restore_does_not_race_programs_that_keep_raising_a_counter():
    with MemoryClient() as program:
        values = [96, 128, 160]
        program.kv.put(COUNTER, b"64")

        async def get_slowly(key):
            found = program.kv.get(key)
            assert values, "the restore is still trying"
            program.kv.put(key, b"%d" % values.pop(0))
            return found

        client = MagicMock(kv=MagicMock(get=get_slowly, put=AsyncMock(side_effect=program.kv.put)))
        await _put_but_higher_counters(client, AsyncMock(), [_RestoredRow(COUNTER, b"32")], force=True)
        assert int(program.kv.get(COUNTER).value) == values[0] - 32


async def test_the_counters_of_a_batch_do_not_wait_for_each_other():
    rows = [_RestoredRow(f"replicated/shop/{number}/.keys/orders", b"32") for number in range(20)]
    all_are_sent = asyncio.Barrier(len(rows))
    with MemoryClient() as program:

        async def put(key, value, revision):
            await asyncio.wait_for(all_are_sent.wait(), 10)
            program.kv.put(key, value, revision=revision)

        client = MagicMock(kv=MagicMock(get=AsyncMock(side_effect=program.kv.get), put=put))
        await _put_but_higher_counters(client, AsyncMock(), rows, force=True)
        assert [program.kv.get(row.key).value for row in rows] == [b"32"] * len(rows)
