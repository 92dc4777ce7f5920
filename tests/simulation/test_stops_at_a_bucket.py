"""Real servers in virtual time stop while their bucket misbehaves.  A story that fails prints what they logged."""

import asyncio

import pytest

from actors.config import STOP_TIMEOUT_DEFAULT_S
from actors.edge.backups.lease import NAME, decode
from actors.reconciler.actor import Reconciler
from storage.backup.target import Target, TargetError
from storage.kv.messages.protocol import decode_result, get, put
from tests.simulation.life.bucket import Fate
from tests.simulation.life.service import until
from tests.simulation.life.world import World
from tests.simulation.trace import Trace
from tests.support.memory_target import MemoryTarget

SLOW = pytest.mark.slow


class Shop(World):
    """Servers that ship so rarely that only a stop can save a booking."""

    def __init__(self):
        super().__init__(1, Trace(print))

    @property
    def lease(self):
        return decode(self.bucket.objects[NAME], "the bucket")

    @property
    def has_final_base(self):
        return any(name.endswith("-final.backup") for name in self.bucket.objects)

    async def found(self, count=1, *, settle_s=3.0, **settings):
        for host in self.hosts.values():
            host.listed_until = self.now
        founding = {"bootstrap_expect": count} if count > 1 else {"peers": ()}
        hosts = [self.add_host("app", ship_every=600.0, **founding, **settings) for _ in range(count)]
        servers = [host.start() for host in hosts]
        assert await self.get_ready(servers)
        await asyncio.sleep(settle_s)
        return servers

    async def get_ready(self, servers):
        for _ in range(60):
            await asyncio.sleep(0.5)
            if all([(await one.ask("health") or {}).get("ready") for one in servers]):
                return True
        return False

    async def book(self, server):
        assert await server.call(lambda node: node.propose(put("seat", b"ann")))

    async def stop(self, servers):
        for server in servers:
            server.stop()
        await asyncio.sleep(10.0)
        return [server.exit_code for server in servers]

    async def successor_has_the_booking(self):
        (new,) = await self.found(settle_s=0.0)
        return getattr(decode_result(await new.call(lambda node: node.read(get("seat")))), "value", None) == b"ann"


@pytest.fixture
def shop():
    return Shop()


async def never(*_):
    await asyncio.Event().wait()


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=SLOW)])
def test_a_stop_loses_nothing_and_frees_the_lease_although_no_base_fits(shop, monkeypatch, count):
    @shop.run
    async def story():
        servers = await shop.found(count)
        monkeypatch.setattr(Target, "upload", never)
        await shop.book(servers[0])
        assert await shop.stop(servers) == [0] * count
        assert (shop.lease.released, shop.lease.ended, shop.has_final_base) == (True, True, False)
        assert await shop.successor_has_the_booking()


def test_a_store_that_is_too_large_for_the_grace_begins_no_base(shop, monkeypatch):
    monkeypatch.setattr("actors.edge.backups.final.BACKUP_BYTES_PER_S", 1)

    @shop.run
    async def story():
        servers = await shop.found()
        await shop.book(servers[0])
        assert await shop.stop(servers) == [0]
        assert (shop.lease.ended, shop.has_final_base) == (True, False)


@SLOW
def test_a_scheduled_backup_that_ends_during_a_stop_does_not_take_the_released_lease_back(shop, monkeypatch):
    monkeypatch.setattr("actors.edge.backups.final.BACKUP_BYTES_PER_S", 1)
    upload, waiting = Target.upload, []

    def is_closed(host):
        return host.process and host.process.raft.state.configuration.seal == "closed"

    async def upload_at_the_release(target, name, file):
        waiting.append(name)
        while not any(map(is_closed, shop.hosts.values())):  # noqa: ASYNC110 - Raft has no event for it
            await asyncio.sleep(0.005)
        await upload(target, name, file)

    @shop.run
    async def story():
        servers = await shop.found(3, backup_every=7.0)
        monkeypatch.setattr(Target, "upload", upload_at_the_release)
        await shop.book(servers[0])
        assert await until(lambda: waiting, 20)
        for server in servers:
            if not server.raft.state.engine.is_leader:
                server.stop()
        await asyncio.sleep(0.01)  # The leader hears of their stops first, so it does not hand over.
        assert await shop.stop(servers) == [0] * 3
        assert (shop.lease.released, shop.lease.ended) == (True, True)


def test_the_last_voter_ends_its_cluster_in_order_if_a_standby_is_added_while_it_leaves(shop, monkeypatch):
    """Only a server that a leader has removed may rely on the others, and erase its data without a trial restore."""
    views = Reconciler._views

    async def slow_views(reconciler):
        found = await views(reconciler)
        await asyncio.sleep(0.05)
        return found

    @shop.run
    async def story():
        (last,) = await shop.found()
        await shop.book(last)
        monkeypatch.setattr(Reconciler, "_views", slow_views)
        shop.add_host("app", peers=last.host.address).start()
        await asyncio.sleep(0.02)
        assert len(last.raft.state.configuration.servers) == 1
        assert await last.call(lambda node: node.leave())
        await asyncio.sleep(0.06)
        assert len(last.raft.state.configuration.servers) == 2
        assert await shop.stop([last]) == [0]
        assert (shop.lease.ended, shop.has_final_base) == (True, True)


def test_a_stop_right_after_the_start_loses_nothing(shop):
    @shop.run
    async def story():
        servers = await shop.found(settle_s=0.0)
        await shop.book(servers[0])
        assert await shop.stop(servers) == [0]
        assert shop.has_final_base
        assert await shop.successor_has_the_booking()


@SLOW
@pytest.mark.parametrize("fate", [Fate.ANSWER_LOST, pytest.param(Fate.REFUSED, marks=pytest.mark.long)])
@pytest.mark.parametrize("nth", range(16))
def test_a_stop_gets_over_a_mishap_at_any_of_its_requests(shop, fate, nth):
    @shop.run
    async def story():
        servers = await shop.found()
        await shop.book(servers[0])
        fates = iter([Fate.ANSWERED] * nth + [fate])
        shop.bucket.draw = lambda: next(fates, Fate.ANSWERED)
        assert await shop.stop(servers) == [0]
        assert shop.lease.ended
        assert await shop.successor_has_the_booking()


@SLOW
@pytest.mark.parametrize(("fate", "is_large"), [(Fate.LOST, False), (Fate.ANSWER_LOST, True)])
@pytest.mark.parametrize("nth", range(7))
def test_a_stop_that_needs_a_base_gets_over_a_silence_at_any_request(shop, monkeypatch, fate, is_large, nth):
    monkeypatch.setattr("actors.raft.backup_source.STORE", "an app that ships nothing")
    if is_large:
        monkeypatch.setattr("actors.edge.backups.actor.SMALL_BYTES_MAX", 0)

    @shop.run
    async def story():
        servers = await shop.found()
        await shop.book(servers[0])
        fates = iter([Fate.ANSWERED] * nth + [fate])
        shop.bucket.draw = lambda: next(fates, Fate.ANSWERED)
        assert await shop.stop(servers) == [0]
        assert shop.has_final_base
        assert await shop.successor_has_the_booking()


def test_a_stop_keeps_trying_a_bucket_that_refuses_for_some_seconds(shop):
    @shop.run
    async def story():
        servers = await shop.found()
        await shop.book(servers[0])
        shop.bucket.outage = Fate.REFUSED
        shop.time.loop.call_later(6.0, setattr, shop.bucket, "outage", None)
        assert await shop.stop(servers) == [0]
        assert await shop.successor_has_the_booking()


def test_a_whole_backup_saves_a_cluster_whose_log_is_refused(shop, monkeypatch):
    async def put_only_the_lease(target, name, data, *, replaces):
        if name != NAME:
            raise TargetError("AccessDenied")
        return await Target.put(target, name, data, replaces=replaces)

    @shop.run
    async def story():
        servers = await shop.found()
        await shop.book(servers[0])
        with monkeypatch.context() as patch:
            patch.setattr(MemoryTarget, "put", put_only_the_lease)
            assert await shop.stop(servers) == [0]
        assert await shop.successor_has_the_booking()


@SLOW
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize("stop_timeout", [STOP_TIMEOUT_DEFAULT_S, 5.0])
def test_a_survivor_ships_what_it_has_and_still_asks_to_keep_the_disks(shop, leads, stop_timeout):
    """A short stop ends before the survivor would ship by itself."""

    @shop.run
    async def story():
        servers = await shop.found(3, stop_timeout=stop_timeout)
        survivor = next(one for one in servers if one.raft.state.engine.is_leader == leads)
        await shop.book(survivor)
        await asyncio.sleep(2.0)
        for server in servers:
            if server is not survivor:
                server.host.switch_off()
        assert await shop.stop([survivor]) == [74]
        assert not shop.lease.released
        assert await shop.successor_has_the_booking()


@SLOW
@pytest.mark.parametrize("outage", [Fate.REFUSED, Fate.LOST])
@pytest.mark.parametrize(("has_tail", "code"), [(True, 74), (False, 0)])
def test_a_cluster_that_could_not_release_its_bucket_serves_without_it(shop, outage, has_tail, code):
    @shop.run
    async def story():
        servers = await shop.found(3)
        shop.bucket.outage = outage
        if has_tail:
            await shop.book(servers[0])
        assert await shop.stop(servers) == [code] * 3
        assert await shop.get_ready([server.host.start() for server in servers])


def test_a_cluster_that_is_killed_as_it_releases_the_lease_waits_for_the_bucket(shop):
    @shop.run
    async def story():
        (server,) = await shop.found()
        shop.bucket.on_write = lambda *_: shop.lease.released and server.kill()
        assert await shop.stop([server]) == [None]
        shop.bucket.outage = Fate.REFUSED
        again = server.host.start()
        assert not await shop.get_ready([again])
        shop.bucket.outage = None
        assert await shop.get_ready([again])


@SLOW
def test_an_outage_does_not_open_a_cluster_that_has_seen_its_successor(shop):
    @shop.run
    async def story():
        (old,) = await shop.found()
        old.host.reaches_bucket, old.host.island = False, 1
        await shop.stop([old])
        await shop.found()
        for old.host.reaches_bucket in (True, False):
            again = old.host.start()
            assert not await shop.get_ready([again])
            again.kill()


def test_an_idle_cluster_makes_one_request_for_each_heartbeat(shop):
    @shop.run
    async def story():
        (server,) = await shop.found(settle_s=10.5)
        requests, renewals = shop.bucket.fates.total(), shop.lease.renewals
        await asyncio.sleep(40.0)
        assert shop.bucket.fates.total() - requests == pytest.approx(20, abs=1)
        assert shop.lease.renewals - renewals == pytest.approx(20, abs=1)
        assert shop.lease.fences
        assert not (await server.ask("health"))["warnings"]


@SLOW
@pytest.mark.parametrize("ignored", ["If-Match", "If-None-Match"])
def test_every_server_warns_of_a_bucket_that_ignores_a_condition_and_backups_go_on(shop, monkeypatch, ignored):
    strict = MemoryTarget._put

    def lax(target, call, name, data, replaces):
        if (replaces is None) == (ignored == "If-None-Match"):
            found = target._read(name, 1 << 20)
            replaces = found and found.version
        return strict(target, call, name, data, replaces)

    monkeypatch.setattr(MemoryTarget, "_put", lax)

    @shop.run
    async def story():
        servers = await shop.found(2, settle_s=30.0)
        for server in servers:
            assert "ignores the conditions" in str((await server.ask("health"))["warnings"])
        assert not shop.lease.fences
        await shop.book(servers[0])
        assert await shop.stop(servers) == [0, 0]
        assert await shop.successor_has_the_booking()
