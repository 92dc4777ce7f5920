"""What must hold for a voter without a leader.  This looks into the servers, since no client sees what they apply.

1. It ships what it has applied within `SHIP_S`, if the target answers and the log there can be continued.
2. It gives its copy up only with `--auto-recover`, and then nothing that it had applied is lost. Neither is an
   acknowledged write that it had only stored, unless another cluster had already taken the target over.
3. It keeps its copy while a majority of the voters reaches the bucket or itself, or merely restarts.
4. Any acknowledged write on the disk that it gives up is in the successor, or else in a copy of its files. `health`
   names that copy from the start, and the copy is still there and still named in the end.
"""

import asyncio
import re
from itertools import combinations

from attrs import define, field

from storage.kv.messages.protocol import decode_result, list_keys
from tests.simulation.invariants import Invariant, violated
from tests.simulation.life.service import LOOK_S

SHIP_S = 8.0
REACT_S = 6.0
"""A majority that has just returned needs this long to elect a leader and to be noticed."""


def _unapplied_keys(raft):
    entries = raft.state.journal.entries(raft.applied_index + 1, raft.state.journal.last_index)
    return frozenset(key.decode() for data, _, _ in entries for key in re.findall(rb"write-\d{4}", data))


@define
class Copy:
    """What a voter's disk has."""

    server_id: str
    cluster: str
    voters: frozenset = frozenset()
    revision: int = -1
    keys: frozenset = frozenset()
    unapplied: frozenset = frozenset()
    """The keys that it has only stored."""
    can_ship: bool = False
    could_ship_since: float = 0.0
    reasons_to_stay: dict = field(factory=dict)
    """Each with the time since which it holds."""


@define
class GivenUp:
    """The acknowledged writes on a disk that a server has emptied, and the folder with the copy of that disk."""

    host: object
    keys: frozenset
    folder: object
    was_silent: bool = False


class Survivors:
    """The voters of one run."""

    def __init__(self, world, judge):
        self._world, self._judge = world, judge
        self.copies = {}
        """By host."""
        self._given_up = []
        self.voted_in = {}
        """By host, the cluster from which it has stepped aside before that had a successor."""

    async def watch(self):
        while True:
            await asyncio.sleep(LOOK_S)
            for host in self._world.app.hosts:
                if host.process and (raft := host.process.raft):
                    self._look(host.process, raft.state)

    def _look(self, process, state):
        host, identity, now = process.host, process.node.identity, self._world.now
        copy = self.copies.pop(host, None)
        if copy and copy.server_id != identity.id:
            self._has_stepped_aside(host, copy)
        is_newcomer = state.configurations.is_newcomer(identity.id, state.engine.commit)
        if not state.is_voter or state.configuration.restoring or is_newcomer:
            return
        if not copy or (copy.server_id, copy.cluster) != (identity.id, identity.cluster_id):
            copy = Copy(identity.id, identity.cluster_id, could_ship_since=now)
        self.copies[host], copy.voters = copy, state.configuration.voters
        if (store := process.store).revision != copy.revision:
            copy.revision = store.revision
            copy.keys = frozenset(item.key for item in decode_result(store.read(list_keys())).items)
        copy.unapplied, copy.can_ship = _unapplied_keys(process.raft), not self._judge.has_successor(copy.cluster)
        reasons = ["it has a leader"] if state.leader else self._reasons_to_stay(host, copy)
        copy.reasons_to_stay = {why: copy.reasons_to_stay.get(why, now) for why in reasons}
        if state.leader or not (self._judge.can_ship(copy.cluster) and process.has_bucket_for(0.0)):
            copy.could_ship_since = now
        elif process.has_bucket_for(SHIP_S) and now - copy.could_ship_since > SHIP_S:
            self._check_shipped(host, copy)

    def _check_shipped(self, host, copy):
        if unshipped := copy.keys - self._judge.at_target:
            violated(Invariant.ONE_HISTORY, f"{host.name} has no leader, and does not ship {min(unshipped)}")

    def _reasons_to_stay(self, host, copy):
        app, majority = self._world.app, len(copy.voters) // 2 + 1
        voters = [one for one in app.hosts if (its := self.copies.get(one)) and its.server_id in copy.voters]
        voters = [one for one in voters if self.copies[one].cluster == copy.cluster]
        seems_replaced = len(app.arriving.intersection(app.replicas)) >= len(copy.voters) / 2
        if sum(one in app.replicas for one in voters) >= majority and not seems_replaced:
            yield "the platform has not replaced a majority of the voters"
        for group in combinations([one for one in voters if one.process and one.process.raft], majority):
            if all(one.reaches(other) for one in group for other in group):
                if host in group:
                    yield "a majority reaches it"
                if all(one.process.has_bucket_for(0.0) for one in group):
                    yield "a majority reaches the bucket"

    def _has_stepped_aside(self, host, copy):
        if not host.config.auto_recover:
            violated(Invariant.GOOD_COPY, f"{host.name} gives its copy up without --auto-recover")
        self._world.count("a survivor steps aside")
        if copy.can_ship:
            self.voted_in[host] = copy.cluster
        self._judge.must_keep(copy.keys, host)
        acknowledged = copy.unapplied & self._judge.writes.keys()
        self._given_up.append(GivenUp(host, acknowledged, max(host.config.data_dir.glob("before-recovery-*"))))
        self._world.time.spawn(self._look_for_warning(self._given_up[-1]))
        if acknowledged and copy.can_ship:
            self._world.count("a survivor steps aside with an acknowledged write that it has not applied")
            self._judge.must_keep(acknowledged, host)
        if self._judge.must_stay_one_cluster:
            violated(Invariant.ONE_CLUSTER, f"{host.name} steps aside, but no server was replaced")
        for why, since in copy.reasons_to_stay.items():
            if self._world.now - since > REACT_S and self._judge.owner == copy.cluster:
                violated(Invariant.ONE_CLUSTER, f"{host.name} steps aside, although {why}")

    async def _look_for_warning(self, given_up):
        if health := given_up.host.process and await given_up.host.process.ask("health"):
            given_up.was_silent |= str(given_up.folder) not in str(health["warnings"])

    async def check_copies(self, served):
        """Judge rule 4, given the keys that the last cluster serves."""
        for one in [*self._given_up]:
            if lost := one.keys - served:
                await self._look_for_warning(one)
                if one.was_silent or not one.folder.exists():
                    violated(Invariant.NO_WRITE_LOST, f"{one.host.name} has dropped {min(lost)} in silence")
                self._world.counts["an acknowledged write is only in an announced copy"] = 1
