"""Plays made-up commands of two versions on one store, and judges what each of them leaves.

`python -m tests.round_trip.stories ADDRESS FIRST LAST INSTANCE` plays these seeds, and prints the results as JSON.
It plays them with 0.3.0 if that release is first on the path.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from random import Random
from typing import Any, NamedTuple

import quorate
from quorate import SyncClient
from tests.round_trip.changes import Change, Oracle
from tests.round_trip.records import Schema
from tests.support.waiting import wait_until

VERSIONS = "old", "new"
COMMANDS = 13

SCRIPT = '''\
"""Seed {seed}: {defect}."""
from quorate import SyncClient
from quorate.testing import Servers

old, new = dict(__name__="__main__"), dict(__name__="__main__")
exec(r"""
{old}""", old)
exec(r"""
{new}""", new)
stored = {stored!r}
change = r"""
{change}
"""
with Servers() as servers, SyncClient(servers.addresses[0]) as client:
    for key, row in stored.items():
        client.kv.put("replicated/shop/default/" + key, row)
    {version}["Shop"].on(client).do(lambda self: exec(change, {version} | dict(self=self)))
    print(new["Shop"].on(client).get(lambda self: (dict(self.rows.items()), list(self.queue), self.spare)))
# wanted: {wanted}
# got:    {got}
'''


class Failure(NamedTuple):
    """A broken promise, with a program that shows it in one command."""

    defect: str
    script: str


class Story:
    """The types and commands of one seed, in a class of their own."""

    def __init__(self, client: SyncClient, seed: int, instance: str) -> None:
        self.seed = seed
        self.schema = Schema(Random(seed))
        self.counts: Counter[str] = Counter()
        self._client = client
        self._prefix = f"replicated/shop-{seed}/{instance}-{seed}/"
        self._names = {version: self.schema.load(version, f"shop-{seed}") for version in VERSIONS}
        self._shops = {one: names["Shop"].on(client, f"{instance}-{seed}") for one, names in self._names.items()}
        self._oracle = Oracle(self.schema, self._names["new"])

    def play(self, *, records_classes: bool = True) -> Failure | None:
        """Run commands until one breaks a promise.

        records_classes: whether the Quorate that plays records the versions of a class, which 0.3.0 does not.
        """
        oracle, upgrades = self._oracle, self.schema.upgrades
        for number in range(COMMANDS):
            before = oracle.show(oracle.shop, "new")
            oracle.reset(before)
            # The old version serves first, as in a deploy. Coming second, it would be a release that removes fields.
            if number == 0:
                change = oracle.fill("old")
            elif number == 1 and not upgrades:
                change = oracle.fill("new")
            else:
                change = oracle.change("new" if upgrades or self.schema.random.random() < 0.3 else "old")
            if failure := self._judge(change, before, waits_for_record=records_classes and number == 0):
                return failure
        return None

    def read(self, version: str) -> str:
        """What a version reads in the store."""
        try:
            return self._shops[version].get(lambda shop: self._oracle.show(shop, version))
        except TypeError:
            return "unreadable"

    def _stored(self) -> dict[str, bytes]:
        rows = {row.key.removeprefix(self._prefix): row.value for row in self._client.kv.list(self._prefix).items}
        return {key: value for key, value in rows.items() if not key.startswith("~")}

    def _judge(self, change: Change, before: str, *, waits_for_record: bool) -> Failure | None:
        stored, names, body = self._stored(), self._names[change.version], "\n".join(change.lines)

        def failure(defect: str, wanted: Any, got: Any) -> Failure:
            sources = {version: self.schema.source(version) for version in VERSIONS}
            facts = {"seed": self.seed, "defect": defect, "stored": stored, "wanted": wanted, "got": got}
            return Failure(defect, SCRIPT.format(change=body, version=change.version, **sources, **facts))

        try:
            self._shops[change.version].do(lambda shop: exec(body, names | {"self": shop}))
        except TypeError as error:
            self.counts.update(["refused", f"refused: {change.doubt}"])
            self._oracle.reset(before)
            if not change.doubt:
                return failure("a plain change was refused", "no error", error)
            if (left := self._stored()) != stored:
                return failure("a refused command wrote", stored, left)
            return None
        if waits_for_record:
            wait_until("the class is recorded", lambda: self._client.kv.get(f"replicated/~shape.shop-{self.seed}"))
        self.counts.update(["accepted", *(f"{change.version} {name}" for name in change.names)])
        other = "new" if change.version == "old" else "old"
        defects = {other: "the other version reads something else"} if not self.schema.upgrades else {}
        own = "new" if self.schema.upgrades else change.version
        for version, defect in ({own: "the next call does not read what the method left"} | defects).items():
            wanted, got = self._oracle.show(self._oracle.shop, version), self.read(version)
            if got != wanted:
                return failure(defect, wanted, got)
        return None


def main(address: str, first: str, last: str, instance: str) -> None:
    """Print each seed's defect, if any, and what both versions read in the end."""
    with SyncClient(address, timeout_s=120) as client:
        told = {}
        for seed in range(int(first), int(last) + 1):
            story = Story(client, seed, instance)
            failure = story.play(records_classes=False)
            told[seed] = {"defect": failure and failure.defect} | {version: story.read(version) for version in VERSIONS}
    json.dump({"code": quorate.__file__, "seeds": told}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
