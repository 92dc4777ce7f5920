"""Random changes of a class are deployed without `check_shape`, and some are rolled back.

The oracle reads a copy of the rows in memory, where nothing is refused. `pytest -m '' -s` prints the counts.
Validators are left out, because changing what a row reads is their purpose.
"""

from collections import Counter
from contextlib import suppress
from copy import copy
from dataclasses import replace
from random import Random
from uuid import uuid4

import pytest

from quorate import HarmfulChange, SyncClient
from quorate.testing import MemoryClient, Servers
from tests.unit.quorate.replicated import random_classes
from tests.unit.quorate.replicated.releases import KINDS, with_source

pytestmark = pytest.mark.cluster

CHANGES = [
    one for one in random_classes.CHANGES if one not in (random_classes.change_validator, random_classes.change_kind)
]
UNREADABLE = "unreadable"
NEW_FLAG = "new rows not judged, because a Flag may drop a bit that it does not know"


@pytest.fixture(scope="module")
def client():
    with Servers() as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        yield client


class Release:
    """A new class stands for a new process."""

    def __init__(self, program, name):
        self.program, self.name = copy(program), name
        self.program.columns = [replace(one) for one in program.columns]
        self.module = with_source(self.program.load(name))

    def read(self, client):
        """The values of each row by the first names of their fields."""
        bank, rows = self.module.Bank.on(client), {}
        for key in bank.ask(lambda self: [*self.rows]):
            rows[key] = UNREADABLE
            with suppress(TypeError):
                row = bank.ask(lambda self, key=key: self.rows[key])
                record = row.inner[0] if self.program.is_nested else row
                get = record.get if isinstance(record, dict) else record.__getattribute__
                rows[key] = {one.origin: random_classes.plain(get(one.name)) for one in self.program.columns}
        return rows

    def read_unchecked(self, client):
        with MemoryClient() as memory:
            for item in client.kv.list(f"replicated/{self.name}/default/rows/").items:
                memory.kv.put(item.key, item.value)
            return self.read(memory), self.read(memory)

    def write(self, client, keys):
        for key in keys:
            with suppress(TypeError, ValueError):
                row = {key: self.program.row(self.module)}
                self.module.Bank.on(client).do(lambda self, row=row: self.rows.update(row))


def differs(before, after):
    """Whether a row that can still be read has another value in a field that both releases have."""
    pairs = ((row, after[key]) for key, row in before.items() if UNREADABLE not in (row, after[key]))
    return any(old[name] != new[name] for old, new in pairs for name in old.keys() & new)


def has_lost(before, after):
    return any(after[key] == UNREADABLE != row for key, row in before.items())


def has_new_flag(old, new):
    pairs = zip(old.columns, new.columns, strict=False)
    return any(one.type == "Flag" and len(other.members) > len(one.members) for one, other in pairs)


def delete_unreadable(client, name, rows):
    for key in (key for key, row in rows.items() if row == UNREADABLE):
        client.kv.delete(f"replicated/{name}/default/rows/{key:020}")


def outcomes(seed, client):
    rng, name = Random(seed), uuid4().hex
    program = random_classes.Program(rng, [*KINDS][seed % len(KINDS)])
    old = Release(program, name)
    old.write(client, range(20))
    have_run = {old.program.source}
    for step in range(1, 7):
        program.kind, program.columns = old.program.kind, [replace(one) for one in old.program.columns]
        while (change := rng.choice(CHANGES))(program, rng.choice(program.columns)) is None:
            pass
        before, new = old.read(client), Release(program, name)
        unchecked, again = new.read_unchecked(client)
        is_harmful = differs(before, unchecked) or has_lost(before, unchecked) or unchecked != again
        try:
            after = new.read(client)
        except HarmfulChange as error:
            if not is_harmful:
                print(f"seed {seed}, {change.__name__}: {error}")
            yield "harmful and refused" if is_harmful else "HARMLESS BUT REFUSED"
            continue
        if new.program.source in have_run:  # The change has undone an earlier one.
            yield "MISREAD AFTER A ROLLBACK" if differs(before, after) else "rolled back"
            delete_unreadable(client, name, after)
        else:
            if is_harmful:
                print(f"seed {seed}, {change.__name__}: {old.program.source} {new.program.source}")
            yield "HARMFUL BUT SERVED" if is_harmful else "harmless and served"
        have_run.add(new.program.source)
        assert is_harmful or after == unchecked
        new.write(client, range(20 * step, 20 * step + 20))
        if rng.random() < 0.4:
            written, old = new.read(client), Release(old.program, name)
            back = old.read(client)
            if has_new_flag(old.program, new.program):
                yield NEW_FLAG
                written = {}
            if is_misread := differs(written, back) or differs(before, back):
                print(f"seed {seed}, rollback of {change.__name__}: {old.program.source} {new.program.source}")
            yield "MISREAD AFTER A ROLLBACK" if is_misread else "rolled back"
            delete_unreadable(client, name, back)
        else:
            old = new


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(16), marks=pytest.mark.slow, id="few"),
        pytest.param(range(16, 100), marks=pytest.mark.long, id="many"),
    ],
)
@pytest.mark.usefixtures("unchecked")
def test_each_read_is_right_or_refused_and_no_harmless_change_is_refused(client, seeds):
    counts = Counter(one for seed in seeds for one in outcomes(seed, client))
    print(dict(counts))
    assert counts.keys() - {NEW_FLAG} == {"harmful and refused", "harmless and served", "rolled back"}
