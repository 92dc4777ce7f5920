"""All servers stop, at many timings and under writes: the last quorum saves every write.

These are real servers in virtual time, with the timing of the profile `local`.
"""

import asyncio
from itertools import count

import pytest

from actors.config import RAFT_TIMING
from actors.gossip.config import LOCAL
from actors.raft.core.configuration import Configuration
from actors.raft.core.entries import configuration_of, is_configuration
from actors.server import stopping
from storage.kv.messages.protocol import put
from tests.simulation.life import stand_ins
from tests.simulation.life.service import until
from tests.simulation.life.steps import become_ready, stop
from tests.simulation.life.story import Story

SPREADS_S = (0.0, 0.005, 0.02, 0.1, 0.3, 1.0, 3.0, 10.0)
"""Within so many seconds all servers begin to stop."""
STEP_S, AWAIT_FINAL_BACKUP = stopping.STEP_S, stopping.Stopping._await_final_backup


class Ending(Story):
    """A cold start, a replacement that must not seal, and the end.  Only the stop ships the last writes."""

    def __init__(self, seed):
        super().__init__(seed)
        rng = self.rng
        self.size, self.within_s = rng.choice((1, 2, 3, 3, 4, 5, 7)), rng.choice(SPREADS_S)
        self.settings = {"leave_on_stop": rng.random() < 0.5, "max_voters": rng.choice((3, 5, 5)), "ship_every": 600.0}
        self.kills_leader = rng.random() < 0.3
        self.is_sealed = False
        self._staying = set()
        """The ids of the servers that wait for the final backup."""

    async def live(self):
        async def await_final_backup(stop, end):
            self._staying.add(stop._identity.id)
            await AWAIT_FINAL_BACKUP(stop, end)
            self._staying.remove(stop._identity.id)

        self.time.replace(
            {
                "actors.server.stopping.STEP_S": STEP_S,
                "actors.server.stopping.Stopping._await_final_backup": await_final_backup,
            }
        )
        await self.found(self.size, **self.settings)
        await become_ready(self.servers)
        if self.size >= 3 or self.settings["leave_on_stop"]:
            await self._replace(self.rng.sample(self.servers, self.rng.randint(1, self.size)))
        assert not self.is_sealed, "a replacement has sealed the cluster"

        self.time.spawn(self._write_on())
        await asyncio.sleep(self.rng.uniform(0.1, 0.3))
        for server in self.servers:
            self.time.loop.call_later(self.rng.uniform(0.0, self.within_s), server.stop)
        assert await until(lambda: not any(server.host.process for server in self.servers), 60)
        assert {server.exit_code for server in self.servers} == {0}
        assert not self.written.keys() - await self.at_target()

    async def _replace(self, old):
        new = [self.add_host("app0", **self.settings).start() for _ in old]
        await become_ready(new)
        await stop(old)
        self.servers = [server for server in [*self.servers, *new] if server not in old]

    async def _write_on(self):
        async def write(server, key):
            if await server.call(lambda node: node.propose(put(key, b""))):
                self.written[key] = b""

        for number in count():
            self.time.spawn(write(self.leader or self.rng.choice(self.servers), str(number)))
            await asyncio.sleep(self.rng.uniform(0.0, 0.1))

    def on_raft_write(self, process, write):
        for data, _, _ in write.append:
            if not self.is_sealed and is_configuration(data) and Configuration.decode(configuration_of(data)).seal:
                self.is_sealed = True
                if self.kills_leader:
                    self.time.loop.call_later(self.rng.uniform(0.0, 0.2), self._kill, process)

    def _kill(self, leader):
        """The leader dies during the final backup, if the others are a quorum without it."""
        if leader.raft and leader.raft.state.configuration.is_quorum(self._staying - {leader.node.identity.id}):
            self.servers.remove(leader)
            leader.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        pytest.param(range(2, 20), marks=pytest.mark.slow),
        *(pytest.param(range(first, first + 50), marks=pytest.mark.long) for first in range(20, 220, 50)),
    ],
    ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}",
)
def test_the_last_quorum_saves_every_write(seeds, monkeypatch):
    monkeypatch.setattr(stand_ins, "GOSSIP", LOCAL)
    monkeypatch.setattr(stand_ins, "RAFT", RAFT_TIMING["local"])
    for seed in seeds:
        print("seed", seed)
        world = Ending(seed)
        world.run(world.live)
