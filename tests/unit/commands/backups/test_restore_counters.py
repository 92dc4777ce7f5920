"""A counter of `Table.add` that is already high enough does not hold up a restore in batches."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

from commands.restore.batches import _put_but_higher_counters, _RestoredRow
from quorate.testing import MemoryClient

COUNTER = "replicated/shop/default/.keys/orders"
ROWS = [_RestoredRow(f"replicated/shop/{number}/.keys/orders", b"32") for number in range(20)]


async def restore(program, get, rows):
    kv = MagicMock(get=get, put=AsyncMock(side_effect=program.kv.put), txn=AsyncMock(side_effect=program.kv.txn))
    await _put_but_higher_counters(MagicMock(kv=kv), AsyncMock(), rows, force=True)


async def test_a_restore_does_not_race_programs_that_keep_raising_a_counter():
    with MemoryClient() as program:
        values = [96, 128, 160]
        program.kv.put(COUNTER, b"64")

        async def get_slowly(key):
            found = program.kv.get(key)
            assert values, "the restore is still trying"
            program.kv.put(key, b"%d" % values.pop(0))
            return found

        await restore(program, get_slowly, [_RestoredRow(COUNTER, b"32")])
        assert int(program.kv.get(COUNTER).value) == values[0] - 32


async def test_a_batch_of_counters_takes_one_write_and_one_call_at_a_time():
    """Many calls at once would time out under a server's rate limit."""
    one_at_a_time = asyncio.Lock()
    with MemoryClient() as program:
        before = program.kv.put(ROWS[0].key, b"64")

        async def get(key):
            assert not one_at_a_time.locked()
            async with one_at_a_time:
                await asyncio.sleep(0)
                return program.kv.get(key)

        await restore(program, get, ROWS)
        found = [program.kv.get(row.key) for row in ROWS]
        assert [one.value for one in found] == [b"64"] + [b"32"] * 19
        assert {one.revision for one in found} == {before + 1}


async def test_a_counter_that_changes_does_not_keep_the_others_from_being_written():
    with MemoryClient() as program:
        before = program.kv.put(ROWS[1].key, b"64")

        async def get(key):
            if key == ROWS[-1].key:
                program.kv.put(ROWS[0].key, b"96")
            return program.kv.get(key)

        await restore(program, get, ROWS)
        assert [program.kv.get(row.key).value for row in ROWS] == [b"96", b"64"] + [b"32"] * 18
        assert program.kv.get(ROWS[1].key).revision > before
