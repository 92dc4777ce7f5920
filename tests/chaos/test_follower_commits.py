"""Calls stay strictly serializable while followers acknowledge commands before their leader knows of the commit.

Each host has blocking callers beside its own server. The checker, tests/serializability, demands real-time order.
"""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count, permutations
from random import Random
from threading import Event
from urllib.request import urlopen

import pytest

from quorate import Client, SyncClient
from tests.serializability.callers import Caller, check_against
from tests.serializability.checker import AnomalyError
from tests.serializability.venue import CONSUMERS, EVERYTHING, Venue, audit_money, transfer
from tests.support.slow_links import SLOW_LINKS, WITHOUT_READ_RULE, slow_down
from tests.support.waiting import pass_time, wait_until

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]

DELAY_S = 0.08
PATIENCE_S = 120
THREADS_PER_HOST = 2
OPERATIONS = [operation for operation in EVERYTHING if operation not in CONSUMERS]
SHORT_WAY = "local_socket_requests", "raft_follower_commits", "gateway_follower_answers"
"""The counters that rise when a command comes by the local socket, and its follower commits and answers it."""


class RemoteClient(Client):
    """A client as on a host without a server."""

    def _choose_own_server(self):
        pass


class Hosts(ExitStack):
    """Three servers, a client beside each, one client elsewhere, and the history of their calls."""

    def __init__(self, cluster, seed, *options):
        super().__init__()
        self.cluster, self.rng, self.history = cluster, Random(seed), []
        self._seeds = map(f"{seed}/{{}}".format, count())
        cluster.program = SLOW_LINKS
        for _ in range(3):
            cluster.add(*options).start()
        cluster.agree()
        self.addresses = [server.address for server in cluster.servers]
        clients = {server: SyncClient(server.address, timeout_s=3) for server in cluster.servers}
        clients["elsewhere"] = SyncClient(*self.addresses, timeout_s=3)
        clients["elsewhere"]._make = partial(RemoteClient, *self.addresses, timeout_s=3)
        self._venues = {host: Venue.on(self.enter_context(client)) for host, client in clients.items()}
        self._commits = {host: [] for host in clients}
        self._threads = self.enter_context(ThreadPoolExecutor(THREADS_PER_HOST * len(clients)))

    def call(self, host, operations):
        records = []
        Caller(self._venues[host], next(self._seeds), records.append, operations).run(1)
        self.history.append(call := records[-1])
        if call.outcome == "committed":
            self._commits[host].append(call)

    def write_then_read(self, host):
        """A command on one host, and as soon as it has returned, a read on each."""
        self.call(host, [transfer])
        list(self._threads.map(partial(self.call, operations=[audit_money]), self._venues))

    @contextmanager
    def all_calling(self):
        def call_on(host, rng):
            while not stop.wait(rng.uniform(0, 0.05)):
                self.call(host, OPERATIONS)

        stop, hosts = Event(), [*self._venues] * THREADS_PER_HOST
        threads = [self._threads.submit(call_on, host, Random(self.rng.random())) for host in hosts]
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.result()

    def wait_for_commits(self):
        goals = [(calls, len(calls) + 3) for calls in self._commits.values()]
        wait_until("every host commits", lambda: all(len(calls) >= goal for calls, goal in goals), PATIENCE_S)

    def slow_down(self, which):
        leader, servers = self.cluster.leader(), self.cluster.servers
        one, other = self.rng.sample([server for server in servers if server is not leader], 2)
        links = {
            "to the leader": [(one, leader), (other, leader)],
            "from the leader": [(leader, one), (leader, other)],
            "through the leader": [(one, leader), (leader, other)],
            "any": self.rng.sample([*permutations(servers, 2)], 3),
        }
        slow_down(servers, dict.fromkeys(links[which], DELAY_S))

    def hand_over(self):
        target = self.rng.choice(self.cluster.followers())

        def leads():
            if (leader := self.cluster.leader()) is not target:
                leader.ask("raft.transfer", {"name": target.name})
            return leader is target

        wait_until(f"{target} leads", leads, PATIENCE_S)

    def inflict(self, fault):
        """Cause one fault, and end it."""
        cluster = self.cluster
        leader, follower = cluster.leader(), self.rng.choice(cluster.followers())
        if fault == "hand over":
            self.hand_over()
        elif fault == "pause leader":
            leader.pause()
            self.wait_for_commits()
            leader.resume()
        elif fault == "isolate leader":
            cluster.isolate(leader)
            self.wait_for_commits()
            cluster.heal()
        else:
            victims = {"kill leader": {leader}, "kill follower": {follower}, "kill both": {leader, follower}}[fault]
            for server in victims:
                server.kill()
            if len(victims) == 1:
                self.wait_for_commits()
            for server in victims:
                server.start()
        cluster.agree()

    def take_the_short_way(self, server):
        """Call until a command has come by this server's local socket, and was committed and answered there."""

        def has_taken():
            if self.cluster.leader() is server:
                self.hand_over()
            self.slow_down("to the leader")
            pass_time(2 * DELAY_S)  # The leader hears of all earlier commits.
            before = counters(server)
            self.write_then_read(server)
            return all(now > then for then, now in zip(before, counters(server), strict=True))

        wait_until(f"{server} counts more of each of {SHORT_WAY}", has_taken, PATIENCE_S)

    def check(self):
        slow_down(self.cluster.servers, {})
        check_against(self.addresses, self.history)


def counters(server):
    with urlopen(f"http://{server.http}/metrics", timeout=PATIENCE_S) as response:
        text = response.read().decode()
    return [float(re.search(rf"(?m)^quorate_{name}_total\S* (\S+)", text)[1]) for name in SHORT_WAY]


SHORT = [("to the leader", "kill leader"), ("through the leader", "kill follower"), ("any", "hand over")]
LONG = [
    (links, fault)
    for links in ("to the leader", "from the leader", "through the leader", "any")
    for fault in ("kill leader", "kill follower", "kill both", "pause leader", "isolate leader", "hand over")
]


@pytest.mark.parametrize(
    "story",
    [
        pytest.param(SHORT, marks=pytest.mark.slow, id="short"),
        pytest.param(LONG, marks=[pytest.mark.long, pytest.mark.alone], id="long"),
    ],
)
def test_callers_on_every_host_see_one_order_through_slow_links_and_kills(story, cluster, seed):
    """Servers die with commands that only a follower knows to be committed. Each takes the short way again later."""
    with Hosts(cluster, seed) as hosts:
        for links, fault in hosts.rng.sample(story, len(story)):
            print(f"slow links: {links}; {fault}")
            for server in cluster.followers():
                hosts.take_the_short_way(server)
            hosts.slow_down(links)
            for server in cluster.servers:
                hosts.write_then_read(server)
            with hosts.all_calling():
                hosts.wait_for_commits()
                hosts.inflict(fault)
                hosts.wait_for_commits()
        for server in cluster.servers:
            hosts.take_the_short_way(server)
        hosts.check()
    cluster.same_state()


@pytest.mark.slow
def test_a_leader_that_reads_at_its_own_commit_index_is_found_out(cluster, seed):
    """A read then misses a command that has returned on another host."""

    def call_and_check():
        for _ in range(100):
            for server in cluster.followers():
                hosts.take_the_short_way(server)
            hosts.check()

    with Hosts(cluster, seed, WITHOUT_READ_RULE) as hosts, pytest.raises(AnomalyError, match="no state of its time"):
        call_and_check()
