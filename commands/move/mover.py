"""The steps of `move`, which copies a running etcd into Quorate, or back, with its revisions and leases.

1. Read the source, and check that it fits and that the target is another cluster, and empty.
2. Copy in rounds: grant new leases, write the keys that have changed, revoke the leases that have ended.
3. In the *last step*, read both clusters anew and compare them. It begins when the source has had no write for QUIET_S,
   but with --follow only after the operator has pressed Ctrl-C. If the source has changed meanwhile, go on with 2.

Meanwhile, `MoveSource` keeps all keys of the source in memory by a watch, and `MoveTarget` renews the copied leases.
The key `MARKER` is in the target for as long as the move is unfinished.
"""

import asyncio
import secrets
import time
from collections.abc import Callable
from contextlib import aclosing
from typing import Any, Final

import aiohttp

from commands.move.endpoints import RETRY_S, ClusterAccess, Endpoints, EtcdRefusedError, for_each
from commands.move.plan import EtcdKey, differences, has_same_revisions, listed, shown
from commands.move.target import AGAIN, MARKER, MoveTarget, target_at
from transport.errors import QuorateError
from transport.util.text import counted

ROUND_S: Final = 0.2
QUIET_S: Final = 1.0
PROGRESS_S: Final = 5.0
_TEMPORARY_LEASE_S: Final = 60
"""The TTL of a lease that will be revoked in a moment."""


class MoveSource:
    """The cluster that is copied: its keys as of `revision`, and which have changed. Nothing is written to it."""

    def __init__(self, endpoints: Endpoints) -> None:
        self.endpoints = endpoints
        self.keys: dict[bytes, EtcdKey] = {}
        self.revision = 0
        self.last_changed = b""
        """The key of the latest change that the watch has brought, for the message about a source that is not quiet."""
        self._changed: set[bytes] = set()
        """The keys that have been written or deleted since the last `take_changes`."""

    def take_changes(self) -> list[EtcdKey]:
        """The latest state of each key that has changed since the last call. A deleted key has the version 0.

        A key that has changed several times comes only once, so a slow target skips the versions in between.
        """
        changed, self._changed = self._changed, set()
        return [self.keys.get(key) or EtcdKey(key) for key in changed]

    async def read(self) -> None:
        """Read all keys anew."""
        keys, revision = await self.endpoints.keys()
        if revision >= self.revision:  # Otherwise the watch has overtaken this read.
            self._changed.update(self.keys.keys() - keys.keys())
            self._changed.update(key for key, item in keys.items() if self.keys.get(key) != item)
            self.keys, self.revision = keys, revision

    async def follow(self) -> None:
        """Take in changes, until cancelled."""
        while True:
            if not await self._watch():
                await self.read()
            await asyncio.sleep(RETRY_S)

    async def _watch(self) -> bool:
        """Take in the changes of one watch until it ends, and return whether another watch can go on from there.

        It cannot if the source has cancelled or refused the watch, as it does when those revisions have been compacted.
        """
        try:
            async with aclosing(self.endpoints.watch(self.revision)) as answers:
                async for answer in answers:
                    if answer.canceled:
                        return False
                    # `read` may have overtaken the watch.
                    for change in [event.kv for event in answer.events if event.kv.mod_revision > self.revision]:
                        self._apply(change)
        except EtcdRefusedError:
            return False
        return True

    def _apply(self, change: EtcdKey) -> None:
        if change.version:
            self.keys[change.key] = change
        else:
            self.keys.pop(change.key, None)
        self._changed.add(change.key)
        self.revision, self.last_changed = change.mod_revision, change.key


class Mover:
    """One move.  say: tells the operator how far it is."""

    def __init__(self, say: Callable[[str], None], *, follow: bool, replace: bool, renumber: bool = False) -> None:
        self.is_following = follow
        """Whether to keep copying instead of beginning the last step. command.py clears it at Ctrl-C."""
        self.is_in_step = False
        """Whether the first round has copied all keys, so that only changes are left."""
        self._say = say
        self._replace = replace
        self._renumber = renumber
        self._source: MoveSource
        self._target: MoveTarget

    async def run(self, source: ClusterAccess, target: ClusterAccess, timeout_s: float) -> dict[str, Any]:
        """Move, and return a report.  Raises QuorateError."""
        try:
            async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as tasks:
                self._source = MoveSource(Endpoints(session, source, timeout_s))
                self._target = await target_at(Endpoints(session, target, timeout_s), renumber=self._renumber)
                await self._begin()
                beside = [self._source.follow(), self._target.keep_alive(), self._show_progress()]
                running = [tasks.create_task(work) for work in beside]
                report = await self._copy()
                for task in running:
                    task.cancel()
        except ExceptionGroup as group:
            first: Exception = group  # The command reports one error, and not a tree of them.
            while isinstance(first, ExceptionGroup):
                first = first.exceptions[0]
            raise first from None
        return report

    async def _begin(self) -> None:
        """Check that the move can work, and make sure that the target is empty."""
        source, target = self._source, self._target
        await source.read()
        await self._refuse_deadlines()
        if await self._is_one_cluster():
            raise QuorateError("source and target are the same cluster: check the addresses")
        if MARKER in source.keys:
            raise QuorateError("the source is itself the target of an unfinished move. Did you swap SOURCE and TARGET?")
        if self._replace and not source.keys:
            raise QuorateError(
                "the source has no keys, so --replace would only empty the target. Did you swap SOURCE and TARGET?"
            )
        await target.check_fit(source.keys.values(), len(await source.endpoints.leases()))
        # An etcd needs one write for each revision that it is behind, so a huge gap is refused.
        target.check_gap(source.revision - await target.endpoints.revision())
        await target.begin(replace=self._replace)

    async def _refuse_deadlines(self) -> None:
        if count := await self._source.endpoints.count_deadlines():
            raise QuorateError(
                f"the source has {counted(count, 'key')} with a deadline (rows that expire, delayed or claimed "
                "items), and a move would make such keys permanent. Use `backup` and `restore` instead, or delete "
                "those keys first"
            )

    async def _is_one_cluster(self) -> bool:
        """Whether the URLs of the source and of the target lead to the same cluster."""
        if self._source.endpoints.cluster_id != self._target.endpoints.cluster_id:
            return False
        # Two etcds with the same settings have the same id. So grant a lease at the target, and look for it at the
        # source.
        lease = secrets.randbits(62) + 1
        await self._target.grant(lease, _TEMPORARY_LEASE_S)
        is_shared = await self._source.endpoints.granted_s(lease) > 0
        await self._target.revoke(lease)
        return is_shared

    async def _copy(self) -> dict[str, Any]:
        """Copy in rounds until the last step has succeeded, and return its report."""
        await self._round()
        self.is_in_step = True
        if self.is_following:
            self._say(
                "in step, and following: the target has caught up. Stop the programs that write to the source, "
                "then press Ctrl-C"
            )
        revision, changed_at = 0, 0.0
        while True:
            latest = await self._source.endpoints.revision()
            if latest != revision:
                revision, changed_at = latest, time.monotonic()
            is_quiet = time.monotonic() >= changed_at + QUIET_S
            if is_quiet and not self.is_following and (report := await self._finish(revision)):
                return report
            await asyncio.sleep(ROUND_S)
            await self._round()

    async def _round(self) -> None:
        source, target = self._source, self._target
        leases = await source.endpoints.leases()
        changes, revision = source.take_changes(), source.revision
        if MARKER in source.keys:
            raise QuorateError("another move has begun to write to the source. Wait until that move has finished")
        # The list of leases may be older or newer than the keys. So we add the leases that the changes need. And we
        # revoke no lease that a key of the source still has, because that would delete the key at the target.
        leases |= {change.lease for change in changes if change.lease}
        if ended := target.leases.keys() - leases:
            ended -= {item.lease for item in source.keys.values()}
        await target.check_fit(changes, len(leases))
        target.check_gap(revision - target.revision)
        # This raises if another program has written to the target.
        target.expect(await target.endpoints.revision())
        await for_each(leases - target.leases.keys(), self._copy_lease)
        await target.write(changes, revision)
        await for_each(ended, target.revoke)

    async def _copy_lease(self, lease: int) -> None:
        """Grant a lease at the target. If it has ended at the source, its keys still need it until a later round."""
        await self._target.grant(lease, await self._source.endpoints.granted_s(lease) or _TEMPORARY_LEASE_S)

    async def _finish(self, revision: int) -> dict[str, Any] | None:
        """Do the last step, and return its report. Returns None if the source has moved on from this revision."""
        source, target = self._source, self._target
        await source.read()
        await self._round()
        keys = source.keys.copy()
        copy, _ = await target.endpoints.keys()
        copy.pop(MARKER, None)
        await for_each(list(target.leases), self._verify_lease)
        await self._refuse_deadlines()
        if await source.endpoints.revision() != revision:
            return None
        if errors := listed(differences(keys, copy, may_fall=target.renumbers)):
            raise QuorateError(
                f"the target differs from the source: {errors}. Stop the programs that write to the target, and {AGAIN}"
            )
        await target.finish()
        return {
            "keys": len(keys),
            "leases": len(target.leases),
            "source_revision": revision,
            "target_revision": target.revision,
            "same_revisions": has_same_revisions(keys, copy),
            "renumbered": target.renumbers,
        }

    async def _verify_lease(self, lease: int) -> None:
        """Check that a lease has the same time to live in both clusters, and renew it at the target."""
        if await self._source.endpoints.granted_s(lease) not in (0, self._target.leases[lease]):
            raise QuorateError(
                f"lease {lease:x} was granted again at the source with a different time to live: {AGAIN}"
            )
        await self._target.renew(lease)

    async def _show_progress(self) -> None:
        source, target = self._source, self._target
        while True:
            before = source.revision, target.revision
            await asyncio.sleep(PROGRESS_S)
            if self.is_in_step and not self.is_following and source.revision != before[0]:
                self._say(
                    f"waiting for writes to the source to stop. The last key written was {shown(source.last_changed)}"
                )
            elif (source.revision, target.revision) != before:
                keys = counted(len(source.keys), "key")
                doing = "following" if self.is_in_step else "copying"
                self._say(f"{doing} {keys}: the target is at revision {target.revision:,} of {source.revision:,}")
