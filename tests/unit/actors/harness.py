"""A real persistence actor on a real disk, beside a played Raft actor."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from actors.persistence import PersistenceActor
from actors.runtime.actor import Actor, Context, Sender, handles
from actors.runtime.supervisor import Strategy
from storage.disk.data_dir import DataDir
from storage.disk.raft_messages import DiskErrorReport, RaftLoad, RaftLoaded, RaftWrite, RaftWritten
from storage.disk.serf_db import KnownMember
from tests.unit.actors.runtime.harness import Stage
from tests.unit.storage.disk.fakes import HeldThread, RefusingDisk


class Hearer(Actor):
    """Stands for the raft actor: loads at its start, and remembers what it is told."""

    def __init__(self, context: Context, house: House) -> None:
        super().__init__(context)
        self._house = house

    async def on_start(self) -> None:
        """Load, as the raft actor does."""
        load = RaftLoad(self.context.incarnation)
        self._house.loaded.append(await self.context.ref("persistence").ask(load, timeout_s=5))

    @handles(RaftWritten)
    def hear(self, msg: RaftWritten, sender: Sender) -> None:
        """Remember, with what the disk held at that moment."""
        self._house.heard.append((msg.incarnation, msg.sequence, msg.error))

    @handles(DiskErrorReport)
    def hear_error(self, msg: DiskErrorReport, sender: Sender) -> None:
        """Remember the latest."""
        self._house.error = msg.error


class House:
    """A persistence actor and a raft actor under one supervisor."""

    def __init__(self, stage: Stage, data_dir: DataDir) -> None:
        self.stage = stage
        self.data_dir = data_dir
        self.thread = data_dir.thread = HeldThread()
        self.loaded: list[RaftLoaded] = []
        self.error = ""
        self.heard: list[tuple[int, int, str]] = []

    def write(self, sequence: int, incarnation: int = 1, **changes: object) -> None:
        """Tell a write."""
        self.stage.tell("persistence", RaftWrite(incarnation, sequence, **changes))  # type: ignore[arg-type]

    async def ask(self, msg: object) -> Any:
        """Ask the persistence actor."""
        return await self.stage.system.ref("persistence").ask(msg, timeout_s=5)

    def raft_disk(self) -> RefusingDisk:
        """The disk under the actor's raft.db."""
        assert self.data_dir._raft is not None
        return RefusingDisk(self.data_dir._raft)

    def serf_disk(self) -> RefusingDisk:
        """The disk under the actor's serf.db."""
        assert self.data_dir._serf is not None
        return RefusingDisk(self.data_dir._serf)

    async def settle(self, seconds: float = 10.0) -> list[tuple[int, int, str]]:
        """Let everything happen; returns and forgets what the raft actor has heard."""
        await self.stage.settle(seconds)
        heard, self.heard = self.heard, []
        return heard


@asynccontextmanager
async def house(path: Path) -> AsyncIterator[House]:
    """Build it, and leave nothing open."""
    data_dir = DataDir.open(path)
    try:
        async with Stage() as stage:
            built = House(stage, data_dir)
            await stage.play(
                ("persistence", partial(PersistenceActor, data_dir=data_dir)),
                ("raft", partial(Hearer, house=built)),
                strategy=Strategy.REST_FOR_ONE,
            )
            yield built
    finally:
        data_dir.close()


def members(count: int) -> list[KnownMember]:
    """So many members."""
    return [KnownMember(f"id-{number:03}", "name", "10.0.0.1:1", "alive", 1) for number in range(count)]
