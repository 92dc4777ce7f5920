"""`offset=` on real servers of this release and of the one before, with a key file that allows two instances."""

import asyncio

import pytest

from quorate import Client, Refused, SyncClient
from quorate.internals import has_local_socket
from tests.cluster.harness import generate
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.sites import fill
from tests.unit.quorate.replicated.slices import WAYS, Site, alike, compare, keys_at

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize("is_old", [False, True])
def test_every_kind_of_call_skips_rows(cluster, previous, tmp_path, is_old):
    cluster.key = generate(tmp_path / "cluster.key")
    cluster.program = previous if is_old else cluster.program
    cluster.form(1)
    prefixes = [f"--prefix=replicated/site/{instance}/" for instance in ("small", "large")]
    key = generate(tmp_path / "site.key", f"--client-of={cluster.key}", "--role=write", *prefixes)
    for rights in key, cluster.key:
        with SyncClient(*cluster.addresses, key=rights, timeout_s=60) as client:
            small, large = Site.on(client, "small"), Site.on(client, "large")
            small.change(fill, alike(range(50)))
            large.change(fill, alike(range(1_500)))
            if rights == key:
                with pytest.raises(Refused):
                    Site.on(client, "other").ask(keys_at, "table", 1)
            else:
                wait_until("it has the local socket", lambda: has_local_socket(client))
            asyncio.run(check_neighbours(cluster, rights))
            for way in WAYS:
                check_calls(large, way)
            for seed in range(20):
                small.change(compare, seed, True)
                small.ask.stale(compare, seed)


def check_calls(site, way):
    wait_until("the copy is current", lambda: site.ask.stale(keys_at, way, 1_200).answer == [1_200, 1_201])
    assert asyncio.run(site.ask.stale_aio(keys_at, way, 100, True)).answer == [1_399, 1_398]
    assert asyncio.run(site.ask.aio(keys_at, way, 100)) == site.ask(keys_at, way, 100) == [100, 101]
    pages = iter(site.ask.watch(keys_at, way, 100))
    assert next(pages) == [100, 101]
    site.change(lambda state: state.users.pop(5))
    assert next(pages) == [101, 102]
    site.change(fill, alike([5]))
    assert next(pages) == [100, 101]


async def check_neighbours(cluster, key):
    """Reads travel together, and must not fail with a request that an old server does not know."""
    async with Client(*cluster.addresses, key=key, timeout_s=60) as client:
        small, large = Site.on(client, "small"), Site.on(client, "large")
        calls = [site.ask.aio(keys_at, "table", offset) for site, offset in [(small, 0), (large, 7), (large, 0)]]
        assert await asyncio.gather(*calls) == [[0, 1], [7, 8], [0, 1]]
