"""What one incarnation of the raft actor leaves to the next."""

import gc
import weakref

from actors.raft.actor import RaftActor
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
