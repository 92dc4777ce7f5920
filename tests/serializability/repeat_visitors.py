"""Visitors repeat the same few queries, so that clients answer from what they have kept, while the rows change.

A wall has rows, pages, counts and an index, all of which show its version. A heap is filled once, and then vanishes by
expiry or by a large delete. Its version is 1 while it is full, and 2 once it is empty.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from uuid import uuid4

from quorate import Bookmark, ClientError, Replicated, Table, command, delete_instance, query
from quorate.replicated.calls.cached_query import CachedQuery
from tests.serializability.visitors import Checker, Visitor

HEAP_ROWS = 3_000
"""So many rows take several steps to expire or to delete."""


@dataclass
class Note:
    version: int


class Wall(Replicated, name="wall"):
    version: int = 0
    notes: Table[int, Note] = Table(index=["version"])

    @command
    def write(self, version=None):
        self.version = version = self.version + 1 if version is None else version
        self.notes.clear()
        self.notes.update({3 * version + at: Note(version) for at in range(1 + version % 3)})
        return version

    @query
    def row(self):
        return {self.version}, "row"

    @query
    def page(self):
        return {note.version for _, note in self.notes.range(limit=2)}, "page"

    @query
    def lookup(self):
        return {note.version for _, note in self.notes.by("version").range(limit=2)}, "lookup"

    @query
    def count(self):
        return {self.version, self.version if len(self.notes) == 1 + self.version % 3 else -1}, "count"


class Heap(Replicated, name="heap"):
    rows: Table[int, int] = Table(expiring=True)

    @command
    def fill(self, ttl_s):
        for key in range(HEAP_ROWS):
            self.rows.set(key, 1, ttl_s=ttl_s)

    @query
    def last(self):
        return {self.rows.get(HEAP_ROWS - 1, 2)}, "heap"

    @query
    def size(self):
        return {HEAP_ROWS: {1}, 0: {2}}.get(len(self.rows), {1, 2}), "heap"


class RepeatChecker(Checker):
    """A replica is a `Wall`, and whether its calls block."""

    def __init__(self, rng, patch):
        def run(short):
            outcome = original(short)
            self.hits[short.label] += bool(outcome and not short.fetches)
            return outcome

        super().__init__(rng)
        self.hits, self.vanished = Counter(), Counter()
        original = CachedQuery.run
        patch.setattr(CachedQuery, "run", run)

    async def run(self, replicas, visits):
        async def wander(visitor):
            for _ in range(visits):
                wall, blocks = self.rng.choice(replicas)
                calls = [(wall.write,), (wall.row,), (wall.page,), (wall.lookup,), (wall.count,)]
                await self._visit(visitor, blocks, self.rng.choices(calls, [1, 6, 6, 6, 6], k=10))

        await asyncio.gather(self._vanish(replicas), *map(wander, self.visitors))

    async def _vanish(self, replicas):
        """A visitor who knows that a heap has gone must not find it on any replica, although all have just read it."""
        name, way, visitor = uuid4().hex, self.rng.choice(["expiry", "delete"]), Visitor()
        heaps = [(Heap.on(wall, name), blocks) for wall, blocks in replicas]
        heap, judge = self.rng.choice(heaps)[0], Checker(self.rng)

        async def look_everywhere():
            for one, blocks in heaps:
                await judge._visit(visitor, blocks, [(one.last,), (one.size,)] * 2)

        with suppress(ClientError):
            with Bookmark() as seen:
                await heap.fill.aio(0.3 if way == "expiry" else None)
            visitor.text = str(seen)
            await look_everywhere()
            ending = asyncio.create_task(self._end(heap, way))
            while not ending.done():
                await look_everywhere()
            visitor.text, visitor.version = await ending, 2
            await look_everywhere()
            self.vanished[way] += 1
        self.broken += judge.broken

    async def _end(self, heap, way):
        """Return a bookmark that has seen the heap empty."""
        if way == "delete":
            await delete_instance.aio(heap)
        while True:
            with Bookmark() as seen:
                if (await heap.last.aio())[0] == {2}:
                    return str(seen)
