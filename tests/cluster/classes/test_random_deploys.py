"""Random changes of a class are deployed. Some are rolled back, and some meet a restore of older rows.

The oracle reads a copy of the rows in memory, where nothing is refused. Each release also goes through `check_shape`,
which must have given the id of each refusal. `pytest -m '' -s` prints the counts.
"""

import re
from ast import literal_eval
from collections import Counter
from contextlib import suppress
from random import Random
from uuid import uuid4

import pytest

from quorate import HarmfulChange, SyncClient, change_rows
from quorate.testing import MemoryClient, Servers, check_shape
from tests.support.command import typed
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated import random_classes as classes
from tests.unit.quorate.replicated.releases import KINDS, with_source

pytestmark = pytest.mark.cluster

CHANGES = [*classes.CHANGES, classes.change_key, classes.remove_field, classes.add_field]
CHANGES += [classes.change_spelling, classes.change_default_and_spelling, *[classes.reuse_name] * 2] * 2
CHANGES += [classes.edit_constant, classes.add_filled_field, *[classes.edit_filler] * 2] * 3
UNREADABLE = "unreadable"
UNUSED = "Annotated[Any, 'unused']"


@pytest.fixture(scope="module")
def server():
    with Servers() as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        yield client, servers.addresses[0]


class Release:
    """A new class stands for a new process."""

    def __init__(self, program, name):
        self.program, self.name = program.copy(), name
        self.module = with_source(self.program.load(name))
        self.prefix = f"replicated/{name}/default/rows/"
        self.shape_file = b""

    def refusal(self, client):
        try:
            self.module.Bank.on(client).ask(lambda self: len(self.rows))
        except HarmfulChange as error:
            return str(error)
        return ""

    def read(self, client):
        """By stored key, the key that each row is read with, and its values by the first names of their fields."""
        rows = {}
        with MemoryClient() as memory:
            bank = self.module.Bank.on(memory)
            for item in client.kv.list(self.prefix).items:
                memory.kv.put(item.key, item.value)
                rows[item.key] = UNREADABLE
                with suppress(TypeError, ValueError):
                    rows[item.key] = bank.ask(self._only_row)
                memory.kv.delete(item.key)
        return rows

    def _only_row(self, bank):
        ((key, row),) = bank.rows.items()
        record = row.inner[0] if self.program.is_nested else row
        get = record.get if isinstance(record, dict) else record.__getattribute__
        values = {column.origin: classes.plain(get(column.name)) for column in self.program.columns}
        for column in self.program.columns:
            if column.is_indexed and not bank.rows.by(column.name).count(get(column.name)):
                values[column.origin] = "missed by its index"
        return values | {"key": str(key) if self.program.key in ("str", "UUID") else int(key)}

    def write(self, client, numbers):
        for number in numbers:
            with suppress(TypeError, ValueError):
                key = self.module.Key.ONE if self.program.key == "Key" else classes.KEYS[self.program.key](number)
                row = {key: self.program.row(self.module)}
                self.module.Bank.on(client).do(lambda self, row=row: self.rows.update(row))

    def reported(self, last, file):
        """The ids that `check_shape` gives after the last release."""
        file.unlink(missing_ok=True)
        if last:
            file.write_bytes(last.shape_file)
        ids = []
        try:
            check_shape(self.module.Bank, file)
        except AssertionError as error:
            ids = re.findall(r'pass accept=\["(.+?)"\]', str(error))
            check_shape(self.module.Bank, file, accept=ids)
        self.shape_file = file.read_bytes()
        return {*ids}


def unstored_value(column):
    """What a row reads if it lacks the field: the default, or what the record's code fills in for it."""
    default = literal_eval(column.default)
    return default or int(column.rule.removeprefix("V or")) if column.rule.startswith("V or") else default


def harmed_keys(old, new, client):
    """The rows that a new release loses, or reads with other values. A new field must read its default."""
    before, after, again = old.read(client), new.read(client), new.read(client)
    defaults = {
        column.origin: unstored_value(column)
        for column in new.program.columns
        if column.default not in ("", "uuid4", "None")
    }
    if new.program.kind == "typed dict":
        defaults = dict.fromkeys(defaults)
    harmed = []
    for key, row in before.items():
        if row != UNREADABLE:
            expected = defaults | row
            is_unstable = after[key] == UNREADABLE or after[key] != again[key]
            if is_unstable or any(expected.get(name, value) != value for name, value in after[key].items()):
                harmed.append(key)
    return harmed


class Story:
    """The releases of one seed. Each step yields its outcomes, and those in capitals are faults."""

    def __init__(self, seed, client, address, folder):
        self.seed, self.client, self.address, self.folder = seed, client, address, folder
        self.rng, self.name = Random(seed), uuid4().hex
        self.live = Release(classes.Program(self.rng, [*KINDS][seed % len(KINDS)]), self.name)
        self.live.reported(None, folder / "shape.json")
        while not client.kv.list(self.live.prefix).items:
            self.live.write(client, range(8))
        wait_until("the class is recorded", lambda: client.kv.get(f"replicated/~shape.{self.name}"))
        self.sources = [self.live.program.source]
        self.has_rolled_back = False

    def run(self, *words):
        assert (done := typed(*map(str, words), "--address", self.address)).code == 0, done

    def delete(self, keys):
        for key in keys:
            self.client.kv.delete(key)

    def store_all_fields(self):
        bank = self.live.module.Bank
        change_rows(bank.on(self.client), bank.rows, name=None)

    def show(self, outcome, new, detail=""):
        old_source, new_source = (release.program.source.removeprefix(classes.HEAD) for release in (self.live, new))
        print(f"seed {self.seed}, {new.program.kind}: {outcome} {detail}\n{old_source}\n{new_source}")
        return outcome

    def step(self, number):
        program = self.live.program.copy()
        program.accepted = []
        while self.rng.choice(CHANGES)(program, self.rng.choice(program.columns)) is None:
            pass
        new = Release(program, self.name)
        if new.program.source in self.sources:
            return  # This would be a restart or a rollback.
        reported, harmed = new.reported(self.live, self.folder / "shape.json"), harmed_keys(self.live, new, self.client)
        refusal = new.refusal(self.client)
        yield from self.judge(new, harmed, refusal, reported)
        if refusal and refusal.count("\n- ") == refusal.count("a second service") and "is new" not in refusal:
            program.accepted = re.findall(r'this, add accept=\["(.+?)"\]', refusal)  # It only removes a field.
            new, shape_file = Release(program, self.name), new.shape_file
            new.shape_file, refusal = shape_file, new.refusal(self.client)
            yield self.show("REFUSED ALTHOUGH ACCEPTED", new, refusal) if refusal else "removed with accept="
        if "at this position of the array" in refusal:
            program.columns.insert(-1, classes.Column(f"f{next(program.names)}", "bool", UNUSED, default="None"))
            program.accepted = re.findall(r'left values here.*this, add accept=\["(.+?)"\]', refusal)
            new = Release(program, self.name)
            new.reported(self.live, self.folder / "shape.json")
            harmed, refusal = harmed_keys(self.live, new, self.client), new.refusal(self.client)
            yield self.show("NOT CURED", new, refusal) if harmed or refusal else "cured by an unused position"
        if not harmed and "the code that fills it in has changed" in refusal:
            self.store_all_fields()
            new, shape_file = Release(program, self.name), new.shape_file  # The refused one would wait for a recheck.
            new.shape_file, refusal = shape_file, new.refusal(self.client)
            yield self.show("NOT CURED", new, refusal) if "fills it in" in refusal else "cured by change_rows"
        if "the field is gone" in refusal or (refusal and not harmed):
            return
        if refusal:
            yield from self.repair(new, harmed, refusal)
        else:
            self.sources.append(new.program.source)
            new.write(self.client, range(8 * number, 8 * number + 8))
            if self.rng.random() < 0.3:
                yield from self.roll_back(new)
            else:
                self.live = new

    def judge(self, new, harmed, refusal, reported):
        ids = {*re.findall(r'this, add accept=\["(.+?)"\]', refusal)}
        if harmed:
            yield "harmful and refused" if refusal else self.show("MISREAD", new, harmed[0])
        elif not refusal:
            yield "harmless and served"
        elif refusal.count("the field is gone") == len(ids):
            yield "harmless, but asked what became of a field"
        elif refusal.count("the code that fills it in has changed") == len(ids):
            yield "harmless, but rows lack a field whose code was edited"
        else:
            yield self.show("FALSELY REFUSED", new, refusal)
        if refusal and ids <= reported:
            yield "refused with the ids of check_shape"
        elif refusal:
            # The file knows nothing of the rows that a release wrote before it was rolled back.
            outcome = "refused for a rolled-back release" if self.has_rolled_back else "OTHER IDS"
            yield self.show(outcome, new, f"{reported}\n{refusal}")

    def repair(self, refused, harmed, advice):
        """The release serves once the harmed rows are gone, and stops serving when a restore brings them back."""
        restores = self.rng.random() < 0.25
        if restores:
            self.run("backup", backup := self.folder / f"{uuid4()}.backup")
        self.delete(harmed)
        if "the code that fills it in has changed" in advice:  # Any edit of that code counts, even for another field.
            self.store_all_fields()
        new = Release(refused.program, self.name)
        new.shape_file = refused.shape_file
        refusal = new.refusal(self.client)
        if f'"{new.program.columns[-1].name}_2"' in refusal:
            # An old value happens to equal the new default. For the store, a new name is the advised `stored_as=`.
            refused.program.columns[-1].name += "_2"
            new, restores = Release(refused.program, self.name), False
            new.reported(self.live, self.folder / "shape.json")
            refusal = new.refusal(self.client)
            yield "needed another stored name"
        if refusal:
            yield self.show("REFUSED AFTER THE REPAIR", new, refusal)
        elif restores:
            self.run("restore", backup, "--replace")
            yield "refused after a restore" if new.refusal(self.client) else self.show("MISREAD AFTER A RESTORE", new)
            if refusal := self.live.refusal(self.client):
                yield self.show("FALSELY REFUSED AFTER A RESTORE", new, refusal)
        else:
            yield "served after the repair"
            self.sources.append(new.program.source)
            self.live = new
            new.write(self.client, range(100, 108))

    def roll_back(self, new):
        """The old release cannot know a new type, member or validator, so the rows that use those are removed."""
        old, self.has_rolled_back = Release(self.live.program, self.name), True
        refusal = old.refusal(self.client)
        yield self.show("ROLLBACK REFUSED", new, refusal) if refusal else "rolled back"
        written, back = new.read(self.client), old.read(self.client)
        for key, row in back.items():
            if UNREADABLE in (row, written[key]) or any(written[key].get(name, it) != it for name, it in row.items()):
                self.delete([key])
        # A field of the release that was rolled back is meant to come back with its values.
        taken = {column.name for column in new.program.columns}
        old.program.free_names = tuple(name for name in old.program.free_names if name not in taken)
        old.shape_file, self.live = self.live.shape_file, old


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(8), marks=pytest.mark.slow, id="few"),
        pytest.param(range(8, 100), marks=pytest.mark.long, id="many"),
    ],
)
@pytest.mark.usefixtures("unchecked")
def test_each_read_is_right_or_refused_and_no_harmless_change_is_refused(server, tmp_path, monkeypatch, seeds):
    monkeypatch.delenv("CI", raising=False)
    counts = Counter()
    for seed in seeds:
        story = Story(seed, *server, tmp_path)
        counts.update(outcome for number in range(1, 9) for outcome in story.step(number))
        story.delete(item.key for item in story.client.kv.list("replicated/").items)
    print(dict(counts))
    assert not [outcome for outcome in counts if outcome.isupper()]
    assert {"harmful and refused", "harmless and served", "rolled back", "refused after a restore"} <= counts.keys()
