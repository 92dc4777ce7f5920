"""Watchers of both APIs that keep a copy of a prefix, as a cache does: list, watch, and list again after an error."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from base64 import b64decode
from collections import Counter
from itertools import chain, cycle

from tests.chaos.lifetime.site import RETRY_S, Site, reason_of, revision_of, under
from tests.support.server import Server
from transport.client.errors import ClientError

Change = tuple[str, bytes | None]
"""A key and its new value, None if it was deleted. No value is written twice."""


class Mirror(ABC):
    """copy: the keys as it knows them. revision: the last that it has heard of."""

    def __init__(self, site: Site, prefix: str) -> None:
        self._site = site
        self.prefix = prefix
        self.copy: dict[str, bytes] = {}
        self.revision = 0
        self._told: list[Change] = []
        self._errors: list[str] = []

    def __repr__(self) -> str:
        return f"{type(self).__name__} of {self.prefix}"

    async def run(self) -> None:
        """Keep the copy until cancelled."""
        while True:
            await self._site.is_open.wait()
            self.copy, revision = await read(self._site, self.prefix)
            self._reach(revision)
            error = await self._follow()
            self._errors.append(error)

    def check(self, made: list[Change]) -> None:
        """Check that it was told these changes once each, and nothing else."""
        assert not self._errors, f"a needless error: {self} was up to date, and was told {self._errors[0]}"
        due, told = Counter(one for one in made if one[0].startswith(self.prefix)), Counter(self._told)
        assert told == due, f"{self} has missed {[*due - told][:5]}, and was told too much: {[*told - due][:5]}"

    def forget(self) -> None:
        """Begin the record for the next check."""
        self._told.clear()
        self._errors.clear()

    @abstractmethod
    async def _follow(self) -> str:
        """Apply the changes after `revision`; returns the error that ends the watch."""

    def _reach(self, revision: int) -> None:
        assert revision >= self.revision, f"a revision falls: {self} hears of {revision} after {self.revision}"
        self.revision = revision

    def _apply(self, revision: int, key: str, value: bytes | None) -> None:
        self._reach(revision)
        self._told.append((key, value))
        if value is None:
            assert self.copy.pop(key, None), f"{self} is told of the delete of {key}, which it does not have"
        else:
            self.copy[key] = value


class NativeMirror(Mirror):
    """Uses `kv.watch`, which changes servers by itself."""

    async def _follow(self) -> str:
        try:
            async for update in await self._site.client.kv.watch(self.prefix, prefix=True, after=self.revision):
                for change in update.changes:
                    self._apply(change.revision, change.key, change.value)
        except ClientError as error:
            return reason_of(error)
        raise AssertionError(f"the watch of {self} has ended without an error")


class EtcdMirror(Mirror):
    """Uses etcd's Watch, at `home` first. It resumes at another server after its last event or progress."""

    def __init__(self, site: Site, prefix: str, home: Server) -> None:
        super().__init__(site, prefix)
        self._home = home
        self.server: Server | None = None
        """Where its watch was last created."""

    async def _follow(self) -> str:
        servers = chain([self._home], cycle(self._site.servers))
        while not (error := await self._follow_at(next(servers))):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        return error

    async def _follow_at(self, server: Server) -> str:
        create = {"create_request": {**under(self.prefix), "start_revision": self.revision + 1}}
        async with self._site.stream(server, "watch", create, {"progress_request": {}}) as answers:
            async for answer in answers:
                if answer.get("canceled"):
                    return str(answer)
                if answer.get("created"):
                    self.server = server
                elif "events" not in answer:
                    self._reach(revision_of(answer))
                for event in answer.get("events", ()):
                    pair = event["kv"]
                    value = None if event.get("type") == "DELETE" else b64decode(pair["value"])
                    self._apply(int(pair["mod_revision"]), b64decode(pair["key"]).decode(), value)
        return ""


async def read(site: Site, prefix: str) -> tuple[dict[str, bytes], int]:
    """The keys with a prefix, and the store's revision."""
    answer = await site.etcd("kv/range", **under(prefix))
    found = {b64decode(pair["key"]).decode(): b64decode(pair["value"]) for pair in answer.get("kvs", ())}
    return found, revision_of(answer)
