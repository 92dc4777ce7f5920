"""What the raft actor lets go of before it loads another state."""

import gc
import time
import weakref
import zlib

from actors.raft.actor import RaftActor
from actors.raft.core.configuration import Configuration, Server
from actors.raft.core.messages import SnapshotChunk
from storage.kv.messages.protocol import put
from storage.kv.store import KeyValueStore
from storage.levels import SERVED_LEVEL
from storage.sessions import SessionMachine
from tests.support.waiting import DEADLINE_S
from tests.unit.actors.raft.actor_harness import house
from tests.unit.actors.runtime.virtual_time import story


@story
async def test_the_old_state_can_be_freed_before_the_next_is_loaded(tmp_path, monkeypatch):
    """A large store does not fit into memory twice."""
    start, started, kept = RaftActor.on_start, weakref.WeakSet(), []

    async def count_and_start(raft):
        gc.collect()
        kept.append(len(started))
        started.add(raft)
        await start(raft)

    monkeypatch.setattr(RaftActor, "on_start", count_and_start)
    async with house(tmp_path) as built:
        built.stage.system.kill("raft", 1)
        await built.pass_time(5)

    assert kept == [0, 0]


@story
async def test_no_part_of_the_actor_keeps_the_store_that_a_leaders_snapshot_replaces(tmp_path, monkeypatch):
    restore, alive = KeyValueStore.restore, []

    def look_and_restore(store, chunks):
        alive.extend(part() is not None for part in parts)
        restore(store, chunks)

    async with house(tmp_path, has_sessions=True) as built:
        store = built.forget_machines()
        store.apply(put("key", b"value"))
        parts = [weakref.ref(getattr(store.keyspace, name)) for name in ("stored_values", "history", "indexes")]
        del store
        await built.pass_time(5)
        monkeypatch.setattr(KeyValueStore, "restore", look_and_restore)
        chunks = [*SessionMachine(KeyValueStore()).snapshot()]
        configuration = Configuration((Server("other", "other", "127.0.0.1:2", True),), SERVED_LEVEL).encode()
        for offset, data in enumerate(chunks):
            built.hear("other", SnapshotChunk(7, 100, 7, configuration, offset, len(chunks), zlib.crc32(data), data))
        deadline = time.monotonic() + DEADLINE_S  # A thread loads it, in real time.
        while not alive and time.monotonic() < deadline:
            await built.pass_time(0.001)

    assert alive == [False] * 3
