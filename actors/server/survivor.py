"""Recovery without ending the process, which in a container would delete the disk.

A *survivor* asks all servers that it has heard of, and refuses if they give a reason to (actors/raft/recovery.py).
Then its actors stop, the recovery is written as by `recover` on a stopped server, and they start again.

An *empty replacement* may have joined the old cluster's gossip, where no leader could add it.  It has no entry to lose,
so it follows a member that has been recovered into the new cluster.  If the backup target shows that its cluster is
over, it begins anew, as at its first start.  So does a founder that has not restored.  A replacement that got a log
from a leader without a majority follows a recovery too, and one that got only a part of the log may begin anew.  Both
keep a copy of their files.

Other servers are asked as a client would: links carry nothing between two clusters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec import ValidationError, convert

from actors.backups.messages import IsOutrun
from actors.backups.reach import GIVEN_UP, MAY_BE_OUTRUN, OUTRUN, WAYS_ON
from actors.gossip.member import Status
from actors.raft.recovery import Evidence, Peer, RecoveryError, Standing, plan_recovery, why_not_recover
from actors.runtime.actor import AskError, Timeout
from actors.verdict import Orphaned, OwnershipVerdict, VerdictRequest
from storage.disk.data_dir import begin_anew
from storage.disk.recovery import move_empty_server, read_sound
from storage.disk.serf_db import KnownMember
from transport.address import parse_address
from transport.client.errors import ClientError
from transport.client.one_server import OneServerClient
from transport.errors import QuorateError
from transport.host_names import Reached, probe
from transport.telemetry.audit import OK, REFUSED, UNKNOWN, Change
from transport.telemetry.logs import logger

if TYPE_CHECKING:
    from actors.config import NodeConfig
    from actors.identity import Identity
    from actors.runtime.system import System
    from transport.keys import ClusterKey

ASK_TIMEOUT_S: Final = 2.0
GATHER_S: Final = 8.0
"""So much of the caller's timeout is kept for asking the other servers and checking the files."""
ASKED_AT_ONCE: Final = 16
FOLLOW_S: Final = 1.0
"""How often an empty server looks for a recovered member."""
ORPHANED_S: Final = 5.0
"""How long it stays in a cluster that seems to be over: the others may be starting."""

_log = logger("quorate.node")


class Host(Protocol):
    """What a recovery needs of its `Node`."""

    config: NodeConfig
    identity: Identity
    system: System
    _on_recovered: Callable[[str, str], None]

    def _key(self) -> ClusterKey | None: ...

    async def _ask(self, op: str) -> Any: ...

    def _check_files(self) -> None: ...

    async def _restart(self, rewrite: Callable[[Path], None]) -> None: ...


class Survivor:
    """One server's part in a recovery."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._tasks: set[asyncio.Task[None]] = set()
        self._left = ""
        """The cluster that this server has last left to begin anew."""
        self.is_recovering = False
        self.error = ""
        """Why the latest recovery has failed after it had begun."""
        self.copy = ""
        """The folder in which the latest recovery has kept the old data."""

    def start(self) -> None:
        """Follow a recovery for as long as this server is empty."""
        self._tasks.add(asyncio.create_task(self._follow(), name="follow a recovery"))

    def cancel(self) -> None:
        """Give up what is under way."""
        while self._tasks:
            self._tasks.pop().cancel()

    # --- the survivor ---

    async def examine(self, timeout_s: float = 0.0, *, force: bool = False) -> dict[str, Any]:
        """What a recovery here would do.  Raises RecoveryError if it must not be done.

        timeout_s: how long the caller waits.  force: later writes at the backup target only draw a warning.
        """
        if self.is_recovering:
            raise RecoveryError(f"{self._host.identity.name} is being recovered already")
        evidence = await self._gather()
        own = evidence.own
        others = [one for one in evidence.answers.values() if one.cluster_id in ("", own.cluster_id)]
        return {
            "own": own,
            "warning": await self._check_target(own, timeout_s, force=force),
            "lost": [peer for peer in evidence.peers if peer.id != own.id],
            "left_behind": sorted({one.node for one in others if not one.follows_recovery}),
            "empty": sorted({one.node for one in others if one.follows_recovery}),
        }

    async def recover(self, cluster_id: str, last_index: int, timeout_s: float = 0.0, *, force: bool = False) -> None:
        """Begin the recovery of the log that the operator has seen.  Raises RecoveryError or StorageError."""
        if self.is_recovering:
            raise RecoveryError(f"{self._host.identity.name} is being recovered already")
        # Before the others are asked: of two survivors that begin at once, at least one sees the other's mark.
        self.is_recovering, self.error = True, ""
        try:
            if not force:  # This may take long, so the other servers are asked after it.
                await self._check_target(convert(await self._host._ask("status"), Standing), timeout_s, force=False)
            own = (await self._gather()).own
            if (own.cluster_id, own.last_index) != (cluster_id, last_index):
                raise RecoveryError(f"the log of {own.node} has changed meanwhile: run the command again")
            # A server does not start on damaged files, and its memory may be the last good copy.
            self._host._check_files()
        except BaseException:
            self.is_recovering = False
            raise
        self._tasks.add(asyncio.create_task(self._recover(own), name="recover"))

    async def _gather(self) -> Evidence:
        own = convert(await self._host._ask("status"), Standing)
        peers = convert(await self._host._ask("raft.peers"), list[Peer])
        members = await self._host._ask("members")
        # Not the configuration alone: the cluster may have gone on with other servers while this one was cut off.
        present = [row["address"] for row in members if row["status"] in (Status.ALIVE, Status.SUSPECT)]
        heard = await self._ask_all({*(peer.address for peer in peers), *present, *self._host.config.peers})
        evidence = Evidence(
            own,
            [peer for peer in peers if peer.role != "none"],
            answers={address: one for address, one in heard.items() if one is not None and one.id != own.id},
            silent={address for address, one in heard.items() if one is None},
        )
        if why := why_not_recover(evidence):
            raise RecoveryError(f"{own.node} is not recovered: {why}")
        return evidence

    async def _check_target(self, own: Standing, timeout_s: float, *, force: bool) -> str:
        """Raise RecoveryError if a recovery would drop writes that the backup target has.  Returns a warning, or ""."""
        if not self._host.config.backup_to:
            return ""
        shipper = self._host.system.ref("shipper", owner="node")
        patience_s = max(ASK_TIMEOUT_S, timeout_s - GATHER_S)
        question = IsOutrun(own.last_term or 0, own.last_index, patience_s)
        try:
            answer = (await shipper.ask(question, timeout_s=patience_s + ASK_TIMEOUT_S / 2)).value
        except Timeout:
            answer = "it answers too slowly"
            if not force:
                raise RecoveryError(
                    f"{own.node} is not recovered: the backup target may have later writes, and {answer}. Raise "
                    "--timeout, or add --force to give such writes up"
                ) from None
        except AskError as error:
            answer = str(error)
        if isinstance(answer, str):
            return f"{MAY_BE_OUTRUN}: {answer}"
        if answer and not force:
            raise RecoveryError(f"{own.node} is not recovered: {OUTRUN}. Stop it. {WAYS_ON}")
        return GIVEN_UP if answer else ""

    async def _recover(self, own: Standing) -> None:
        outcome = UNKNOWN
        try:
            await self._host._restart(partial(self._write, own))
            outcome = OK
        except QuorateError as error:
            _log.error("the recovery has failed: %s", error)
            self.error = str(error)
            outcome = REFUSED if self._host.identity.cluster_id == own.cluster_id else UNKNOWN
        finally:
            self.is_recovering = False
            self._audit("recover", own.cluster_id, outcome)

    def _write(self, own: Standing, path: Path) -> None:
        self.copy = str(_write_recovery(own, path).absolute())

    # --- an empty replacement ---

    async def _follow(self) -> None:
        loop = asyncio.get_running_loop()
        hopeful_at = loop.time()
        while True:
            await asyncio.sleep(FOLLOW_S)
            with suppress(ClientError):  # The gateway is being restarted.
                own = convert(await self._host._ask("status"), Standing)
                is_lost = own.cluster_id and not self.is_recovering and (own.restoring or not own.quorum)
                if not (is_lost and await self._orphaned()):
                    hopeful_at = loop.time()
                if own.has_data and not own.is_newcomer:
                    return
                if is_lost and not own.leader and (recovered := await self._find_recovered(own)):
                    await self._move(own, recovered)
                    hopeful_at = loop.time()
                elif loop.time() - hopeful_at >= ORPHANED_S and await self._may_begin_anew(own):
                    await self._begin_anew(own)
                    hopeful_at = loop.time()

    async def _orphaned(self) -> Orphaned:
        verdict = OwnershipVerdict()
        if self._host.config.backup_to:
            with suppress(AskError):
                actor = self._host.system.ref("mark", owner="node")
                verdict = await actor.ask(VerdictRequest(), timeout_s=ASK_TIMEOUT_S)
        return verdict.orphaned

    async def _may_begin_anew(self, own: Standing) -> bool:
        config, orphaned = self._host.config, await self._orphaned()
        if not (orphaned and config.peers) or own.quarantine or (orphaned == "free" and not config.bootstrap_expect):
            return False
        if orphaned != "free" and own.cluster_id != self._left:
            return True
        # A survivor may be unable to reach the target.  This server would only join it again.
        members = await self._host._ask("members")
        heard = await self._ask_all({row["address"] for row in members if row["status"] == Status.ALIVE})
        return not any(one is None or (one.cluster_id == own.cluster_id and one.is_survivor) for one in heard.values())

    async def _begin_anew(self, own: Standing) -> None:
        host = self._host
        _log.warning("cluster %s serves nobody, and does not hold the target: this server begins anew", own.cluster_id)
        try:
            await host._restart(partial(_empty, own))
        except QuorateError as error:
            _log.error("cannot begin anew: %s", error)
            return
        self._left = own.cluster_id
        while True:
            if host.identity.cluster_id:
                break
            await asyncio.sleep(FOLLOW_S / 10)
        if host.identity.cluster_id != own.cluster_id:
            host._on_recovered(own.cluster_id, host.identity.cluster_id)
            self._audit("recover.follow", own.cluster_id, OK)

    async def _find_recovered(self, own: Standing) -> Standing | None:
        """A former member that serves another cluster under its old id.  To gossip it has failed, or left."""
        gone = [row for row in await self._host._ask("members") if row["status"] != Status.ALIVE]
        gone.sort(key=lambda row: row["status_age_s"])
        ids = {row["id"] for row in gone}
        heard = await self._ask_all({row["address"] for row in gone[:ASKED_AT_ONCE]})
        moved = (one for one in heard.values() if one and one.id in ids and one.cluster_id != own.cluster_id)
        return next((one for one in moved if one.was_recovered and one.quorum), None)

    async def _move(self, own: Standing, to: Standing) -> None:
        _log.warning("%s was recovered as cluster %s: this server has no data, and joins it", to.node, to.cluster_id)
        member = KnownMember(to.id, to.node, to.address, Status.FAILED, incarnation=0)

        def move(path: Path) -> None:
            if not own.is_empty:
                _empty(own, path)
            move_empty_server(path, to.cluster_id, member)

        try:
            await self._host._restart(move)
        except QuorateError as error:
            _log.error("cannot join the recovered cluster: %s", error)
        else:
            self._audit("recover.follow", own.cluster_id, OK)

    # --- both ---

    async def _ask_all(self, addresses: Collection[str]) -> dict[str, Standing | None]:
        """What each address says; None where something listens and says nothing.  The others are left out."""
        loop, key = asyncio.get_running_loop(), self._host._key()
        others = [address for address in addresses if address != self._host.identity.address]
        threads = ThreadPoolExecutor(ASKED_AT_ONCE, "quorate-recovery")
        try:
            said = await asyncio.gather(*(loop.run_in_executor(threads, _ask, address, key) for address in others))
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
        return {address: standing for address, (listens, standing) in zip(others, said, strict=True) if listens}

    def _audit(self, action: str, before: str, outcome: str) -> None:
        details = {"old_cluster": before, "cluster": self._host.identity.cluster_id}
        Change(action, f"server:{self._host.identity.name}", "server", details=details).log(outcome)


def _ask(address: str, key: ClusterKey | None) -> tuple[bool, Standing | None]:
    """Whether something listens at an address, and its status if it tells that.  Blocks."""
    if not isinstance(probe(parse_address(address), ASK_TIMEOUT_S), Reached):
        return False, None
    try:
        with OneServerClient(address, key=key, timeout_s=ASK_TIMEOUT_S) as client:
            return True, convert(client.call("status"), Standing)
    except (ClientError, ValidationError):
        return True, None


def _empty(own: Standing, path: Path) -> None:
    stopped = read_sound(path)
    raft = stopped.raft
    if raft.anchor_index + len(raft.entries) > own.last_index or raft.hard_state.term > own.term:
        raise RecoveryError("its cluster has gone on meanwhile; nothing was changed")
    if own.has_data:
        _log.warning("the log that this server was sent is kept in %s", stopped.back_up())
    begin_anew(path)


def _write_recovery(own: Standing, path: Path) -> Path:
    stopped = read_sound(path)
    if stopped.raft.anchor_index + len(stopped.raft.entries) > own.last_index:
        raise RecoveryError("a leader has sent this server entries meanwhile; nothing was changed")
    recovery = plan_recovery(stopped.raft, own.id, {}, own_address=own.address)
    return stopped.write_or_undo(recovery.cluster_id, recovery.term, recovery.entry)
