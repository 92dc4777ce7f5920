"""The service Watch on a real store and the gateway's real core.  Time passes only in iterations of the event loop."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from itertools import count
from types import SimpleNamespace

from msgspec.json import decode

from actors.edge.gateway.admission.admission import Admission
from actors.runtime.actor import Sender
from actors.web.etcd import messages as m
from actors.web.etcd.auth import EtcdCaller
from actors.web.etcd.encoded_events import Fanout
from actors.web.etcd.json_codec import dumps, plain
from actors.web.etcd.watch import WatchService
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import encode, etcd_result
from tests.unit.actors.edge.gateway.data.harness import Desk
from transport.protocol import Request, decode_payload, encode_payload

ITERATIONS_MAX = 20_000


class WatchedStore(AsyncExitStack):
    """It is the service's backend too.  ahead: by how many revisions the cluster is ahead of this server."""

    has_leader = True
    revision = 0

    def __init__(self):
        super().__init__()
        self.desk, self.admission = Desk(), Admission()
        self.desk.store.at_cluster_level(3)
        self.service = WatchService(self, self.admission.etcd_watchers)
        self.store = SimpleNamespace(call=self._read)
        self.ahead = 0
        self.is_stuck = False
        """Whether the gateway's queries wait."""
        self._numbers = count(1)
        self._asked = {}
        self.push_async_callback(self._end)
        self.write(etcd.RaiseRevision(1))

    def write(self, command):
        self.desk.apply(encode(command))
        return self.desk.store.revision

    def put(self, key, value=b""):
        return self.write(etcd.PutRequest(key, value))

    async def stream(self, client=""):
        return await self.enter_async_context(aclosing(Stream(self, client)))

    async def turn(self, seconds=0.01):
        self.desk.pass_time(seconds)
        if not self.is_stuck:
            self.desk.serve(1)
        while self.desk.answers:
            number, response = self.desk.answers.popitem()
            if not (future := self._asked.pop(number)).done():
                future.set_result(decode_payload(response.payload))
        await asyncio.sleep(0)

    async def until(self, holds):
        for _ in range(ITERATIONS_MAX):
            if holds():
                return
            await self.turn()
        raise AssertionError("it does not come to hold")

    async def settle(self):
        for _ in range(100):
            await self.turn()

    async def ask(self, op, payload, timeout_s):
        number = next(self._numbers)
        request = Request(number, op, encode_payload(payload), round(timeout_s * 1000))
        self.desk.watches.request(self.desk.now, Sender("", "", "etcd", number), request)
        self._asked[number] = asyncio.Future()
        return await self._asked[number]

    async def read_own_copy(self, query):
        return self.desk.store.read(query)

    async def revisions(self):
        now = await self._read(etcd.RevisionsRequest())
        return etcd.Revisions(now.revision + self.ahead, now.compact_revision)

    async def _read(self, query):
        return etcd_result(self.desk.store.read(encode(query)))

    async def _end(self):
        self.is_stuck = False
        for _ in range(10):
            await self.turn(10)


class Stream:
    """A client.  told: its responses as JSON.  It reads while `may_read` is set."""

    def __init__(self, server, client):
        self.told, self.may_read = [], asyncio.Event()
        self.may_read.set()
        self._requests = asyncio.Queue()
        transport = SimpleNamespace(get_extra_info={"peername": (client, 1)}.get)
        self._task = asyncio.create_task(self._run(server.service, EtcdCaller(server.admission, "", False, transport)))

    def create(self, key, range_end=b"", **options):
        self._requests.put_nowait(m.WatchRequest(m.WatchCreateRequest(key, range_end, **options)))

    def cancel(self, watch_id):
        self._requests.put_nowait(m.WatchRequest(cancel_request=m.WatchCancelRequest(watch_id)))

    def ask_progress(self):
        self._requests.put_nowait(m.WatchRequest(progress_request=m.Empty()))

    def revisions(self, watch_id=0):
        """Those of a watch's events."""
        own = [one for one in self.told if int(one.get("watch_id", 0)) == watch_id]
        return [int(event["kv"]["mod_revision"]) for one in own for event in one.get("events", ())]

    @property
    def progress(self):
        return [int(one["header"]["revision"]) for one in self.told if one.get("watch_id") == "-1"]

    async def aclose(self):
        if not self._task.cancel() and not self._task.cancelled():
            self._task.result()
        await asyncio.wait([self._task])

    async def _each_request(self):
        while True:
            yield await self._requests.get()

    async def _run(self, service, caller):
        with caller:
            async with aclosing(service.watch(self._each_request(), caller)) as responses:
                async for one in responses:
                    lines = one.as_json() if type(one) is Fanout else [dumps({"result": plain(one)})]
                    self.told += [decode(line)["result"] for line in lines]
                    await self.may_read.wait()
