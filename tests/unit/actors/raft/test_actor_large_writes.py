"""Many large commands at once: no turn of the event loop copies all of them."""

from __future__ import annotations

import pytest

from actors.raft.journal import Journal
from actors.raft.messages import Propose
from actors.raft.proposals import GATHERED_MAX, WRITE_BYTES
from storage.kv.protocol import put
from tests.unit.actors.raft.actor_harness import house
from tests.unit.actors.runtime.virtual_time import story

TOTAL_BYTES = 24 << 20


@pytest.mark.parametrize("count", [24, 4 * GATHERED_MAX])
@story
async def test_a_burst_goes_to_the_disk_in_portions_and_in_order(tmp_path, monkeypatch, count):
    """One write of 64 MiB held a leader's loop for over half a second, and the others elected another."""
    sizes, take_write = [], Journal.take_write

    def measured(self):
        if write := take_write(self):
            sizes.append(sum(len(data) for data, _, _ in write.append))
        return write

    monkeypatch.setattr(Journal, "take_write", measured)
    value = bytes(TOTAL_BYTES // count)
    async with house(tmp_path) as built:
        built.stage.tell("raft", Propose([(key, put(f"k{key}", value)) for key in range(count)]))
        await built.pass_time(1.0)

        assert list(built.answers.items()) == [(key, "ok") for key in range(count)]
        assert sum(sizes) > TOTAL_BYTES
        assert max(sizes) < WRITE_BYTES + 2 * len(value)
