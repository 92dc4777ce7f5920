"""Which name the warning about a full store and the metrics give."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from actors.edge.gateway.operations.metrics import table_samples
from actors.raft.store import table_sizes
from quorate.memory import MemoryClient, memory_of

LONG = "shop.application.storefront.RenderedPageCache"


def warning_after(*changes):
    """Apply each dict of keys and sizes to a nearly full store, with a tick after each."""

    async def tick(now):
        async with asyncio.TaskGroup() as group:
            context.spawn = group.create_task
            sizes.tick(now)

    with MemoryClient() as client:
        context, quota = SimpleNamespace(), SimpleNamespace(limit=1, is_full=False)
        guard = Mock(budget=Mock(is_over=False))
        sizes = table_sizes.TableSizes(context, lambda: memory_of(client).store.keyspace, quota, guard)
        for now, change in enumerate(changes):
            client.kv.put_many({key: bytes(size) for key, size in change.items()})
            asyncio.run(tick(now))
        return sizes.largest(("",))


def test_a_long_class_name_leaves_room_for_the_table():
    assert f"'{LONG}.pages'" in warning_after({f"replicated/{LONG}/a/pages/1": 100})


@pytest.mark.parametrize("keys", [{"replicated/shop/a/orders/1": 100, "cache:1": 9_000}, {"hunter2/cart": 9_000}])
def test_neither_an_innocent_table_nor_a_small_segment_is_named(keys):
    assert warning_after(keys) == ""


def test_an_emptied_table_is_no_longer_named(monkeypatch):
    monkeypatch.setattr(table_sizes, "REST", 1e9)
    assert "'b/'" in warning_after({"a/1": 400_000, "b/1": 300_000}, {"a/1": 0})


def test_the_metrics_count_small_segments_without_their_names():
    sizes = {"cache/": 300_000, "hunter2/": 50}
    lines = [{"kind": "keys", "class": "", "name": name, "bytes": size} for name, size in sizes.items()]
    assert table_samples({"tables": lines, "total_bytes": 300_050}) == {
        "table_bytes": [(["", "cache/", "keys"], 300_000), (["", "", ""], 50)]
    }
