"""What happens in the lifetime of a store, act by act. Holders, waiters and watchers live through each act.

The seed chooses the order, the APIs, the keys and the victims. Every round has every act, so no seed misses one.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path

from attrs import frozen

from storage.kv.state.history import BYTES_MAX
from tests.chaos.lifetime.holders import Contender, Etcd, Native, Referee
from tests.chaos.lifetime.mirrors import Change, EtcdMirror, Mirror, NativeMirror, read
from tests.chaos.lifetime.site import RefusalError, Site, revision_of, under, until
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, PERIOD_S

BUSY, QUIET = "busy/", "quiet/"
APIS = (Native, Etcd)
PAUSE_S = 0.1
"""Between two steps of the programs in the background."""
BATCH_KEYS = 128
BALLAST = bytes(500_000)


@frozen
class Size:
    """How long the story is. restored_servers: of a new cluster that gets a backup."""

    rounds: int
    restored_servers: int
    bulk_keys: int


async def live(cluster: Cluster, seed: int, size: Size) -> None:
    """Tell the story. A broken promise is an AssertionError in an ExceptionGroup."""
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        site = Site(cluster, stack)
        await site.start()
        await site.open()
        await Lifetime(site, random.Random(seed), tasks, size).run()


class Lifetime:
    """The operator, and the only writer of the watched keys: it knows what each watcher has to be told."""

    def __init__(self, site: Site, rng: random.Random, tasks: asyncio.TaskGroup, size: Size) -> None:
        self._site = site
        self._rng = rng
        self._tasks = tasks
        self._size = size
        self._numbers = count()
        self._lock = Referee(site, "jobs:daily")
        self._busy_lock = Referee(site, "busy")
        self._queue: list[Contender] = []
        self._deposed: list[Contender] = []
        self._mirrors: dict[Mirror, asyncio.Task[None]] = {}
        self._keys: dict[str, bytes] = {}
        self._made: list[Change] = []

    async def run(self) -> None:
        """Each round has the ordinary acts on three servers, and then the disasters."""
        for prefix in (BUSY, QUIET):
            await self._watch(NativeMirror(self._site, prefix))
            await self._watch(EtcdMirror(self._site, prefix, self._rng.choice(self._site.servers)))
        await self._settle()
        await self._hand_over()
        acts = [self.proclaim, self.kill, self.compact, self.delete_in_bulk, self.flood, self.lag, self.replace]
        for _ in range(self._size.rounds):
            await self._site.start()
            self._rng.shuffle(acts)
            for act in [*acts, self.recover, self.restore_twice]:
                print(time.strftime("%X"), act.__name__)
                await act()
                await self._settle()
                await self._hand_over()
        while self._queue:
            await self._release()
        for task in self._mirrors.values():
            task.cancel()
        print(f"{len(self._lock.tokens[1:] + self._busy_lock.tokens[1:])} holders; last token {self._lock.tokens[-1]}")

    # --- the acts -----------------------------------------------------------------------------------------------------

    async def proclaim(self) -> None:
        """The holder proclaims. A waiter gives up, so the one behind it looks at the queue again."""
        holder, impatient, _ = [await self._join(api) for api in (Etcd, Native, Native)]
        while self._queue[0] is not holder:
            await self._release()
        assert isinstance(holder, Etcd)
        await holder.proclaim()
        impatient.task.cancel()
        await until(f"{impatient} has left", impatient.task.done)
        self._queue.remove(impatient)
        await self._write_some()
        named = await self._site.client.holder(self._lock.name)
        assert named is not None
        assert named.value == holder.name, f"two holders: {holder} has won, and holder() names {named.value!r}"

    async def kill(self) -> None:
        """The leader dies under traffic, and sometimes all others with it."""
        leader = await asyncio.to_thread(self._site.cluster.leader)
        victims = self._site.servers if self._rng.random() < 1 / 4 else [leader]
        async with self._traffic():
            await self._write_some()
            await self._kill(*victims)

    async def compact(self) -> None:
        """The whole history is compacted under traffic."""
        async with self._traffic():
            await self._write_some()
            now = revision_of(await self._site.etcd("kv/range", key=b"guarded"))
            with suppress(RefusalError):  # an attempt without an answer has done it
                await self._site.etcd("kv/compaction", revision=now)
            await self._write_some()

    async def delete_in_bulk(self) -> None:
        """Many watched keys are deleted with one request, under traffic."""
        prefix = f"{BUSY}bulk/"
        async with self._traffic():
            for batch in range(self._size.bulk_keys // BATCH_KEYS):
                await self._put(*(f"{prefix}{batch}/{number}" for number in range(BATCH_KEYS)))
            await self._site.etcd("kv/deleterange", **under(prefix))
            self._note_deleted(*(key for key in self._keys if key.startswith(prefix)))

    async def flood(self) -> None:
        """Writes to keys that nobody watches overflow the history. Then a watcher's server dies."""
        victim, kv = self._rng.choice(self._site.servers), self._site.client.kv
        async with self._watcher_at(victim):
            for number in range(BYTES_MAX // len(BALLAST) + 8):
                await kv.put(f"ballast/{number % 4}", BALLAST)
            await self._site.etcd("kv/deleterange", **under("ballast/"))
            await self._kill(victim)

    async def lag(self) -> None:
        """A watcher comes to a server that has not heard of what the watcher has seen, and asks for progress."""
        site = self._site
        site.cut_off = behind = self._rng.choice(await asyncio.to_thread(site.cluster.followers))
        await asyncio.to_thread(site.cluster.isolate, behind)
        await site.etcd("kv/put", key=b"unheard")
        async with self._watcher_at(behind):
            await asyncio.to_thread(site.cluster.heal)
            site.cut_off = None
            await site.start()

    async def replace(self) -> None:
        """The running cluster is taken back to a backup."""
        backup, keys = await self._back_up()
        await self._move_on()
        await self._site.command("restore", "--replace", backup)
        await self._go_on_from(keys)

    async def recover(self) -> None:
        """Two servers are lost, and the third has missed their last writes and holders."""
        site, survivor, keys = self._site, self._site.servers[0], dict(self._keys)
        # The next holder will be deposed. It has to use etcd's API, because a native holder would notice and let go.
        unaware = await self._join(Etcd)
        while self._queue.index(unaware) > 1:
            await self._release()
        await asyncio.to_thread(site.cluster.same_state)
        survivor.kill()
        await self._move_on()
        site.destroy(but=survivor)
        await site.command("recover", "--yes", "--data-dir", survivor.data_dir)
        await site.start(1)
        await site.open()
        await self._go_on_from(keys)

    async def restore_twice(self) -> None:
        """All servers are lost, and a new cluster gets the backup. Then the same happens to that cluster."""
        backup, keys = await self._back_up()
        for _ in range(2):
            await self._move_on()
            self._site.destroy()
            await self._site.start(self._size.restored_servers)
            await self._site.command("restore", backup)
            await self._site.open()
            await self._go_on_from(keys)

    # --- servers and epochs -------------------------------------------------------------------------------------------

    async def _kill(self, *victims: Server) -> None:
        """Kill and start servers. A starting server's first answer must have an old key."""
        await asyncio.gather(*(self._site.etcd("kv/range", one, key=b"guarded") for one in victims))
        for victim in victims:
            victim.kill()
        for victim in victims:
            victim.start()
        first = await self._site.etcd("kv/range", victims[0], key=f"{QUIET}mark".encode(), serializable=True)
        assert "kvs" in first, f"{victims[0]} calls a key absent while it starts"
        await self._site.start()

    async def _back_up(self) -> tuple[Path, dict[str, bytes]]:
        backup = self._site.cluster.folder / f"{next(self._numbers)}.backup"
        await self._site.command("backup", backup)
        return backup, dict(self._keys)

    async def _move_on(self) -> None:
        """Make the changes that will be lost: a new key, other changes, and later holders."""
        await self._put(f"{QUIET}lost")
        await self._write_some()
        await self._hand_over()
        await self._depose()
        for _ in range(self._rng.choice((0, 0, 2))):
            await self._hand_over()
        for api in APIS:
            await self._join(api)
        await self._settle()
        for contender in self._queue:
            contender.may_fail = True

    async def _go_on_from(self, keys: dict[str, bytes]) -> None:
        """A newcomer gets the lock in the new epoch, and keeps it while the programs of the lost one end."""
        self._keys = dict(keys)
        await self._lock.check_guards()
        survivors, self._queue, self._deposed = [*self._deposed, *self._queue], [], []
        newcomer = await self._join(self._rng.choice(APIS))
        async with asyncio.timeout(DEADLINE_S):
            while not newcomer.has_won:
                await self._make_way(newcomer, survivors)
                await asyncio.sleep(PERIOD_S)
        for survivor in survivors:
            survivor.let_go.set()
            if survivor.has_won:
                await until(f"{survivor} has let go", survivor.task.done)
        await self._release()
        for survivor in survivors:
            await until(f"{survivor} has had the lock, or an error", survivor.task.done)
        await self._settle(is_same_epoch=False)

    async def _make_way(self, newcomer: Contender, survivors: list[Contender]) -> None:
        """The first in the queue lets go. If no program uses its key any more, a revoke stands for the lease's hour."""
        first, *later = await self._lock.queue()
        owner = next((one for one in [newcomer, *survivors] if one.owns(first) and not one.task.done()), None)
        if owner is None or any(map(owner.owns, later)):
            with suppress(RefusalError):
                await self._site.etcd("lease/revoke", ID=first["lease"])
        elif owner is not newcomer:
            owner.let_go.set()

    # --- the lock -----------------------------------------------------------------------------------------------------

    async def _join(self, api: type[Contender]) -> Contender:
        contender = api(self._lock, next(self._numbers), self._tasks)
        self._queue.append(contender)
        while not any(map(contender.owns, await self._lock.queue())):  # noqa: ASYNC110
            await asyncio.sleep(PERIOD_S)
        return contender

    async def _release(self) -> None:
        """The holder lets go, and another takes over."""
        holder = self._queue.pop(0)
        holder.let_go.set()
        await until(f"{holder} has let go", holder.task.done)
        await self._await_successor()

    async def _depose(self) -> None:
        """The holder stands still, and does not notice that its lease ends."""
        holder = self._queue.pop(0)
        holder.may_fail = True
        self._deposed.append(holder)
        await self._site.client.kv.revoke(int((await self._lock.queue())[0]["lease"]))
        await self._await_successor()

    async def _await_successor(self) -> None:
        """It need not be the next one: a waiter whose call has failed may have lost its place."""
        if self._queue:
            await until(f"one of {self._queue} has the lock", lambda: any(one.has_won for one in self._queue))
            self._queue.sort(key=lambda one: not one.has_won)

    async def _hand_over(self) -> None:
        """Change the holder, and leave at least two waiters."""
        while len(self._queue) < 4:
            await self._join(self._rng.choice(APIS))
        await self._release()

    # --- the watched keys ---------------------------------------------------------------------------------------------

    async def _put(self, *keys: str) -> None:
        pairs = {key: b"%d" % next(self._numbers) for key in keys}
        await self._site.client.kv.put_many(pairs)
        self._keys |= pairs
        self._made += pairs.items()

    def _note_deleted(self, *keys: str) -> None:
        for key in keys:
            del self._keys[key]
            self._made.append((key, None))

    async def _write_some(self) -> None:
        for _ in range(self._rng.randint(10, 20)):
            key = f"{BUSY}{self._rng.randrange(8)}"
            if self._rng.random() < 1 / 3 and key in self._keys:
                await self._site.client.kv.delete(key)
                self._note_deleted(key)
            else:
                await self._put(key)

    @asynccontextmanager
    async def _traffic(self) -> AsyncIterator[None]:
        """Meanwhile a watched key is written, and programs of both APIs compete for a second lock."""
        is_over = False

        async def compete(api: type[Contender]) -> None:
            while not is_over:
                contender = api(self._busy_lock, next(self._numbers), self._tasks)
                await until(f"{contender} has the lock", lambda: contender.has_won)  # noqa: B023
                await self._put(f"{BUSY}{api.__name__}")
                await asyncio.sleep(PAUSE_S)
                contender.let_go.set()
                await asyncio.wait([contender.task])

        programs = [self._tasks.create_task(compete(api)) for api in APIS]
        yield
        is_over = True
        await asyncio.wait(programs)

    async def _watch(self, mirror: Mirror) -> None:
        self._mirrors[mirror] = self._tasks.create_task(mirror.run())
        await until(f"{mirror} has read its keys", lambda: mirror.revision)

    @asynccontextmanager
    async def _watcher_at(self, server: Server) -> AsyncIterator[None]:
        mirror = EtcdMirror(self._site, QUIET, server)
        await self._watch(mirror)
        await until(f"{mirror} watches", lambda: mirror.server)
        yield
        await self._settle()
        self._mirrors.pop(mirror).cancel()

    async def _settle(self, *, is_same_epoch: bool = True) -> None:
        """Write a mark, and check each watcher when it has got there. Only another epoch excuses an error."""
        await self._put(f"{BUSY}mark", f"{QUIET}mark")
        for mirror in self._mirrors:
            mark = f"{mirror.prefix}mark"
            stored, _ = await read(self._site, mirror.prefix)
            assert stored == {key: value for key, value in self._keys.items() if key.startswith(mirror.prefix)}
            await until(f"{mirror} is told the mark", lambda: mirror.copy.get(mark) == stored[mark])  # noqa: B023
            assert mirror.copy == stored, f"{mirror} is wrong about {[*mirror.copy.items() ^ stored.items()][:5]}"
            if is_same_epoch:
                mirror.check(self._made)
            mirror.forget()
        self._made.clear()
