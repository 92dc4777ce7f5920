"""No id is given out twice, whatever an operator exports, imports and restores."""

from random import Random

import pytest

from quorate import Replicated, SyncClient, Table, command, delete_instance
from quorate.replicated.tables import new_keys
from tests.support.command import typed
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

STEPS = 60


class Site(Replicated, name="site"):
    users: Table[int, str]

    @command
    def add(self, count: int) -> list[int]:
        return [self.users.add("someone") for _ in range(count)]

    @command
    def delete_newest(self, count: int) -> None:
        for key, _ in [*self.users.range(reverse=True, limit=count)]:
            del self.users[key]


@pytest.mark.parametrize("way", ["at once", "in batches"])
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
def test_no_id_is_given_out_twice(cluster, tmp_path, monkeypatch, seed, way):
    if way == "in batches":  # as with a key file for some prefixes
        monkeypatch.setattr("commands.restore.command.restore_keys", lambda *_, **__: None)
    rng, server = Random(seed), cluster.add()
    server.start()
    server.wait_ready()
    given, files = {"ann": [], "bob": []}, {"backup": [], "export": []}

    def operate(*words):
        done = typed(*map(str, words), "--address", server.address)
        assert done.code == 0, done

    def save(kind):
        files[kind].append(file := tmp_path / f"{kind}-{len(files[kind])}.jsonl")
        operate(kind, file)

    def add(tenant):
        monkeypatch.setattr(new_keys, "_PROGRAM", rng.choice(["web", "worker"]))
        ids = Site.on(client, tenant).add(rng.choice([1, 1, 5, 40]))
        assert {*ids}.isdisjoint(given[tenant]), f"an id of {tenant} is given out again"
        given[tenant] += ids

    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        add("ann")
        save("backup")
        save("export")
        steps = [
            lambda: Site.on(client, rng.choice([*given])).delete_newest(rng.choice([1, 50])),
            lambda: delete_instance(Site.on(client, rng.choice([*given]))),
            lambda: save(rng.choice([*files])),
            lambda: save("backup"),
            lambda: operate("import", rng.choice(files["export"]), *rng.choice([(), ["--overwrite"]])),
            lambda: operate("restore", rng.choice(files["backup"]), "--replace"),
            lambda: operate("restore", rng.choice(files["backup"]), "--force"),
        ]
        for _ in range(STEPS):
            add(rng.choice([*given]))
            rng.choice(steps)()
