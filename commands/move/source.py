"""The cluster that is copied: its keys in memory, kept up to date by a watch.  Nothing is written to it."""

import asyncio
from contextlib import aclosing

from commands.move.endpoints import RETRY_S, Endpoints, EtcdRefusedError
from commands.move.plan import EtcdKey


class MoveSource:
    """All keys as they were at `revision`, and which of them have changed."""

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
