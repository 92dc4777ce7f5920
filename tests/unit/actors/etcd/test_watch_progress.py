"""Progress on a stream of etcd's watches never lies before what a watcher has seen."""

import asyncio
from contextlib import aclosing
from types import SimpleNamespace

import pytest

from actors.etcd import messages as m
from actors.etcd.auth import Caller
from actors.etcd.watch import Watches
from actors.gateway.admission import Admission
from storage.kv.etcd_protocol import Revisions


@pytest.mark.parametrize(("start", "is_told"), [(6, True), (7, False)])
async def test_a_server_that_is_behind_its_watcher_names_no_progress(start, is_told):
    """The server is at revision 5, and the watcher comes from another one."""

    async def requests():
        yield m.WatchRequest(m.WatchCreateRequest(b"k", start_revision=start))
        yield m.WatchRequest(progress_request=m.Empty())
        yield m.WatchRequest(cancel_request=m.WatchCancelRequest(0))

    store = SimpleNamespace(watch=lambda *_: asyncio.Future())
    backend = SimpleNamespace(store=store, revision=5, revisions=lambda: asyncio.sleep(0, Revisions(5, 0)))
    async with aclosing(Watches(backend).watch(requests(), Caller(Admission(), ""))) as responses:
        assert (await anext(responses)).created
        assert ((await anext(responses)).watch_id == -1) == is_told
