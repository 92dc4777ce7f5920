"""A world for short stories about one cluster and its target."""

import asyncio
import tempfile

from actors.edge.backups.messages import BackupStatusRequest
from actors.raft.core.messages import TransferLeadership
from storage.backup.file_format import BackupReader
from storage.backup.replay import replayed
from storage.backup.target import TargetError
from storage.kv.messages.protocol import decode_result, put
from tests.simulation.life.world import World
from tests.simulation.trace import Trace


class Story(World):
    def __init__(self, seed=1):
        super().__init__(seed, Trace(print))
        self.written, self.servers = {}, []

    async def found(self, size=3, **settings):
        service = f"app{len(self.hosts)}"
        settings |= {"peers": ()} if size == 1 else {}
        self.servers = [self.add_host(service, bootstrap_expect=size, **settings).start() for _ in range(size)]
        await self.write(f"first of {service}")

    @property
    def leader(self):
        return next((one for one in self.servers if one.raft and one.raft.leader.is_established), None)

    @property
    def bases(self):
        return sorted(name for name in self.bucket.objects if name.endswith(".backup"))

    async def propose(self, command):
        async with asyncio.timeout(90):
            while True:
                if self.leader and (result := await self.leader.call(lambda node: node.propose(command))):
                    return result
                await asyncio.sleep(0.1)

    async def write(self, key, value=b"x"):
        result = await self.propose(put(key, value))
        self.written[key] = value
        return decode_result(result).revision

    async def ask(self, actor, message, server=None):
        return await (server or self.leader).call(lambda node: node.system.ref(actor).ask(message, timeout_s=9), 10)

    async def status(self):
        return await self.ask("backups", BackupStatusRequest())

    async def change_leader(self):
        before = self.leader
        assert (await self.ask("raft", TransferLeadership(""))).value["ok"]
        await asyncio.sleep(0.5)
        assert self.leader not in (None, before)

    def lose_all(self):
        for server in self.servers:
            server.host.switch_off()

    async def at_target(self, at=None):
        async with replayed(self.bucket.sound_target(), tempfile.TemporaryFile, at=at) as found:
            assert found.file, "the target has nothing to restore"
            return {key: value for pairs in BackupReader(found.file, "it").pairs() for key, value in pairs}

    async def is_shipped_after(self, wait_s):
        await asyncio.sleep(wait_s)
        return await self.at_target() == self.written


def story(test):
    def run(monkeypatch):
        world = Story()
        world.patch = monkeypatch.setattr
        world.run(lambda: test(world))

    return run


async def refuse(*_):
    raise TargetError("uploads are refused")
