"""What must hold in a service's life.  The judge sees only clients' answers, exit codes and the bucket.

1. No cluster takes a write after its successor has, unless it could ask neither the bucket nor that successor.
   With `--auto-recover` it takes none then either, if one of its own voters has helped to begin the successor.
2. Staging takes no write on production's target.
3. An undisturbed leader ships a write within `SHIP_S`, and a committed write that was shipped is never lost.
4. Any other acknowledged write is lost only if its cluster lost disks without an orderly stop, was silent, or
   took it beside its successor.
5. Founders do not replace a cluster while one of its voters runs and reaches the bucket, unless it has ended in order
   or a successor has restored.  With `--auto-recover` they may, unless that voter leads; then all that it has
   applied is kept.
6. In the end the target restores to exactly what the cluster serves.
7. While every server is still listed and none is replaced, no partition or reboot leads to a second cluster, however
   long it lasts. By rule 4, no write is lost then.
"""

import asyncio
import tempfile
from collections import defaultdict
from functools import cached_property
from io import BytesIO
from itertools import count
from math import inf

from attrs import frozen

from actors.edge.backups import lease
from actors.server.survivor import ASK_TIMEOUT_S
from actors.shared.origin import TERMS
from storage.backup.encrypted_target import BackupKeyring, EncryptedTarget
from storage.backup.encryption import HEAD_BYTES, decrypt, fingerprint_in, load_backup_key
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.replay import replayed
from storage.backup.segments import segments_in
from storage.kv.messages.protocol import decode_result, list_keys, put
from tests.simulation.invariants import Invariant, violated
from tests.simulation.life.service import cluster_of, leads
from tests.simulation.life.survivors import Survivors
from tests.simulation.life.world import NOTICE_S

PRODUCTION, STAGING = "app", "staging"
SHOWS_LIFE_S = 10.0
SHIP_S = 2.0
MEETS_S = 10.0
"""Two clusters that reach each other by one DNS name have met within this time."""


@frozen
class Write:
    """An acknowledged write."""

    cluster: str
    at: float


def _term_led(process):
    return process.raft.state.engine.term if process.raft and process.raft.leader.is_established else 0


def _keys_in(backup):
    return {key for pairs in BackupReader(backup, "the target").pairs() for key, _ in pairs}


class Judge:
    """The writes of one run."""

    def __init__(self, world):
        self._world = world
        self._numbers = count(1)
        self.writes = {}
        self.served_from, self.served_at = {}, {}
        """By cluster, in the order of succession: when it has acknowledged its first write, and its last."""
        self._shipped, self._clusters, self._ended = set(), set(), ""
        self._processes = defaultdict(list)
        self._may_lose = set()
        """Clusters whose unshipped writes may be lost."""
        self._beside_successor = set()
        """The writes of a replaced cluster that could not ask the bucket."""
        self.survivors = Survivors(world, self)
        self._applied = {}
        """The keys of survivors that have made way for a successor, each with a host that had it."""
        self.owner, self.at_target = "", set()
        """The cluster of the ownership lease, and the keys in any segment or base."""
        self.owned_from = {}
        """By cluster, when it has taken the ownership lease."""
        self._last_segment, self._previous_owners = (0, ""), {}
        self.has_only_passing_faults = True
        self._given_up = set()
        """The clusters of which a voter was in a successor at its first write."""
        self._could_meet_since = {}
        """By a process of a replaced cluster: since when its peers have led it to a server of the successor."""

    async def watch_meetings(self):
        world = self._world
        while True:
            await asyncio.sleep(1.0)
            running = [host for host in world.app.hosts if host.process and host.process.raft]
            successor = [host for host in running if cluster_of(host) == self.latest and leads(host)]
            self._could_meet_since = {
                host.process: self._could_meet_since.get(host.process, world.now)
                for host in running
                for other in successor
                if cluster_of(host) != self.latest and host.reaches(other) and other.reaches(host)
                if any(other.address in world.addresses_of(peer) for peer in host.config.peers)
                if self.owner == self.latest
            }

    @cached_property
    def _key(self):
        return self._world.backup_key and load_backup_key(self._world.backup_key)

    def can_ship(self, cluster):
        """Whether this cluster has the ownership lease, and the log's last segment."""
        return cluster == self.owner == self._last_segment[1]

    def has_successor(self, cluster):
        return cluster != self.owner and self._previous_owners.get(cluster) is not None

    @property
    def latest(self):
        """The last cluster that has begun to serve."""
        return next(reversed(self.served_from), "")

    @property
    def must_stay_one_cluster(self):
        """Whether rule 7 applies."""
        return self.has_only_passing_faults and all(one.listed_until == inf for one in self._world.hosts.values())

    def may_have_latest_data(self, cluster):
        return cluster == self.latest or cluster not in self.served_from

    # --- what happens ---

    async def write(self, process, timeout_s):
        """Write a new key through this server; returns whether that was acknowledged."""
        key, sent_at = f"write-{next(self._numbers):04d}", self._world.now

        async def propose(node):
            await node.propose(put(key, b""), timeout_s=timeout_s)
            self._acknowledged(key, process, sent_at)
            return True

        return bool(await process.call(propose, timeout_s + 1.0))

    def _acknowledged(self, key, process, sent_at):
        cluster, now, name = process.node.identity.cluster_id, self._world.now, process.host.name
        process.note(f"acknowledges {key}")
        if process.host.service == STAGING:
            violated(Invariant.OWN_CLUSTER, f"{name} serves on production's target")
        self.writes[key] = Write(cluster, now)
        if cluster not in self.served_from and process.host.config.auto_recover:
            self._given_up.update(self._former_clusters(cluster))
        self.served_from.setdefault(cluster, now)
        self.served_at[cluster] = now
        if term := _term_led(process):
            self._world.time.loop.call_later(SHIP_S, self._check_shipped, key, process, term)
        if cluster != self.latest and any(now - one.troubled_at <= NOTICE_S for one in self._of(cluster)):
            self._beside_successor.add(key)
        if cluster != self.latest and sent_at > self.served_from[self.latest]:
            if cluster in self._given_up:
                violated(Invariant.ONE_CLUSTER, f"{name} takes a write, although a part of its cluster has gone on")
            if all(now - one.troubled_at > NOTICE_S for one in self._of(cluster)):
                violated(Invariant.ONE_CLUSTER, f"{name} takes a write for {cluster}, which {self.latest} has replaced")
            if sent_at - self._could_meet_since.get(process, sent_at) > MEETS_S:
                violated(Invariant.ONE_CLUSTER, f"{name} takes a write, although it reaches its successor")
            self._world.count("a replaced cluster that cannot ask the bucket takes a write")

    def _former_clusters(self, successor):
        hosts = {one.host for one in self._of(successor)}
        return {self.survivors.voted_in[host] for host in hosts & self.survivors.voted_in.keys()} - {successor}

    def _check_shipped(self, key, process, term):
        # A recovered cluster may have to wait for the ownership lease, and then needs a base.
        is_steady = _term_led(process) == term < TERMS and self.writes[key].cluster not in self._may_lose
        if is_steady and self._world.now - process.troubled_at > NOTICE_S and key not in self._shipped:
            violated(Invariant.ONE_HISTORY, f"{process.host.name} has not shipped {key} within {SHIP_S:g} s")

    def _of(self, cluster):
        return [one for runs in self._processes.values() for one in runs if one.node.identity.cluster_id == cluster]

    def started(self, process):
        self._processes[process.host].append(process)

    def written(self, process, write):
        """A server writes to its raft.db.  The first write of a recovered cluster does not set its id."""
        cluster = process.node.identity.cluster_id
        if cluster in self._clusters:
            return
        self._clusters.add(cluster)
        if cluster and self.latest and self.must_stay_one_cluster:
            violated(Invariant.ONE_CLUSTER, f"{process.host.name} is in a second cluster, but no server was replaced")
        for one in self._of(self.latest) if write.cluster_id and self.latest != self._ended else ():
            has_data = one.raft and one.raft.state.is_voter and not one.raft.state.configuration.restoring
            if not (has_data and one.has_bucket_for(SHOWS_LIFE_S)):
                continue
            if one.raft.leader.is_established or not one.host.config.auto_recover:
                violated(Invariant.ONE_CLUSTER, f"{process.host.name} founds a cluster, and {one.host.name} lives")
            if copy := self.survivors.copies.get(one.host):
                self.must_keep(copy.keys, one.host)

    def must_keep(self, keys, survivor):
        self._applied |= dict.fromkeys(keys, survivor.name)

    def stored(self, name, data):
        if name == lease.NAME:
            found = lease.decode(data, name)
            self.owner, self._previous_owners = found.cluster_id, found.previous_owners
            self.owned_from.setdefault(found.cluster_id, self._world.now)
            if found.cluster_id == self.latest:
                self._ended = self.latest if found.released else ""
            elif not found.restoring:
                self._ended = self.latest  # it cannot know whether this successor gets to take a write
        if name.startswith("log/"):
            for segment in segments_in(name.removeprefix("log/"), self._decrypted(name, data)):
                keys = {key.decode() for frame in segment.change_sets for key in frame.changes}
                if keys - self.at_target and not any(map(_term_led, self._of(segment.cluster_id))):
                    self._world.count("writes are shipped without a leader")
                self.at_target |= keys
                self._last_segment = max(self._last_segment, (segment.number, segment.cluster_id))
                if any(frame.uncommitted for frame in segment.change_sets):
                    # If the old majority returns in time, it may overrule the writes that nobody has acknowledged.
                    keys &= self.writes.keys()
                if not segment.awaits_base:
                    self._shipped |= keys
        elif name.endswith(".backup"):
            self.at_target |= _keys_in(BytesIO(self._decrypted(name, data)))

    def _decrypted(self, name, data):
        if not self._key:
            return data
        if not fingerprint_in(data):
            violated(Invariant.ONE_HISTORY, f"{name} is stored without encryption")
        return b"".join(decrypt(self._key, data[:HEAD_BYTES], BytesIO(data[HEAD_BYTES:])))

    def recovers(self, process):
        """A survivor that cannot ask the bucket may be behind it.  The operator has chosen that data."""
        if self._world.now - process.troubled_at < 2 * ASK_TIMEOUT_S:
            self._world.count("a survivor is recovered while the bucket fails")
            self._shipped.clear()

    def loses_disk(self, host):
        """A server that has ended with exit code 0 promises that nothing depends on its disk."""
        for process in self._processes[host][-1:]:
            if process.exit_code != 0:
                self.falls_silent(host)

    def falls_silent(self, host):
        self._may_lose.update(process.node.identity.cluster_id for process in self._processes[host])

    # --- the end ---

    async def check(self, process):
        """Judge what this server serves.  Returns why the target does not have the same yet, or ""."""
        writes, shipped = {**self.writes}, {*self._shipped}
        answer = await process.call(lambda node: node.read(list_keys()))
        if answer is None:
            return "the leader does not answer"
        keys = {item.key for item in decode_result(answer).items}
        if lost := shipped - keys:
            violated(Invariant.NO_WRITE_LOST, f"{min(lost)} was shipped, and is lost")
        if lost := min(self._applied.keys() - keys, default=""):
            violated(Invariant.NO_WRITE_LOST, f"the survivor {self._applied[lost]} had {lost}, which is lost")
        for key, write in writes.items():
            may_be_lost = write.cluster in self._may_lose or key in self._beside_successor
            if key not in keys and (write.cluster == self.latest or not may_be_lost):
                violated(Invariant.NO_WRITE_LOST, f"{key} of {write.cluster} is lost without a cause")
        await self.survivors.check_copies(keys)
        self._world.counts["a write that was never shipped is lost"] = len(writes.keys() - keys)
        return await self._why_target_differs(keys)

    async def _why_target_differs(self, keys):
        """How a restore from the target would differ from these keys, or ""."""
        target = EncryptedTarget(self._world.bucket.sound_target(), BackupKeyring(self._key))
        try:
            async with replayed(target, tempfile.TemporaryFile) as found:
                if found.file is None:
                    return "it has nothing to restore"
                restored = _keys_in(found.file)
        except BackupError as error:
            return str(error)
        return f"it lacks {sorted(keys - restored)}, and adds {sorted(restored - keys)}" if restored != keys else ""
