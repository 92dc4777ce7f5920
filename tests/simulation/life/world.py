"""Hosts with real servers, their network, DNS and a bucket, all in one virtual time.

world = World(seed)

async def story():
    process = world.add_host("app", bootstrap_expect=3).start()
    ...

world.run(story)
"""

import asyncio
import gc
import random
import socket
import tempfile
from contextlib import suppress
from math import inf
from pathlib import Path

from actors.config import NodeConfig
from actors.server.node import Node
from tests.simulation.life import stand_ins
from tests.simulation.life.bucket import Bucket, Fate
from tests.simulation.life.loops import Loop, Time
from tests.simulation.trace import SILENT
from transport.client.errors import ClientError

DNS_TIMEOUT_S = 10.0
NOTICE_S = 25.0
"""A server may take this long after a failed request to ask the bucket again: it waits for a lost answer."""


class World:
    """All that one run has.  A subclass hears what happens by the methods `on_…`."""

    def __init__(self, seed, trace=SILENT):
        self.rng, self.trace, self.time = random.Random(f"{seed}/world"), trace, Time(seed)
        self.bucket = Bucket(random.Random(f"{seed}/bucket"), loop=self.time.loop)
        self.hosts = {}
        """By address, also those that are gone."""
        self.databases = {}
        self.dns_as_of = None
        """While DNS is stale: the time whose answers it gives."""
        self.dns_hangs = False
        self.unanswered_at = -inf
        """When the bucket has last left a request without an answer."""
        self.folder = None

    @property
    def now(self):
        return self.time.now

    def run(self, story):
        """Run `story()` to its end.  The crash of an actor is raised here."""
        with tempfile.TemporaryDirectory(prefix="quorate-life-") as folder, self.time:
            self.folder = Path(folder)
            self.time.replace(stand_ins.for_world(self))
            gc.disable()  # it would take a fifth of the time
            try:
                return self.time.run(story())
            finally:
                gc.enable()
                for connection in self.databases.values():
                    connection.close()

    def fail(self, error):
        """End the run with this error, from a place where the product would catch it."""

        def throw():
            raise error

        self.time.loop.call_soon(throw)

    def note(self, line):
        if not self.time.is_over:
            self.trace.note(self.now, line)

    def add_host(self, service, **settings):
        """A host with an empty disk, in the service's DNS name.  settings: of `NodeConfig`."""
        host = Host(self, service, len(self.hosts) + 1, settings)
        self.hosts[host.address] = host
        return host

    def addresses_of(self, name):
        then = self.now if self.dns_as_of is None else self.dns_as_of
        hosts = () if self.dns_hangs else self.hosts.values()
        named = (one for one in hosts if name in (one.dns_name, one.host_name))
        return [one.address for one in named if one.listed_from <= then < one.listed_until]

    async def look_up(self, name, _bind):
        if not name.is_name:
            return [name]
        addresses = self.addresses_of(str(name))
        if self.dns_hangs:
            await asyncio.sleep(DNS_TIMEOUT_S)
            raise socket.gaierror(socket.EAI_AGAIN, "DNS does not answer")
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "DNS gives no address")
        return addresses

    def on_raft_write(self, process, write):
        """A server is about to write to its raft.db."""

    def on_start(self, process):
        """A server's actors run."""

    def on_exit(self, process):
        """A process has ended, or was killed."""


class Host:
    """An address and a disk."""

    def __init__(self, world, service, number, settings):
        self.world, self.service, self.name = world, service, f"{service}-{number}"
        self.address, self.dns_name = f"10.0.{number // 250}.{number % 250}:7946", f"{service}.internal:7946"
        self.host_name = f"{self.name}.internal:7946"
        self.listed_from, self.listed_until = world.now, inf
        usual = {"peers": self.dns_name, "backup_to": "s3://bucket/app", "history_size": 8 << 20}
        self.config = NodeConfig(
            world.folder / self.name,
            self.name,
            self.address,
            insecure=True,
            http="off",
            profile="local",
            **usual | settings,
        )
        self.process = self.links = None
        self.is_off = False
        self.has_log = self.has_left = False
        self.island = 0
        """Hosts reach those on the same island."""
        self.unheard = []
        """The hosts whose messages to this one are lost."""
        self.reaches_bucket = self.hears_bucket = True
        self.has_network = self.has_mounted_bucket = True
        """A host that boots may start its server before these are up. Requests to the bucket then fail at once."""

    def reaches(self, other):
        has_network = self is other or (self.has_network and other.has_network)
        return has_network and self.island == other.island and not other.is_off and self not in other.unheard

    def start(self):
        self.is_off, self.process = False, Process(self)
        return self.process

    def delay_network(self, network_s, bucket_s):
        """The network and the bucket come up only so many seconds from now."""
        self.has_network = self.has_mounted_bucket = False
        self.world.time.loop.call_later(network_s, setattr, self, "has_network", True)
        self.world.time.loop.call_later(bucket_s, setattr, self, "has_mounted_bucket", True)

    def switch_off(self):
        self.is_off = True
        if self.process:
            self.process.kill()


class Process:
    """One run of a server."""

    def __init__(self, host):
        self.host, self.world = host, host.world
        self.loop = Loop(self.world.time, self)
        self.node = Node(host.config)
        self.has_started = self.is_stopping = False
        self.exit_code = None
        """None after a kill."""
        self.runs_since = self.world.now
        self.troubled_at = -inf
        """When a request of it to the bucket has last met a fault."""
        self.world.time.spawn(self._run(), self.loop)

    async def _run(self):
        await self.node.start()
        self.has_started = True
        self.world.on_start(self)
        if not self.is_stopping:
            await self.node.wait()
        self.exit_code = await self.node.stop()
        self.kill()

    def note(self, line):
        self.world.note(f"{self.host.name}: {line}")

    def stop(self):
        """SIGTERM."""
        self.is_stopping = True
        if self.has_started:
            self.node.request_stop()

    def resume(self):
        self.loop.resume()
        self.runs_since = self.world.now

    def kill(self):
        if self.host.process is self and not self.world.time.is_over:
            self.note("is killed" if self.exit_code is None else f"exits with {self.exit_code}")
            self.loop.pause()
            self.host.process = self.host.links = None
            self.world.on_exit(self)

    def fate_of_request(self):
        fate = self.world.bucket.draw() if self.host.reaches_bucket else Fate.LOST
        if not self.host.has_mounted_bucket:
            fate = Fate.REFUSED
        if fate is Fate.ANSWERED and not self.host.hears_bucket:
            fate = Fate.ANSWER_LOST
        if fate is not Fate.ANSWERED:
            self.troubled_at = self.world.now
        if fate in (Fate.LOST, Fate.ANSWER_LOST):
            self.world.unanswered_at = self.world.now
        return fate

    def has_bucket_for(self, seconds):
        """Whether it has run for so long, and no fault has kept it from the bucket."""
        well_since = max(self.runs_since, self.troubled_at + NOTICE_S)
        # A follower leaves the bucket to its leader, so it meets no fault there.
        has_bucket = self.host.reaches_bucket and self.host.hears_bucket and self.host.has_mounted_bucket
        return has_bucket and self.world.now - well_since > seconds

    @property
    def store(self):
        """Its `KeyValueStore`, to look at while Raft runs."""
        return self.node.system._cells["raft"]._life.actor._applier.machine.inner

    @property
    def raft(self):
        """Its `RaftCore`, to look at; None while that does not run."""
        cell = self.node.system._cells.get("raft") if self.has_started and self.loop.held is None else None
        return cell._life.actor._core if cell and cell.is_running else None

    async def call(self, work, timeout_s=3.0):
        """The result of `await work(node)` in this process; None if it is refused, or there is no answer."""
        loop = asyncio.get_running_loop()
        answer = loop.create_future()

        def settle(result=None):
            if not answer.done():
                answer.set_result(result)

        async def run():
            with suppress(ClientError):
                settle(await work(self.node) if self.has_started else None)
            settle()

        self.world.time.spawn(run(), self.loop)
        loop.call_later(timeout_s, settle)
        return await answer

    async def ask(self, operation, **arguments):
        """An operator's request."""
        return await self.call(lambda node: node._requests.send(operation, arguments, None))
