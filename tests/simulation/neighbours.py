"""Production and staging share a key and a pool of addresses: the real gossip cores, as in replicas.py.

Each has its own records in DNS, perhaps under the same text, as namespaces have.  A run has these steps:

1. Production loses replicas.  Staging starts for the first time at their addresses, while DNS may still give them.
2. Replicas of both are replaced, each at the address that the other cluster has just freed.
3. Production gets replacements whose DNS gives only each other.

No replica may ever be in the other's cluster, and none may report the other.  With neither targets nor cluster names,
the weather keeps to what founders assume: their own DNS gives no member of the other cluster.
"""

from __future__ import annotations

import random
from collections import Counter
from math import inf
from typing import Final
from zlib import crc32

from attrs import Factory, define

from actors.gossip.config import LAN
from actors.gossip.messages import Adopt, Effect, FoundCluster, Note
from tests.simulation.invariants import Invariant, violated
from tests.simulation.replicas import EXPECT, NAME, PATIENCE_S
from tests.simulation.trace import SILENT, Trace
from tests.unit.actors.gossip.simnet import Host, Net

REPLACEMENTS: Final = 3


@define(eq=False)
class Service:
    """One deployment.  records: each address, with the times at which it entered and left DNS."""

    label: str
    peer: str = NAME
    cluster_name: str = ""
    virtual_address: str = ""
    records: list[tuple[str, float, float]] = Factory(list)
    cluster_id: str = ""
    lease: str = ""


class _Replica(Host):
    net: Neighbours
    service: Service

    def keep(self, effect: Effect) -> None:
        super().keep(effect)
        if isinstance(effect, Note):
            self.net.trace.note(self.net.now, f"{self.name}: {effect.text}")
        if isinstance(effect, FoundCluster):
            self.service.cluster_id = self.service.cluster_id or effect.cluster_id
            if not all(name.startswith(self.service.label) for _, name, _ in effect.voters):
                violated(Invariant.OWN_CLUSTER, f"{self.name} founds with {effect.voters}")
        if isinstance(effect, Adopt | FoundCluster) and effect.cluster_id != self.service.cluster_id:
            violated(Invariant.OWN_CLUSTER, f"{self.name} is in {effect.cluster_id}, which is not {self.service.label}")


class Neighbours(Net):
    """A platform with several services."""

    def __init__(self, seed: int, trace: Trace = SILENT) -> None:
        super().__init__(seed, LAN)
        self.trace = trace
        self.lag_s = 0.0
        """For how long DNS gives the address of a replica that has ended."""
        self.views: dict[str, list[str]] = {}
        """What DNS gives to some hosts instead."""
        self._services: dict[str, Service] = {}

    def launch(self, service: Service, address: str = "") -> Host:
        """Start an empty replica, at a new address unless one is given."""
        number = len(self._services) + 1
        name = f"{service.label}-{number}"
        host = self.hosts[name] = _Replica(self, name, cluster_id="", peers=[service.peer], expect=EXPECT)
        host.service = self._services[name] = service
        host.cluster_name = service.cluster_name
        host.address = address or f"10.0.0.{number}:7946"
        service.records.append((host.address, self.now, inf))
        host.start()
        return host

    def remove(self, host: Host) -> str:
        """End a replica in one of three ways; returns its address."""
        how = self.rng.choice(("leave", "kill", "vanish"))
        if how == "leave" and host.disk.cluster_id:
            host.call(host.core.leave, "left")
            self.run(0.5)
        self.vanish(host) if how == "vanish" else self.kill(host)
        service = self._services[host.name]
        service.records = [
            (address, since, min(until, self.now + self.lag_s) if address == host.address else until)
            for address, since, until in service.records
        ]
        del self.hosts[host.name]
        self.moved()
        return host.address

    def replicas(self, service: Service) -> list[Host]:
        return [host for host in self.up() if self._services[host.name] is service]

    def settle(self, *services: Service) -> None:
        """Wait until each service is one cluster."""
        end = self.now + PATIENCE_S
        for hosts in map(self.replicas, services):
            while not (all(host.disk.cluster_id for host in hosts) and self.agree(hosts)):
                if self.now > end:
                    waits = {host.name: host.core.report.status(self.now)["mustering"][:1] for host in hosts}
                    violated(Invariant.READINESS, f"the replicas are not one cluster: {waits}")
                self.run(0.5)
        for host in self.up():
            if lines := host.core.report.other_clusters(self.now):
                violated(Invariant.OWN_CLUSTER, f"{host.name} is unhealthy: {lines[0]}")

    def _behind(self, host: Host) -> list[str]:
        records = self._services[host.name].records
        return self.views.get(host.name) or sorted({one for one, since, until in records if since <= self.now < until})

    def look_up(self, host: Host, name: str) -> tuple[float, list[str]]:
        virtual = self._services[host.name].virtual_address
        return 0.01, [virtual] if virtual else self._behind(host)

    def send(self, sender: Host, address: str, message: object) -> None:
        service = self._services[sender.name]
        is_shared = address in (service.peer, service.virtual_address)
        super().send(sender, self.rng.choice(self._behind(sender)) if is_shared else address, message)

    def ask_gate(self, host: Host, cluster_id: str) -> tuple[float, str]:
        service = self._services[host.name]
        service.lease = service.cluster_id or cluster_id
        return 0.1, "" if service.lease == cluster_id else f"cluster {service.lease} holds the ownership lease"

    def read_lease(self, host: Host) -> tuple[float, list[str] | None]:
        lease = self._services[host.name].lease
        return self.rng.uniform(0.01, 1.0), [lease] if lease else []


class NeighboursRun:
    """One seed of the scenario.  Eight seeds in a row have every mix of targets, shared text and cluster names."""

    def __init__(self, seed: int, trace: Trace = SILENT) -> None:
        self.counts: Counter[str] = Counter()
        self._rng = random.Random(f"{seed}/neighbours")
        self._net = net = Neighbours(seed, trace)
        self._began_at = net.now
        net.is_gated, shares_text, self._has_names = bool(seed & 1), bool(seed & 2), bool(seed & 4)
        net.loss, net.lag_s = self._rng.choice((0.0, 0.02)), self._rng.choice((0.0, 5.0, 20.0))
        self._production, self._staging = (
            Service(label, NAME if shares_text else f"{label}.internal:7946", label if self._has_names else "")
            for label in ("production", "staging")
        )

    @property
    def elapsed_s(self) -> float:
        return self._net.now - self._began_at

    def digest(self) -> int:
        return crc32(f"{self._net.bytes} {self._net.now}".encode())

    def run(self) -> None:
        self._start_staging()
        for _ in range(REPLACEMENTS):
            self._swap_addresses()
        self._replace_behind_slow_dns()

    def _begin(self, step: str) -> None:
        self.counts[step] += 1
        self._net.trace.note(self._net.now, step)

    def _start_staging(self) -> None:
        net, lost = self._net, self._rng.randint(1, EXPECT)
        hosts = [net.launch(self._production) for _ in range(EXPECT + lost)]
        net.settle(self._production)
        self._begin("staging starts at production's old addresses")
        for address in [*map(net.remove, hosts[:lost]), *[""] * (EXPECT - lost)]:
            net.run(self._rng.choice((0.0, 1.0, 15.0)))
            net.launch(self._staging, address)
        net.settle(self._production, self._staging)

    def _swap_addresses(self) -> None:
        self._begin("two replacements swap addresses")
        net, services = self._net, (self._production, self._staging)
        freed = [net.remove(self._rng.choice(net.replicas(service))) for service in services]
        if not (net.is_gated or self._has_names):
            net.run(net.lag_s)
        for service in services:
            net.launch(service, freed.pop())
            net.run(self._rng.choice((0.0, 3.0)))
        net.settle(*services)

    def _replace_behind_slow_dns(self) -> None:
        self._begin("replacements know only each other")
        net = self._net
        freed = net.remove(net.replicas(self._production)[0])
        new = [net.launch(self._production, address) for address in (freed, "", "")]
        net.views = {host.name: [one.address for one in new] for host in new}
        for host in new:
            host.start()
        net.settle(self._production, self._staging)
