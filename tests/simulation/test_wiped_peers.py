"""The servers that `--peer` names come back empty, beside a living cluster whose other members have other settings.

They have `--bootstrap-expect`, name only each other and have no backup target, so only the members can hold them back.
"""

import asyncio

import pytest
from attrs import evolve

from tests.simulation.life.service import cluster_of, until
from tests.simulation.life.steps import become_ready, stop
from tests.simulation.life.story import Story, story

pytestmark = pytest.mark.slow_after(1)


async def wipe_named_peers(world, *, leave_on_stop=True):
    """Returns the hosts of the named peers, which are down and empty.  The other members are `world.servers`."""
    settings = {"backup_to": "", "leave_on_stop": leave_on_stop}
    named = [world.add_host("named", bootstrap_expect=3, **settings) for _ in range(3)]
    for host in named:
        host.config = evolve(host.config, peers=[one.address for one in named])
    await become_ready([host.start() for host in named])
    # The others have joined by a name, which then leads only to themselves.
    world.servers = [world.add_host("named", **settings).start() for _ in range(3)]
    await become_ready(world.servers)
    for host in named:
        await stop([host.process])
        host.config = evolve(host.config, data_dir=world.folder / f"empty-{host.name}")
    return named


@pytest.mark.parametrize("how", ["left", "stopped"])
@pytest.mark.parametrize("away_s", [0, 40])
def test_wiped_peers_join_the_living_cluster(how, away_s):
    """The longer they are away, the more seldom plain reconnects come."""
    world = Story()

    @world.run
    async def _():
        named = await wipe_named_peers(world, leave_on_stop=how == "left")
        await asyncio.sleep(away_s)
        await become_ready([host.start() for host in named])
        assert {*map(cluster_of, named)} == {cluster_of(world.servers[0].host)}
        assert await until(lambda: len(world.servers[0].raft.state.configuration.voters) == 5, 30)


@story
async def test_every_server_reports_a_cluster_that_was_founded_out_of_reach(world):
    """The founders cannot tell this from a first start."""
    named = await wipe_named_peers(world)
    for host in named:
        host.island = 1
    await become_ready([host.start() for host in named])
    for host in named:
        host.island = 0
    await asyncio.sleep(15)
    for host in world.hosts.values():
        assert (await host.process.ask("health"))["other_clusters"], host.name
