"""Visitors carry bookmarks between replicas, and each answer is checked against what its visitor has seen before.

Every write raises a version, so the checker can order the states without trusting a bookmark's revision. An answer
that lacks an acknowledged write cannot be linearizable, which proves that the query was answered locally.
"""

import asyncio
import sys
from collections import Counter
from dataclasses import dataclass, replace
from traceback import walk_stack

from quorate import Bookmark, ClientError, OutcomeUnknown, Replicated, Table, command, query

STEPS = 20
"""A query that follows so many links needs too many fetches for a shared batch."""
_PATHS = {"_run_fast": "single fetch", "settle_direct": "direct", "settle_long": "long"}


def _path():
    names = (frame.f_code.co_name for frame, _ in walk_stack(sys._getframe()))
    return next((_PATHS[name] for name in names if name in _PATHS), "shared")


class Board(Replicated, name="board"):
    versions: Table[str, int]

    @command
    def write(self, version=None):
        version = self.versions["first"] + 1 if version is None else version
        self.versions.update({"first": version} | {f"step {step}": version for step in range(STEPS)})
        return version

    @query
    def one(self):
        return {self.versions["first"]}, _path()

    @query
    def several(self, steps):
        return {self.versions[f"step {step}"] for step in range(steps)}, _path()

    @query
    def fail(self):
        raise LookupError({self.versions["first"]}, _path())


@dataclass
class Visitor:
    text: str = ""
    version: int = 0
    """The oldest version that the visitor may still be shown."""


class Checker:
    """Makes seeded visits. A replica is a `Board`, and whether its calls block."""

    def __init__(self, rng):
        self.rng, self.visitors = rng, [Visitor() for _ in range(8)]
        self.latest = self.unknown_outcomes = self.answers = 0
        self.broken = []
        self.local_reads = Counter()
        """The answers that were provably local, by their path and by whether the call blocked."""

    async def run(self, replicas, visits):
        async def wander(visitor):
            for _ in range(visits):
                board, blocks = self.rng.choice(replicas)
                if self.rng.random() < 0.1:  # Plain queries run beside the others, and must stay linearizable.
                    await self._call(Visitor(version=self.latest), blocks, board.one)
                calls = [(board.write,), (board.one,), (board.several, 2), (board.several, STEPS), (board.fail,)]
                await self._visit(visitor, blocks, self.rng.choices(calls, [2, 5, 3, 1, 1], k=self.rng.randint(1, 2)))

        await asyncio.gather(*map(wander, self.visitors))
        for replica in replicas:
            await self._race_with_write(self.rng.choice(replicas), replica)

    async def _race_with_write(self, writing, reading):
        """Read just after a write, first as other visitors and then as the writer, while nothing else is going on.

        Among many visitors a server seldom stays behind, because each linearizable read makes it catch up.
        """
        writer, board = self.rng.choice(self.visitors), reading[0]
        queries = [(board.one,), (board.several, 2), (board.several, STEPS)]
        other = min(self.visitors, key=lambda visitor: (not visitor.text, visitor.version))
        others = [replace(other) for _ in queries]
        await self._visit(writer, writing[1], [(writing[0].write,)])
        for visitor, call in zip(others, self.rng.sample(queries, len(queries)), strict=True):
            await self._visit(visitor, reading[1], [call])
        await self._visit(writer, reading[1], [self.rng.choice(queries)])

    async def _visit(self, visitor, blocks, calls):
        with Bookmark(visitor.text) as seen:
            for call in calls:
                await self._call(visitor, blocks, *call)
        visitor.text = str(seen)

    async def _call(self, visitor, blocks, method, *arguments):
        latest = self.latest
        try:
            answer = await (asyncio.to_thread(method, *arguments) if blocks else method.aio(*arguments))
        except OutcomeUnknown:
            self.unknown_outcomes += 1
            visitor.version = self.latest  # The next query has to be linearizable.
            return
        except ClientError:
            return
        except LookupError as error:
            answer = error.args
        versions, path = ({answer}, "command") if isinstance(answer, int) else answer
        oldest = latest + 1 if path == "command" else visitor.version
        if len(versions) > 1 or min(versions) < oldest:
            self.broken.append((path, f"saw {versions} instead of at least {oldest}, with {visitor.text!r}"))
        visitor.version = max(versions)
        self.latest = max(self.latest, visitor.version)
        self.answers += 1
        if visitor.version < latest:
            self.local_reads[path, blocks] += 1


def without_comparison(call, _revision):
    """A broken `Invocation.may_read_at`, which the checker has to notice."""
    return call.at_least is not None
