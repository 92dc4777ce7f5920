"""One seed: a service is founded, meets a fault, and meets a second one at some step of its recovery.

Seeds count through all pairs of faults, and through the steps of each first one.  A step is the start or the end of
a process, a new cluster, term or configuration on a disk, a new kind of write to the bucket, or three quiet seconds.
"""

import asyncio
import random
import re
from collections import Counter
from contextlib import contextmanager, suppress
from zlib import crc32

from attrs import evolve

from actors.config import OWNERSHIP_S
from actors.edge.backups.auto_recovery import RESTART_S
from actors.raft.core.entries import CONFIGURATION
from actors.server.survivor import FOLLOW_S
from storage.backup.target import PATIENCE_S
from tests.simulation.invariants import Invariant, violated
from tests.simulation.life.faults import FAULTS, PASSING
from tests.simulation.life.judge import PRODUCTION, Judge
from tests.simulation.life.service import Habits, Service, cluster_of, is_ready, leads, until
from tests.simulation.life.world import World
from tests.simulation.trace import SILENT
from transport import keys

SETTLE_S = 75.0
"""After the last fault one cluster serves within this time, and all replicas are ready in it."""
RETURN_S = 60.0 - OWNERSHIP_S["lan"] + OWNERSHIP_S["local"]
"""With `--auto-recover` it serves within 60 s, less what this profile saves at the ownership lease."""
SHIP_S = 40.0
"""Then the target has all within this time.  A recovered cluster may have to wait for the ownership lease."""
QUIET_S = 3.0
BACKUP_KEY = keys.generate()


class LifeRun(World):
    """A story may name its own faults, step and habits."""

    def __init__(self, seed, trace=SILENT, *, faults=None, step=None, habits=None):
        super().__init__(seed, trace)
        turn, first = divmod(seed, len(FAULTS))
        lap, second = divmod(turn, len(FAULTS))
        self.first, self.second = faults or (FAULTS[first], FAULTS[second])
        # Each pair gets steps from all over the recovery, and in time every one: the stride is a prime.
        self.step = (second + lap * 1009) % self.first.steps if step is None else step
        self.habits = habits or self._draw_habits(random.Random(f"{seed}/options"))
        self.counts = Counter()
        self.judge = Judge(self)
        self.services, self.ended = {}, []
        self.app = self.backup_key = None
        self.has_shrunk = False
        """Whether replicas were killed and not replaced."""
        self.bucket.on_write = self._on_stored
        self._seen, self._steps, self._stepped_at = set(), 0, 0.0
        self._awaited = []
        self._counts_steps = True

    def _draw_habits(self, options):
        has_volumes, replicas = self.rng.random() < 0.3, options.choice((3, 3, 3, 3, 4, 5))
        habits = Habits(
            has_volumes,
            needs_first_call=self.rng.random() < 0.25,
            replaces_unready=not has_volumes and self.rng.random() < 0.3,
            has_cluster_name=self.rng.random() < 0.3,
            backup_every=self.rng.choice((7.0, 86_400.0, 86_400.0)),
            auto_recover=options.random() < 0.5,
            is_encrypted=options.random() < 0.3,
            replicas=replicas,
            bootstrap_expect=options.choice((3, replicas)),
            has_list=options.random() < 0.25,
        )
        # Without a cluster name, replicas whose host names are all new would pass for a staging.
        return evolve(habits, has_cluster_name=True) if habits.has_list else habits

    def _set_up(self):
        habits = self.habits
        self.count(f"run: {'with' if habits.auto_recover else 'without'} --auto-recover")
        self.count(f"run: {habits.replicas} replicas")
        self.count(f"run: the peers are {'a list' if habits.has_list else 'a DNS name'}")
        if habits.auto_recover:  # The return is timed, so survivors poll as often as real ones.
            self.time.replace({"actors.server.survivor.FOLLOW_S": FOLLOW_S})
        if habits.is_encrypted:
            self.count("run: with encryption")
            self.backup_key = self.folder / "backup.key"
            keys.save(self.backup_key, BACKUP_KEY)

    @property
    def elapsed_s(self):
        return self.now

    def digest(self):
        return crc32(repr((self.now, self.judge.writes, sorted(self.bucket.objects))).encode())

    def count(self, what):
        self.counts[what] += 1
        self.note(f"--- {what}")

    # --- the run ---

    def run(self):
        super().run(self._live)

    async def _live(self):
        spawn = self.time.spawn
        self.note(f"{self.first.__name__}, and at step {self.step} {self.second.__name__}; {self.habits}")
        self._set_up()
        self.app = self.deploy(PRODUCTION)
        spawn(self.judge.survivors.watch())
        spawn(self.judge.watch_meetings())
        spawn(self.app.operate())
        spawn(self._count_quiet())
        if self.habits.replaces_unready:
            spawn(self.app.replace_unready())
        await self.settle()
        await asyncio.sleep(self.rng.uniform(0.0, 2.0))
        first = spawn(self._inject(self.first))
        await self._await_step(first)
        await self._inject(self.second)
        await first
        await self.settle()
        self.app.is_written = False
        await self._check_data()

    def deploy(self, name):
        service = self.services[name] = Service(self, name, self.habits)
        service.fill()
        self.time.spawn(service.write_on())
        return service

    async def _inject(self, fault):
        self.count(f"fault: {fault.__name__.replace('_', ' ')}")
        self.judge.has_only_passing_faults &= fault in PASSING
        await fault(self)
        self.ended.append(fault)

    async def _await_step(self, first):
        async def recover():
            await asyncio.shield(first)
            await self.settle()
            self.count("the second fault comes after the recovery from the first")

        waits = [self.time.spawn(recover()), self.time.spawn(self.after_steps(self.step + 1))]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()

    def serves_since(self, since):
        return self.judge.served_at.get(self.judge.latest, -1.0) > since

    async def settle(self):
        """Wait until one cluster serves, all replicas are ready in it, and no server of another is ready."""
        since = self.now
        while not (self.serves_since(since) and await self._is_at_rest(since)):
            if self.now > since + SETTLE_S + self._longer_wait_s():
                violated(Invariant.READINESS, f"the replicas are not one ready cluster: {await self.why_not_ready()}")
            # For a server, an outage lasts until its lost request has timed out.
            limit_s = RETURN_S + self._longer_wait_s()
            is_late = self.now > max(since, self.unanswered_at + PATIENCE_S) + limit_s
            if self.habits.auto_recover and is_late and not self.serves_since(since):
                violated(Invariant.AVAILABILITY, f"nobody serves after {limit_s:g} s: {await self.why_not_ready()}")
            await asyncio.sleep(0.5)

    def _longer_wait_s(self):
        """How much longer than for the ownership lease `--auto-recover` may wait, by the manual."""
        if not self.habits.auto_recover:
            return 0.0
        if self.habits.has_list:  # The operator may have to wait for the advice, too.
            return RESTART_S["local"]
        return RESTART_S["local"] - OWNERSHIP_S["local"] if self.has_shrunk else 0.0

    async def _is_at_rest(self, since):
        latest = self.judge.latest
        others = [host for host in self.app.strays if cluster_of(host) != latest]
        if others and self.now < since + 5.0:
            return False  # they may be about to serve
        for host in self.app.replicas:
            if cluster_of(host) != latest or not await is_ready(host):
                return False
        return not any([await is_ready(host) for host in others])

    async def why_not_ready(self):
        lines = []
        for host in self.app.hosts:
            health = (host.process and await host.process.ask("health")) or {"checks": [], "alarms": ["is down"]}
            failed = [one["detail"] for one in health["checks"] if not one["ok"] and one["name"] != "leader"]
            failed = [*failed[:1], *health["alarms"], *(one for one in health.get("warnings", ()) if "auto-rec" in one)]
            lines.append(f"{host.name} of {cluster_of(host) or 'none'}: {failed or 'ready'}")
        return "; ".join(lines)

    async def _check_data(self):
        end, why = self.now + SHIP_S, "no leader answers"
        while why:
            if self.now > end:
                violated(Invariant.ONE_HISTORY, f"the target does not follow: {why}; {await self.why_not_ready()}")
            await asyncio.sleep(1.5)
            for host in self.app.hosts:
                if leads(host) and cluster_of(host) == self.judge.latest:
                    why = await self.judge.check(host.process)

    # --- steps ---

    async def after_steps(self, count, limit_s=None):
        reached = self.time.loop.create_future()
        self._awaited.append((self._steps + count, reached))
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await reached

    @contextmanager
    def no_steps(self):
        """Keep the second fault back."""
        self._counts_steps = False
        yield
        self._counts_steps = True

    def _take_step(self, *what):
        if self._counts_steps and what not in self._seen:
            self._seen.add(what)
            self._steps, self._stepped_at = self._steps + 1, self.now
            for number, reached in self._awaited:
                if number <= self._steps and not reached.done():
                    reached.set_result(None)

    async def _count_quiet(self):
        while await until(lambda: self.now >= self._stepped_at + QUIET_S and self._counts_steps):
            self._take_step(self.now)

    def on_start(self, process):
        self.judge.started(process)
        self.services[process.host.service].on_start(process)
        self._take_step("start", process)

    def on_exit(self, process):
        self.services[process.host.service].on_exit(process)
        if process.exit_code is not None:
            self._take_step("exit", process)

    def on_raft_write(self, process, write):
        cluster = process.node.identity.cluster_id
        self.judge.written(process, write)
        if write.cluster_id:
            self._take_step(cluster, process.host)
        if write.hard_state and write.hard_state.term:
            self._take_step(cluster, "term", write.hard_state.term)
        for data, index, _ in write.append:
            if data.startswith(CONFIGURATION):
                self._take_step(cluster, "configuration", index)

    def _on_stored(self, name, data):
        self.judge.stored(name, data)
        if name.startswith("log/"):
            self.note(f"the bucket has {name}")
            # The first segment after each other step.
            if (self._steps, "segment") not in self._seen:
                self._take_step(self._steps + 1, "segment")
        elif name.endswith(".backup") or name.startswith("quorate.key-"):
            self._take_step(name)
        else:
            content = re.sub(rb'"renewals":\d+,', b"", data.partition(b"\n")[0])
            if (name, content) not in self._seen:
                self.note(f"the bucket has {name}: {content}")
            self._take_step(name, content)
