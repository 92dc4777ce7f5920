"""The actors `mark`, `backups` and `final` with a folder, beside a played Raft that leads alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar

import pytest
from msgspec.structs import replace

from actors.config import NodeConfig
from actors.edge.backups.actor import BackupsActor
from actors.edge.backups.final import BACKUP_TIMEOUT_S, WANTED_S, FinalActor, FinalWanted
from actors.edge.backups.lease import NAME, decode
from actors.edge.backups.messages import ShippingStatus, ShipTail
from actors.edge.backups.ownership_actor import OwnershipActor
from actors.edge.gateway.data.messages import LocalRequest
from actors.keyring.keyring import Keyring
from actors.raft.core.configuration import Seal
from actors.raft.core.messages import (
    BackupRequest,
    LeaderChanged,
    RaftStatusRequest,
    RaftView,
    ServerView,
    SetSeal,
    ViewRequest,
    WhoLeads,
)
from actors.raft.status import PeerStatus, RaftStatus
from actors.reconciler.messages import WhoStops
from actors.runtime.actor import Actor, Context, Sender, handles
from actors.shared.identity import Identity
from actors.shared.verdict import OwnershipVerdict
from storage.backup.catalog import Backup, backups_in, name_of
from storage.backup.file_format import BackupReader, Head, StatePage
from storage.backup.folder_target import FolderTarget
from storage.backup.target import Entry
from storage.levels import LEVEL
from tests.unit.actors.runtime.harness import Stage
from tests.unit.actors.runtime.virtual_time import story
from transport.protocol import Response, encode_payload
from transport.wire import Json

OURS, THEIRS = "aaaaaaaa", "bbbbbbbb"

T = TypeVar("T")


@pytest.fixture(autouse=True)
def _without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time does not wait for a thread."""

    def at_once(work: Callable[[], T]) -> asyncio.Future[T]:
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)
        return outcome

    for module in ("storage.backup.target", "actors.edge.backups.actor", "actors.edge.backups.spool"):
        monkeypatch.setattr(f"{module}.in_thread", at_once)


class Folder(FolderTarget):
    """A target whose listings may be slow, or come after something else has happened."""

    before_listing: Callable[[], None] | None = None
    listing_s = 0.0

    async def entries(self, after: str = "", limit: int | None = None) -> list[Entry]:
        if self.before_listing:
            self.before_listing()
        await asyncio.sleep(self.listing_s)
        return await super().entries(after, limit)


class Server:
    """What the played actors say, and what is at the target."""

    def __init__(self, stage: Stage, path: Path) -> None:
        self.stage, self.path = stage, path
        self.target = Folder(path)
        """As the actor `backups` sees it."""
        self.index, self.configuration_index, self.state = 2, 2, b"ann"
        self.seal: Seal = ""
        self.stops = False
        self.snapshot_s = 0.0
        """How long the program's `snapshot` blocks the event loop."""

    def write(self, state: bytes) -> None:
        assert not self.seal
        self.index, self.state = self.index + 1, state

    def backups(self) -> list[Backup]:
        return backups_in(Entry(file.name, 0, 0.0) for file in self.path.iterdir())

    async def stop(self, *, within_s: float, every_s: float = 0.05) -> bool:
        """Ask for the final backup as a stopping server does; returns whether it was stored in time."""
        self.stops, until = True, self.stage.loop.time() + within_s
        while self.stage.loop.time() < until:
            if (await self.stage.system.ref("final").ask(FinalWanted(BACKUP_TIMEOUT_S), timeout_s=60)).is_saved:
                return True
            await asyncio.sleep(every_s)
        return False


class Played(Actor):
    """Raft, gossip, gateway, reconciler and shipper."""

    def __init__(self, context: Context, server: Server) -> None:
        super().__init__(context)
        self._server = server

    @handles(OwnershipVerdict)
    def _on_verdict(self, msg: OwnershipVerdict, sender: Sender) -> None:
        pass

    @handles(WhoLeads)
    def _on_who_leads(self, msg: WhoLeads, sender: Sender) -> None:
        self.context.ref(sender.actor).tell(LeaderChanged(1, "me", "", is_me=True, ready=True))

    @handles(RaftStatusRequest)
    def _on_status(self, msg: RaftStatusRequest, sender: Sender) -> RaftStatus:
        server = self._server
        return RaftStatus(
            established=True,
            quorum=True,
            term=1,
            level=LEVEL,
            peers=[PeerStatus(id="me")],
            applied_index=server.index,
            configuration_index=server.configuration_index,
            sealed=bool(server.seal),
        )

    @handles(ViewRequest)
    def _on_view(self, msg: ViewRequest, sender: Sender) -> RaftView:
        server, me = self._server, ServerView("me", "me", "127.0.0.1:1", True, 1, 0.0)
        return RaftView("me", True, True, server.configuration_index, server.index, [me], server.seal)

    @handles(SetSeal)
    def _on_seal(self, msg: SetSeal, sender: Sender) -> Json:
        server = self._server
        server.seal = msg.seal
        server.index = server.configuration_index = server.index + 1
        return Json(True)

    @handles(BackupRequest)
    def _on_backup(self, msg: BackupRequest, sender: Sender) -> Json:
        server = self._server
        server.stage.loop.advance(server.snapshot_s)
        return Json(StatePage(server.index, 0, [server.state]))

    @handles(LocalRequest)
    def _on_read(self, msg: LocalRequest, sender: Sender) -> Response:
        return Response(0, "ok", encode_payload([[], self._server.index, 0]))

    @handles(ShipTail)
    def _on_ship_tail(self, msg: ShipTail, sender: Sender) -> ShippingStatus:
        return ShippingStatus(ships=False)

    @handles(WhoStops)
    def _on_who_stops(self, msg: WhoStops, sender: Sender) -> Json:
        return Json(["me"] if self._server.stops else [])


@asynccontextmanager
async def serving(path: Path) -> AsyncIterator[Server]:
    """A server that has made its first backup, and makes one a minute."""
    identity = Identity("me", "me", "127.0.0.1:1", 1, cluster_id=OURS, app="Seats")
    own = {"identity": identity, "config": NodeConfig(path, backup_to=str(path), backup_every=60.0)}
    async with Stage() as stage:
        server = Server(stage, path)
        await stage.play(
            *(
                (name, partial(Played, server=server))
                for name in ("raft", "gossip", "gateway", "reconciler", "shipper")
            ),
            ("mark", partial(OwnershipActor, keyring=Keyring(None), target=FolderTarget(path), **own)),
            ("backups", partial(BackupsActor, target=server.target, **own)),
            ("final", FinalActor),
        )
        await stage.settle(1.0)
        assert [one.number for one in server.backups()] == [1]
        yield server


@story
async def test_an_owner_that_is_paused_after_it_got_its_number_stays_below_its_successor(tmp_path: Path) -> None:
    """Founders restore the backup with the highest number, which must not be the old cluster's."""

    def take_over() -> None:
        server.target.before_listing = None
        lease = decode((tmp_path / NAME).read_bytes(), "there")
        name = name_of(Head(1, THEIRS, 0.0, ""), lease.number + 1, "0f")
        (tmp_path / name).touch()
        taken = replace(lease, cluster_id=THEIRS, servers=("other",), number=lease.number + 1)
        (tmp_path / NAME).write_bytes(replace(taken, latest=name, latest_number=taken.number).encode())

    async with serving(tmp_path) as server:
        server.write(b"eve")
        server.target.before_listing = take_over
        await server.stage.settle(90.0)

        assert [one.cluster for one in server.backups()] == [OURS, OURS, THEIRS]


@pytest.mark.parametrize("snapshot_s", [WANTED_S + 1, 20.0])
@story
async def test_a_snapshot_that_blocks_the_server_gives_one_final_backup(tmp_path: Path, snapshot_s: float) -> None:
    """No request for it arrives meanwhile, which is no reason to begin again."""
    async with serving(tmp_path) as server:
        server.snapshot_s = snapshot_s

        assert await server.stop(within_s=60.0)
        assert [one.is_final for one in server.backups()] == [False, True]
        assert decode((tmp_path / NAME).read_bytes(), "there").ended


@story
async def test_a_slow_final_backup_outlasts_the_pauses_between_requests(tmp_path: Path) -> None:
    """With the profile `wan`, the roll call before each request waits 3 s for a silent voter."""
    async with serving(tmp_path) as server:
        server.target.listing_s = 2.0
        await server.stop(within_s=7.0, every_s=3.05)

        assert server.seal == "saved"
        assert [one.is_final for one in server.backups()] == [False, True]


@story
async def test_a_final_backup_from_before_a_lifted_seal_does_not_count(tmp_path: Path) -> None:
    """The first stop is given up while its backup is made, and the cluster takes another write."""
    async with serving(tmp_path) as server:
        server.snapshot_s = WANTED_S + 1
        assert not await server.stop(within_s=1.0)
        server.stops, server.snapshot_s = False, 0.0
        await server.stage.settle()
        server.write(b"bob")

        assert await server.stop(within_s=60.0)
        latest = server.backups()[-1]
        with (tmp_path / latest.name).open("rb") as file:
            assert (latest.is_final, [*BackupReader(file, latest.name).chunks()]) == (True, [[b"bob"]])
