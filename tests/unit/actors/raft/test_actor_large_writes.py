"""Many large commands at once: no turn copies all of them, small ones pass them, and snapshots keep up with them."""

from __future__ import annotations

import asyncio

import pytest

from actors.raft.core.journal import Journal
from actors.raft.core.messages import Propose
from actors.raft.proposals import GATHERED_MAX, PASSING_BYTES, WRITE_BYTES
from actors.raft.snapshot_tasks import STEP_CHUNKS_MAX
from storage.disk.raft_db import RaftDb
from storage.envelope import RAW, SESSION
from storage.kv.messages.protocol import put
from tests.unit.actors.raft.actor_harness import house
from tests.unit.actors.runtime.virtual_time import story
from transport.protocol import SessionCommands, encode_commands

TOTAL_BYTES = 24 << 20
LARGE = bytes(1 << 20)


@pytest.mark.slow_after(1)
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
        assert max(sizes) < WRITE_BYTES + PASSING_BYTES + 2 * len(value)


@story
async def test_a_small_write_passes_a_bulk_load_but_not_its_own_session(tmp_path):
    """Another client's put waited for all that the bulk load had sent."""

    def of_session(name, number, value):
        return SESSION + encode_commands(SessionCommands(name * 16, 1, number, [put("k", value)]))

    bulk = [(key, of_session(b"b", key + 1, LARGE)) for key in range(24)]
    small = [(100, of_session(b"b", 25, b"own")), (101, of_session(b"o", 1, b"other")), (102, RAW + put("k", b"raw"))]
    async with house(tmp_path, has_sessions=True) as built:
        built.stage.tell("raft", Propose(bulk + small))
        await built.pass_time(1.0)

        assert list(built.answers) == [0, 1, 2, 3, 101, 102, *range(4, 24), 100]


@pytest.mark.slow
@story
async def test_a_snapshot_keeps_ahead_of_a_bulk_load(tmp_path):
    """It wrote one chunk for each 4 MiB of log, so the log stayed in memory until the server had none left."""
    store_mib, load = 32, range(100, 220)
    async with house(tmp_path) as built:
        built.stage.tell("raft", Propose([(key, put(f"k{key}", LARGE)) for key in range(store_mib)]))
        await built.pass_time(1.0)
        disk = built.data_dir.thread
        disk.is_held = True
        built.stage.tell("raft", Propose([(key, put(f"k{key}", LARGE)) for key in load]))
        while (status := await built.status())["snapshot_index"] == 1:
            disk.end_call()
            await built.pass_time(0.001)
        disk.let_go()

        # Each entry has one new key, so the snapshot has as many MiB as it covers entries.
        began = status["snapshot_index"]
        assert status["applied_index"] - began <= began // 2 + (WRITE_BYTES >> 20)


@pytest.mark.slow
@story
async def test_a_snapshot_stays_in_small_writes_while_every_turn_brings_more(tmp_path, monkeypatch):
    """It made one chunk in a turn and fell behind, until it held up the log with a write of 16 MiB."""
    counts, prepare_stage = [], RaftDb.prepare_stage

    def counted(self, first, *chunks):
        counts.append(len(chunks))
        return prepare_stage(self, first, *chunks)

    monkeypatch.setattr(RaftDb, "prepare_stage", counted)
    async with house(tmp_path) as built:
        built.stage.tell("raft", Propose([(key, put(f"k{key}", LARGE)) for key in range(32)]))
        await built.pass_time(1.0)
        for key in range(100, 1_000):
            built.stage.tell("raft", Propose([(key, put("busy", bytes(200_000)))]))
            await asyncio.sleep(0)
            if sum(counts) >= 2 * STEP_CHUNKS_MAX:
                break

    assert sum(counts) >= 2 * STEP_CHUNKS_MAX
    assert max(counts) <= STEP_CHUNKS_MAX // 2
