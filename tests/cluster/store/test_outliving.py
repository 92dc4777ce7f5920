"""Programs that outlive their cluster are told so, and nothing of theirs counts in the next one."""

import asyncio
import shutil

import pytest

from quorate import Client, ClusterReplaced, Compacted, LeaseLost, NoLeader, NotFound, SyncClient
from tests.cluster.harness import equals
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster


def recover(server: Server) -> None:
    """Kill a server, and start it as a recovered cluster."""
    server.kill()
    assert run("recover", "--yes", "--data-dir", str(server.data_dir)).code == 0
    server.start()


@pytest.mark.slow
async def test_clients_live_through_a_recovery(cluster: Cluster) -> None:
    """Old clients get an error that says why; a new one finds the keys, but not their past."""
    (server,) = cluster.form(1).servers
    with SyncClient(server.address, timeout_s=DEADLINE_S) as blocking:
        lease = blocking.kv.grant(600)
        async with Client(server.address, timeout_s=DEADLINE_S) as old, asyncio.timeout(2 * DEADLINE_S):
            seen = await old.kv.put("k", "v", lease=lease)
            watch = await old.kv.watch("k")
            await asyncio.to_thread(recover, server)
            with pytest.raises(ClusterReplaced, match="make a new client"):
                await anext(aiter(watch))
            with pytest.raises(ClusterReplaced):
                await old.kv.put("k", "lost")
        with pytest.raises(NoLeader, match="was replaced"):
            blocking.kv.get("k")

    async with Client(server.address, timeout_s=DEADLINE_S) as new:
        assert seen + 2**32 < await new.kv.put("other", "v") < 2**53
        assert abs(await new.kv.grant(600) - lease) > 10_000
        with pytest.raises(NotFound, match="recovery"):
            await new.kv.renew(lease)
        with pytest.raises(Compacted):
            await anext(aiter(await new.kv.watch("k", after=seen + 50)))
    assert server.get("k") == b"v"


@pytest.mark.long
async def test_a_holder_and_a_waiter_are_told(cluster: Cluster) -> None:
    """Neither retries for ever."""
    (server,) = cluster.form(1).servers
    async with Client(server.address, timeout_s=DEADLINE_S) as client, asyncio.timeout(3 * DEADLINE_S):

        async def hold() -> None:
            async with client.lock("job", ttl_s=30):
                await asyncio.Event().wait()

        both = asyncio.gather(hold(), hold(), return_exceptions=True)
        while len((await client.kv.list("lock/")).items) < 2:  # noqa: ASYNC110 - the state is the server's
            await asyncio.sleep(0.01)
        await asyncio.to_thread(recover, server)
        for error in await both:
            assert isinstance(error, LeaseLost | ClusterReplaced)
            assert "was replaced" in str(error)


def test_two_new_clusters_have_different_lease_ids(cluster: Cluster) -> None:
    """Although they have the same name and address."""
    server, leases = cluster.add(), []
    for _ in range(2):
        server.start()
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            leases.append(client.kv.grant(60))
        server.kill()
        shutil.rmtree(server.data_dir)

    assert abs(leases[0] - leases[1]) > 10_000


@pytest.mark.long
def test_founders_and_then_two_survivors_share_a_history(cluster: Cluster) -> None:
    """The very first lease has an id of the cluster's own, although equal founders begin at level 1."""
    *survivors, lost = equals(cluster, 3)
    for server in cluster.servers:
        server.start()
    with SyncClient(lost.address, timeout_s=DEADLINE_S) as client:
        assert client.kv.grant(600) > 2**32
    cluster.same_state()
    for server in cluster.servers:
        server.kill()
    for server in survivors:
        assert run("recover", "--yes", "--data-dir", str(server.data_dir), "--server=s0", "--server=s1").code == 0
        server.start()
    cluster.agree(survivors)

    revision = survivors[0].put("k", "v")
    assert revision > 2**32
    assert cluster.same_state(survivors) == {"k": (b"v", revision)}
    survivors[0].check_replicas_agree()
