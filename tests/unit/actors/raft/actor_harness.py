"""A lone server whose raft.db is a real one: what tests of the raft actor among its neighbours share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import to_builtins

from actors.config import NodeConfig
from actors.edge.gateway.admission.calls import ClientCalls
from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.data.local_reads import SocketReads
from actors.persistence import PersistenceActor
from actors.raft.actor import RaftActor
from actors.raft.core.messages import Heartbeat, LeaderChanged, Propose, RaftResults, RaftStatusRequest, SnapshotChunk
from actors.raft.status import RaftStatus
from actors.runtime.actor import Actor, Context, Sender, handles
from actors.runtime.supervisor import Strategy
from actors.shared.identity import Identity
from storage.disk.data_dir import DataDir
from storage.kv.messages.protocol import put
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from tests.unit.actors.runtime.harness import Stage
from tests.unit.storage.disk.fakes import HeldThread, RefusingDisk
from transport.wire import PROTOCOL_VERSION, FrameOrigin, Header, encode_body, kind_of

ELECTION_S = 2.0


class Hearer(Actor):
    """Stands for gateway and reconciler."""

    def __init__(self, context: Context, heard: list[RaftResults]) -> None:
        super().__init__(context)
        self._heard = heard

    @handles(RaftResults)
    def hear(self, msg: RaftResults, sender: Sender) -> None:
        """Remember it."""
        self._heard.append(msg)

    @handles(LeaderChanged)
    def note(self, msg: LeaderChanged, sender: Sender) -> None:
        """Who leads is asked for by status."""


class House:
    """A lone server: persistence and raft under one supervisor, as in a real one."""

    def __init__(self, stage: Stage, data_dir: DataDir) -> None:
        self.stage = stage
        self.data_dir = data_dir
        self.heard: list[RaftResults] = []
        self._machines: list[KeyValueStore] = []

    def machine(self) -> KeyValueStore:
        """A state machine that the test can look into."""
        self._machines.append(KeyValueStore())
        return self._machines[-1]

    def forget_machines(self) -> KeyValueStore:
        """Keep none of them alive any longer. Returns the latest one."""
        machines, self._machines = self._machines, []
        return machines[-1]

    @property
    def answers(self) -> dict[int, str]:
        """The codes of what was asked for, by its key."""
        return {key: code for results in self.heard for key, code, _ in results.batch}

    @property
    def results(self) -> dict[int, bytes]:
        """What was answered, by the same."""
        return {key: result for results in self.heard for key, _, result in results.batch}

    @property
    def keys(self) -> int:
        """How many keys the present state machine has."""
        return max(map(len, self._machines[-2:]))

    @property
    def disk(self) -> RefusingDisk:
        """The disk under raft.db as it is open now."""
        assert self.data_dir._raft is not None
        return RefusingDisk(self.data_dir._raft)

    def propose(self, *keys: int) -> None:
        """A client's puts."""
        self.stage.tell("raft", Propose([(key, put(f"k{key}", b"v")) for key in keys]))

    def hear(self, leader: str, said: Heartbeat | SnapshotChunk) -> None:
        """Another server leads, and sends this."""
        header = Header(PROTOCOL_VERSION, "raft", kind_of(said), "raft", 1, 0, None)
        origin = FrameOrigin(leader, "127.0.0.1:2", "c1", 1, 1)
        self.stage.system.deliver(header, origin, encode_body(said), None)

    async def pass_time(self, seconds: float) -> None:
        """Let time pass."""
        await self.stage.settle(seconds)

    async def status(self) -> dict[str, Any]:
        """What `status` is made of."""
        status: RaftStatus = await self.stage.system.ref("raft").ask(RaftStatusRequest(), timeout_s=5)
        return status.to_json() | {"peers": to_builtins(status.peers)}


@asynccontextmanager
async def house(path: Path, *, has_sessions: bool = False) -> AsyncIterator[House]:
    """Build it, have it lead, and leave nothing open. has_sessions: commands and queries come in envelopes."""
    data_dir = DataDir.open(path)
    data_dir.thread = HeldThread()
    try:
        async with Stage() as stage:
            built = House(stage, data_dir)
            identity = Identity("me", "me", "127.0.0.1:1", 1, cluster_id="c1")
            raft = partial(
                RaftActor,
                identity=identity,
                config=NodeConfig(data_dir=path),
                machine=(lambda: SessionMachine(built.machine())) if has_sessions else built.machine,
                found_cluster=True,
                local_reads=partial(SocketReads, calls=ClientCalls(GatewayLimits())),
            )
            await stage.play(("gateway", partial(Hearer, heard=built.heard)), ("reconciler", partial(Hearer, heard=[])))
            await stage.play(
                ("persistence", partial(PersistenceActor, data_dir=data_dir)),
                ("raft", raft),
                strategy=Strategy.REST_FOR_ONE,
            )
            await built.pass_time(ELECTION_S)
            assert (await built.status())["role"] == "leader"
            yield built
    finally:
        data_dir.close()
