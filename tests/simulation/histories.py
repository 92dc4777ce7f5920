"""A random history on real servers in virtual time, and restores to random moments of it.

A witness notes each state that a store passes through.  It reads the store's records, and nothing of shipping.

1. A restore to a retained time works, and gives exactly the state of the revision that it names.
2. That state has no later change, and lacks none that is `LAG_S` older, unless the server that had to ship it was
   away or cut off from commits then.  From a user's restore until its base it may lack more, and must say so.
3. Founders begin with a state of the lost cluster that has all which it had reported as shipped.
4. In the end the target has the last revision, and `check` finds no damage.
"""

import asyncio
import tempfile
import time
from collections import Counter
from contextlib import contextmanager, suppress
from math import inf
from typing import NamedTuple
from unittest.mock import patch

from actors.edge.backups.messages import BackupStatusRequest
from actors.raft.apply.changes import ChangesWaiting
from actors.raft.core.messages import TransferLeadership
from actors.runtime.actor import AskError
from actors.shared.app import STORE
from storage.backup import staging
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.inspection import inspect
from storage.backup.replay import replayed
from storage.backup.store_draft import StoreDraft
from storage.backup.target import Target, TargetError
from storage.backup.upload import BackupSummary, next_epoch, upload_of_keys
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.claim_protocol import Claim, Claimed, ClaimOutcome
from storage.kv.messages.commit_protocol import Commit, TimedCommit
from storage.kv.messages.keys import ALL_KEYS, prefix_span
from storage.kv.state.claims import state_prefix
from storage.kv.state.deadlines import LOG_TIME_BASE
from storage.kv.state.stored_values import deadline_of, key_value
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.simulation.life.bucket import Fate
from tests.simulation.life.loops import EPOCH_S
from tests.simulation.life.service import leads, until
from tests.simulation.life.story import refuse
from tests.simulation.life.world import World
from tests.simulation.trace import SILENT
from transport.protocol import RESTORE_STEP

INSTANCES = "replicated/site/a/", "replicated/site/b/"
RETAIN_S = 60.0
CLAIM_MS = 4_000
LAG_S = 2.0
"""A frame lasts a second, and a follower learns of a commit with the next heartbeat."""
PATIENCE_S = 300.0
SMALL_LIMITS = {
    "actors.edge.backups.shipping.SEGMENT_BYTES": 10_000,
    "actors.edge.backups.shipping.SILENCE_S": 3.0,
    "actors.edge.backups.compaction.FIRST_ROUND_S": 1.0,
    "actors.edge.backups.compaction.GRACE_S": 8.0,
    "actors.edge.backups.compaction.ROUND_S": 3.0,
    "storage.backup.overlay.SECTION_BYTES": 3_000,
    "storage.backup.overlay.HELD_BYTES_MAX": 10_000,
    "storage.backup.retention.DAY_S": 45,
    "storage.backup.retention.LEVELS": (4, 16),
    "actors.raft.apply.backups.PAGE_KEYS": 25,
    "storage.kv.etcd.etcd_commands.DELETED_KEY_WEIGHT": kv.TXN_ANSWER_BYTES_MAX // 150,
    "storage.kv.state.keyspace.EXPIRED_KEYS_MAX": 4,
    "storage.kv.store.SWEPT_KEYS_MAX": 2,
}
"""With these, two minutes have the merges and prunes of days, and a delete of a few keys takes many steps."""


class WrongRestoreError(AssertionError):
    """One of the rules above is broken."""


def require(holds, otherwise):
    if not holds:
        raise WrongRestoreError(otherwise)


def row_of(key, record, ttl_ms, *, is_claim):
    """What must come back of a key.  A claim has only its time left in a backup."""
    fields = key_value(key, record)
    return fields.value, fields.version, ttl_ms, "claimed" if is_claim else deadline_of(record)


def rows_in(file):
    """The rows of a backup."""
    reader, rows = BackupReader(file, "the restored file"), {}
    for pairs in reader.pairs():
        for (key, value), head in zip(pairs, reader.heads, strict=True):
            is_claim = 0 < deadline_of(head) <= CLAIM_MS
            rows[key.encode()] = row_of(key.encode(), head + value, reader.ttls_ms.get(key), is_claim=is_claim)
    return rows


class State(NamedTuple):
    """at: when the first server had it."""

    at: float
    revision: int
    pairs: list
    leases: dict
    sweeps: list

    @property
    def rows(self):
        """A large delete counts as done once it has begun."""
        ttls_ms = {key: lease.ttl_ms for key, lease in self.leases.items()}
        return {
            key: row_of(key, record, ttls_ms.get(key), is_claim=deadline_of(record) >= LOG_TIME_BASE)
            for key, record in self.pairs
            if not any(sweep.takes(key, record) for sweep in self.sweeps)
        }


class Witness:
    """All states, in the order of their times.  Revisions only grow, also from one cluster to the next."""

    def __init__(self):
        self.states = []
        self._known = set()

    def stand_ins(self):
        def watched(method, keys_of):
            def call(owner, *arguments):
                result = method(owner, *arguments)
                self._note(keys_of(owner))
                return result

            return call

        return {
            f"storage.kv.store.KeyValueStore.{name}": watched(getattr(KeyValueStore, name), lambda one: one.keyspace)
            for name in ("apply", "apply_puts", "advance", "advance_wall", "take_background_step")
        } | {"storage.backup.store_draft.StoreDraft.install": watched(StoreDraft.install, lambda draft: draft._store)}

    def _note(self, keys):
        if (name := (keys.revision, *keys.sweeps)) not in self._known:  # A large delete can begin without a revision.
            self._known.add(name)
            pairs = [*keys.stored_values.pairs(*ALL_KEYS)]
            self.states.append(State(time.time(), keys.revision, pairs, keys.leases.of_key.copy(), [*keys.sweeps]))

    def after(self, revision):
        return next((one for one in self.states if one.revision > revision), None)


class Spans:
    """Times for which a restore may give an older state."""

    def __init__(self):
        self._spans = []

    def __contains__(self, at):
        return any(begin <= at <= end + LAG_S for begin, end in self._spans)

    def add(self, begin, end):
        self._spans.append([begin, end])

    @contextmanager
    def since(self, begin):
        """Add one that ends with the block."""
        self._spans.append(span := [begin, inf])
        yield
        span[1] = time.time()


class Application:
    """Random commands."""

    def __init__(self, rng):
        self._rng, self._leases, self._claims = rng, [0], []

    def command(self):
        weights = {self._write: 5, self._expiring: 3, self._append: 3, self._claim: 3, self._lease: 2, self._delete: 1}
        (make,) = self._rng.choices([*weights], [*weights.values()])
        return make(self._rng.choice(INSTANCES))

    def answered(self, command, answer):
        match kv.decode_result(answer) if isinstance(command, kv.Grant | Claim) else None:
            case kv.Leased(lease=lease):
                self._leases.append(lease)
            case Claimed(items=items):
                self._claims += [name for name, _ in items.values()]

    def _rows(self, prefix, count):
        return {f"{prefix}{self._rng.randrange(30):02}": b"%d" % self._rng.getrandbits(32) for _ in range(count)}

    def _write(self, instance):
        rows = self._rows(self._rng.choice((instance + "users/", "lasting/")), self._rng.choice((1, 8)))
        key, value = min(rows.items())
        leased = kv.Put(key, value, self._leases[-1])
        return self._rng.choice((kv.Put(key, value), leased, kv.Delete(key), Commit(writes=rows)))

    def _expiring(self, instance):
        rows = self._rows(instance + "users/", 10)
        return TimedCommit(writes=rows, expiries=dict.fromkeys(rows, self._rng.choice((0, 300, 3_000, 30_000))))

    def _append(self, instance):
        queue, item = instance + "jobs/", b"%d" % self._rng.getrandbits(32)
        key = f"{state_prefix(queue, 'delayed')}{item.decode()}/"
        delayed = TimedCommit(writes={key: item}, expiries={key: 2_500})
        return self._rng.choice((Commit(appends=[(queue, item)] * 2), delayed))

    def _claim(self, instance):
        how = self._rng.choice(("done", "give_back", "retry", "set_aside"))
        endings = [ClaimOutcome(name, how, 1_500) for name in self._claims[-1:]]
        return Claim(instance + "jobs/", CLAIM_MS, [str(self._rng.getrandbits(48))], endings, self._claims[-2:-1])

    def _lease(self, _instance):
        grant, lease = kv.Grant(self._rng.randrange(3_000, 20_000)), self._rng.choice(self._leases[-2:])
        lock = kv.Put(f"locks/a/{lease:x}", b"", lease)
        return self._rng.choice((grant, grant, lock, kv.Renew(lease), kv.Revoke(lease)))

    def _delete(self, instance):
        return etcd.DeleteRangeRequest(*prefix_span(instance.encode()))


class History(World):
    """One seed.  `seen` counts what it has come across."""

    def __init__(self, seed, trace=SILENT):
        super().__init__(seed, trace)
        self.seen = Counter()
        self._witness, self._servers = Witness(), []
        self._unwatched, self._baseless = Spans(), Spans()
        self._began_at, self._shipped_at = inf, -inf
        self._backup_every = self.rng.choice((7.0, 7.0, 25.0))

    def play(self):
        """Raises WrongRestoreError."""
        self.run(self._story)
        return self.seen

    async def _story(self):
        self.time.replace(SMALL_LIMITS | self._witness.stand_ins())
        await self._found()
        await self._ship()
        self._began_at, self.bucket.failing_share = time.time(), self.rng.choice((0.02, 0.05, 0.15))
        tasks = [self.time.spawn(self._write_on()), self.time.spawn(self._check_on())]
        events = [self._hand_over, self._kill_leader, self._freeze_leader, self._outage, self._restore, self._lose_all]
        events += self.rng.choices(events[:-1], k=3)
        for event in self.rng.sample(events, len(events)):
            await asyncio.sleep(self.rng.choice((0.1, 3.0, 12.0)))
            self.note(event.__name__)
            await event()
        self.bucket.failing_share = 0.0
        await asyncio.sleep(15.0)
        for task in tasks:
            task.cancel()
        await self._check_end()

    # --- the cluster ---

    async def _found(self):
        """Under one DNS name: founders under another would take a late put of the lost leader for a living cluster."""
        settings = {"backup_every": self._backup_every, "backup_keep": 2, "backup_retain": RETAIN_S}
        self._servers = [self.add_host("app", bootstrap_expect=3, **settings) for _ in range(3)]
        for host in self._servers:
            host.start()
        first_write = kv.put("founder", self._servers[0].name.encode())
        await self._insist("founders do not serve", lambda node: node.propose(first_write))

    async def _leader(self):
        require(await until(lambda: any(map(leads, self._servers)), PATIENCE_S), "no server leads")
        return next(filter(leads, self._servers)).process

    async def _insist(self, otherwise, work, is_done=bool):
        end = self.now + PATIENCE_S
        while not is_done(answer := await (await self._leader()).call(work)):
            require(self.now < end, f"{otherwise}: {answer}")
            await asyncio.sleep(0.3)
        return answer

    async def _ship(self):
        await self._insist(
            "shipping does not catch up",
            lambda node: node._requests.send("backup.ship", {}, None),
            lambda saved: saved and not saved["why_not"],
        )

    async def _status(self):
        return await self._insist("no status", lambda node: _ask(node, "backups", BackupStatusRequest()))

    async def _write_on(self):
        application = Application(self.rng)
        while True:
            await asyncio.sleep(self.rng.expovariate(3.0))
            command, leader = application.command(), await self._leader()
            if isinstance(command, etcd.DeleteRangeRequest):  # Its steps are quick, and a frame should end among them.
                leader.loop.call_later(self.rng.uniform(0.0, 0.03), _cut_now, leader.node)
            if answer := await leader.call(lambda node, command=command: node.propose(kv.encode(command))):
                application.answered(command, answer)

    # --- events ---

    async def _hand_over(self):
        await (await self._leader()).call(lambda node: _ask(node, "raft", TransferLeadership("")))

    async def _without_leader(self, fault, repair, seconds):
        leader = await self._leader()
        with self._unwatched.since(time.time()):  # Its successor learns late of its last commits.
            fault(leader)
            await self._leader()
        await asyncio.sleep(seconds)
        repair(leader)

    async def _kill_leader(self):
        await self._without_leader(lambda one: one.kill(), lambda one: one.host.start(), 1.0)

    async def _freeze_leader(self):
        await self._without_leader(lambda one: one.loop.pause(), lambda one: one.resume(), self.rng.choice((1.0, 20.0)))

    async def _outage(self):
        """It lasts into the next event."""
        self.bucket.outage = self.rng.choice((Fate.REFUSED, Fate.ANSWER_LOST, Fate.FAILS_LATE, Fate.SLOW))
        self.time.loop.call_later(self.rng.uniform(3.0, 12.0), setattr, self.bucket, "outage", None)
        await asyncio.sleep(2.0)

    async def _restore(self):
        """The steps of `restore --at --replace`."""
        async with replayed(self.bucket.sound_target(), tempfile.TemporaryFile, self._retained_time()) as found:
            survey = BackupSummary(BackupReader(found.file, "it"))
            now_us, first = next_epoch(survey.head, self._witness.states[-1].revision + 1_000)
            plan = staging.StorePlan("replace", now_us, first, first + len(survey.ranks))
            found.file.seek(0)
            alive = {lease.id for state in self._witness.states for lease in state.leases.values()}
            begin, parts = upload_of_keys(BackupReader(found.file, "it"), survey, STORE, plan, level=LEVEL, alive=alive)
            steps = [begin, *(staging.UploadPart(begin.upload, *part) for part in enumerate(parts))]
        if self.rng.random() < 0.4:
            await self._outage()
        leader = await self._leader()
        with self._baseless.since(time.time()):
            for step in (*steps, staging.BuildUpload(begin.upload), staging.CommitUpload(begin.upload, replace=True)):
                await leader.call(lambda node, step=step: node._requests.send(RESTORE_STEP, step, None))
            self.seen["restore"] += self._witness.states[-1].revision >= first
            if self.rng.random() < 0.3:
                await self._kill_leader()
            await self._ship()

    async def _lose_all(self):
        """Once or twice.  Bases are refused meanwhile, so the log alone must lead through the takeovers."""
        with patch.object(Target, "upload", refuse):
            for _ in range(self.rng.choice((1, 1, 2))):
                await self._replace_cluster()
                await asyncio.sleep(self.rng.uniform(1.0, 10.0))

    async def _replace_cluster(self):
        shipped = (await self._status()).shipped_revision
        for host in self._servers:
            host.switch_off()
            host.listed_until = self.now
        states, unshipped = [*self._witness.states], self._witness.after(shipped)
        with self._unwatched.since(unshipped.at if unshipped else time.time()):
            await self._found()
        first = self._witness.after(states[-1].revision).rows
        require(any(one.rows == first for one in reversed(states) if one.revision >= shipped), "founders lack writes")

    # --- checks ---

    def _retained_time(self):
        """It stays retained for as long as a restore takes."""
        return self.rng.uniform(max(self._began_at, time.time() - RETAIN_S + 2.0), time.time())

    def _note_shipped(self, revision):
        unshipped = self._witness.after(revision)
        self._shipped_at = max(self._shipped_at, unshipped.at if unshipped else time.time())

    async def _check_on(self):
        while True:
            await asyncio.sleep(self.rng.uniform(0.5, 2.0))
            status = await self._status()
            if EPOCH_S + (await self._leader()).runs_since + LAG_S > self._shipped_at:
                self._unwatched.add(self._shipped_at, time.time())  # It cannot date what happened while it was away.
            self._note_shipped(status.shipped_revision)
            self.time.spawn(self._check(self._retained_time(), meets_faults=self.rng.random() < 0.2))

    async def _check(self, at, *, meets_faults=False):
        due = min(at - LAG_S, self._shipped_at)
        target, what = self.bucket.target() if meets_faults else self.bucket.sound_target(), f"the restore to {at:.3f}"
        try:
            async with replayed(target, tempfile.TemporaryFile, at) as found:
                require(found.file, f"{what} finds nothing")
                rows, revision = rows_in(found.file), found.head.revision
        except (BackupError, WrongRestoreError) as error:
            is_excused = (meets_faults and isinstance(error, TargetError)) or at < time.time() - RETAIN_S
            require(is_excused, f"{what} fails: {error}")
            return
        states = [one for one in self._witness.states if one.revision == revision and one.at <= at]
        require(states, f"{what} has revision {revision}, which no store had by then")
        differences = min((sorted(one.rows.items() ^ rows.items(), key=str) for one in states), key=len)
        require(not differences, f"{what} from {found.source} differs from revision {revision}: {differences[:4]}")
        if at > time.time() - RETAIN_S and at not in self._unwatched and not (found.lacks and at in self._baseless):
            lacked = self._witness.after(revision)
            require(not lacked or lacked.at >= due, f"{what} lacks a change of {lacked and lacked.at}; {found.lacks}")
            self.seen["timely"] += 1
        self._count(states[0], rows)

    def _count(self, state, rows):
        log = [name for name in self.bucket.objects if name.startswith("log/")]
        met = {
            "large delete": state.sweeps,
            "lease": state.leases,
            "claim": any(row[-1] == "claimed" for row in rows.values()),
            "expiry": any(row[-1] not in (0, "claimed") for row in rows.values()),
            "merged": any(".from-" in name for name in log),
            "pruned": "log/000000000001" not in log,
        }
        self.seen.update(["checked", *filter(met.get, met)])

    async def _check_end(self):
        last = self._witness.states[-1].revision
        await self._ship()
        for host in self._servers:
            host.switch_off()
            host.listed_until = self.now
        self._note_shipped(last)
        async with replayed(self.bucket.sound_target(), tempfile.TemporaryFile) as found:
            require(found.head.revision >= last and not found.lacks, f"the target lacks the last writes; {found.lacks}")
        await asyncio.gather(*(self._check(self._retained_time()) for _ in range(30)))
        findings = (await inspect(self.bucket.sound_target(), tempfile.TemporaryFile, 0)).findings
        require(not findings, f"check finds {findings}")


async def _ask(node, actor, message):
    with suppress(AskError):
        return await node.system.ref(actor).ask(message, timeout_s=2.0)


def _cut_now(node):
    node.system.ref("shipper").tell(ChangesWaiting())
