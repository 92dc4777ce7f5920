"""Identical replicas found one cluster: the real gossip cores, with one DNS name and `--bootstrap-expect 3` for ever.

Raft does not run here: a founding is evidence enough.  A run has these steps:

1. Three to nine replicas start at once.  DNS lags, fails, is slow or differs between hosts, the network may be split,
   and replicas crash or are replaced.  Once all is well, they have to be one cluster.
2. Three more start whose DNS gives only each other.  They have to join.  With a backup target they may be cut off too.
3. All come back with their disks at new addresses, and have to find each other.
4. With a backup target, all are replaced by empty ones that have heard of them, and those have to found a cluster.

Without a target, the weather keeps to what founders assume: no three replicas are unknown to all the others.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from enum import StrEnum
from math import inf
from typing import Final
from zlib import crc32

from actors.gossip.config import LAN
from actors.gossip.messages import Effect, FoundCluster, Note
from tests.simulation.invariants import Invariant, violated
from tests.simulation.trace import SILENT, Trace
from tests.unit.actors.gossip.simnet import Host, Net

NAME: Final = "app.internal:7946"
EXPECT: Final = 3
STALE_S: Final = 30.0
"""An ownership lease at the backup target that nobody renews holds this long."""
PATIENCE_S: Final = 120.0


class Dns(StrEnum):
    """What is wrong with the name in the first step."""

    LAGS = "it lags and fails"
    PARTIAL = "each host is given a few neighbours"
    SLOW = "it is slow, and its first answer has only a few"
    DISJOINT = "it gives each group only itself"


class _Replica(Host):
    net: Replicas

    def keep(self, effect: Effect) -> None:
        super().keep(effect)
        if isinstance(effect, Note):
            self.net.trace.note(self.net.now, f"{self.name}: {effect.text}")
        elif isinstance(effect, FoundCluster):
            self.net.judge_founding(self, effect)


class Replicas(Net):
    """A platform: replicas, the name that stands for them, and perhaps a backup target."""

    def __init__(self, seed: int, trace: Trace = SILENT) -> None:
        super().__init__(seed, LAN)
        self.trace = trace
        self.records: dict[str, tuple[float, float]] = {}
        """From when until when each address is in the name."""
        self.views: dict[str, list[str]] = {}
        """What the name gives to some hosts instead."""
        self.lag_s = 0.0
        self.lookup_s = 0.01
        self.failing_share = 0.0
        self.forgets_views = False
        self.cluster_id = ""
        """The cluster that lives."""
        self._lease = "", -inf
        self._addresses = 0

    # --- replicas ---

    def launch(self) -> Host:
        """Start an empty replica at a new address."""
        name = f"app-{len(self.hosts)}"
        host = self.hosts[name] = _Replica(
            self, name, cluster_id="", peers=[NAME], member_id=f"{self.rng.getrandbits(64):016x}", expect=EXPECT
        )
        self.place(host)
        return host

    def place(self, host: Host) -> None:
        """Start a replica at a new address, which enters the name."""
        host.address = self.publish()
        self.at(self.now, host.start)

    def publish(self) -> str:
        """A new address, in the name."""
        self._addresses += 1
        address = f"10.0.0.{self._addresses}:7946"
        self.records[address] = self.now, inf
        return address

    def withdraw(self, address: str) -> None:
        self.records[address] = self.records[address][0], self.now

    def remove(self, host: Host) -> None:
        self.vanish(host)
        self.withdraw(host.address)

    # --- what replicas ask ---

    def look_up(self, host: Host, name: str) -> tuple[float, list[str]]:
        if self.rng.random() < self.failing_share:
            return self.lookup_s, []
        if host.name in self.views:
            return self.lookup_s, self.views.pop(host.name) if self.forgets_views else self.views[host.name]
        then = self.now - self.lag_s * self.rng.random()
        return self.lookup_s, [address for address, (since, until) in self.records.items() if since <= then < until]

    def send(self, sender: Host, address: str, message: object) -> None:
        """A link to the name leads to any one of its addresses."""
        given = self.views.get(sender.name) or [one for one, (_, until) in self.records.items() if until == inf]
        if address != NAME or given:
            super().send(sender, self.rng.choice(given) if address == NAME else address, message)

    def ask_gate(self, host: Host, cluster_id: str) -> tuple[float, str]:
        """The ownership lease belongs to one cluster, whose running servers renew it."""
        if self._lease[0] and any(one.disk.cluster_id == self._lease[0] for one in self.up()):
            self._lease = self._lease[0], self.now
        owner, renewed_at = self._lease
        delay_s = self.rng.uniform(0.01, 2.0)
        if self.rng.random() < self.failing_share:
            return delay_s, "the backup target does not answer"
        if owner != cluster_id and self.now - renewed_at < STALE_S:
            return delay_s, f"cluster {owner} holds the ownership lease"
        self._lease = cluster_id, self.now
        return delay_s, ""

    def read_lease(self, host: Host) -> tuple[float, list[str] | None]:
        owner = [self._lease[0]] if self._lease[0] else []
        return self.rng.uniform(0.01, 2.0), None if self.rng.random() < self.failing_share else owner

    def judge_founding(self, host: Host, found: FoundCluster) -> None:
        if self.cluster_id not in ("", found.cluster_id):
            violated(Invariant.ONE_CLUSTER, f"{host.name} founds {found.cluster_id}, beside {self.cluster_id}")
        if len(found.voters) < EXPECT:
            violated(Invariant.ONE_CLUSTER, f"{host.name} founds a cluster of {len(found.voters)}")
        self.cluster_id = found.cluster_id


class ReplicasRun:
    """One seed of the scenario."""

    def __init__(self, seed: int, trace: Trace = SILENT) -> None:
        self.counts: Counter[str] = Counter()
        self._rng = random.Random(f"{seed}/replicas")
        self._net = Replicas(seed, trace)
        self._began_at = self._net.now
        self._net.is_gated = self._rng.random() < 0.4
        self._net.loss = self._rng.choice((0.0, 0.02))

    @property
    def elapsed_s(self) -> float:
        return self._net.now - self._began_at

    def digest(self) -> int:
        return crc32(f"{self._net.cluster_id} {self._net.bytes} {self._net.now}".encode())

    def run(self) -> None:
        self._start_at_once()
        self._add_strangers()
        self._move_all()
        if self._net.is_gated:
            self._replace_all()

    def _begin(self, step: str) -> None:
        self.counts[step] += 1
        self._net.trace.note(self._net.now, step)

    def _start_at_once(self) -> None:
        net, rng = self._net, self._rng
        dns = rng.choice([one for one in Dns if net.is_gated or one is not Dns.DISJOINT])
        self._begin(f"first start: {dns}" + (", with a backup target" if net.is_gated else ""))
        hosts = [net.launch() for _ in range(rng.choice((3, 5, 6, 7, 9)))]
        self._spoil_dns(dns, hosts)
        dead = [net.publish() for _ in range(rng.choice((0, 0, 2)))]
        if dns is not Dns.PARTIAL and rng.random() < 0.5:
            self._begin("the network is split")
            net.split(hosts[:EXPECT], hosts[EXPECT:])
        for _ in range(rng.choice((0, 3, 8))):
            net.run(rng.uniform(0.1, 6.0))
            self._disturb(may_replace=dns is Dns.LAGS and not net.cuts)
        net.run(25.0)
        net.heal()
        for address in dead:
            net.withdraw(address)
        if dns is not Dns.PARTIAL:
            net.views.clear()
        self._await_one_cluster()
        net.views.clear()
        net.lookup_s, net.failing_share, net.forgets_views = 0.01, 0.0, False
        net.run(net.lag_s + 2 * net.config.listen_s)
        net.lag_s = 0.0

    def _spoil_dns(self, dns: Dns, hosts: list[Host]) -> None:
        net, addresses = self._net, [host.address for host in hosts]
        if dns is Dns.LAGS:
            net.lag_s, net.failing_share = self._rng.choice((1.0, 10.0)), 0.3
        elif dns is Dns.PARTIAL:
            # The groups of three are complete in themselves, and one host of each knows a host of the next.
            for at, host in enumerate(hosts):
                first = at - at % EXPECT
                net.views[host.name] = addresses[first : first + EXPECT + (at == first)]
        else:
            for at, host in enumerate(hosts):
                net.views[host.name] = addresses[at - at % EXPECT :][:EXPECT]
            if dns is Dns.SLOW:
                net.lookup_s, net.forgets_views = 2 * net.config.listen_s, True

    def _disturb(self, *, may_replace: bool) -> None:
        net, host = self._net, self._rng.choice(self._net.up())
        # A cluster that is lost while its founders still hear of it needs a person, or a backup target.
        is_founding = 0 < sum(bool(one.disk.cluster_id) for one in net.up()) < len(net.up())
        if may_replace and not is_founding and self._rng.random() < 0.5:
            self._begin("a replica is replaced")
            net.remove(host)
            net.launch()
            net.run(0.0)
        elif not net.forgets_views:
            self._begin("a replica crashes")
            net.kill(host)
            net.run(self._rng.uniform(0.1, 2.0))
            host.start()

    def _add_strangers(self) -> None:
        net, old = self._net, self._net.up()
        new = [net.launch() for _ in range(EXPECT)]
        net.views = {host.name: [one.address for one in new] for host in new}
        if net.is_gated:
            self._begin("empty replicas are cut off from all else")
            net.split(old, new)
            net.run(2 * STALE_S)
            net.heal()
        else:
            self._begin("empty replicas know only each other")
        self._await_one_cluster()
        net.views.clear()

    def _move_all(self) -> None:
        self._begin("all come back at new addresses")
        for host in self._net.up():
            self._net.remove(host)
            self._net.place(host)
        self._net.run(0.0)
        self._await_one_cluster()

    def _replace_all(self) -> None:
        """The old ones end before they let the new ones in."""
        self._begin("all are replaced by empty ones")
        net, old = self._net, self._net.up()
        new = [net.launch() for _ in range(EXPECT)]
        net.cuts.update((one.address, other.address) for one in new for other in old)
        net.run(3.0)
        for host in old:
            net.remove(host)
        net.cluster_id = ""
        self._await_one_cluster()

    def _await_one_cluster(self) -> None:
        net = self._net
        self._await(lambda: all(host.disk.cluster_id for host in net.up()) and net.agree(net.up()))

    def _await(self, holds: Callable[[], bool]) -> None:
        net, end = self._net, self._net.now + PATIENCE_S
        net.run(0.0)
        while not holds():
            if net.now > end:
                waits = {host.name: host.core.report.status(net.now)["mustering"][:1] for host in net.up()}
                violated(Invariant.READINESS, f"the replicas are not one cluster: {waits}")
            net.run(0.5)
