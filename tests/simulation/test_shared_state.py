"""No actor changes what another one reads, except as the table in tests/shared_state.md says.

The test does not inspect the runtime, the links' sockets, the node's private state, or module globals.
"""

import re

import pytest

from actors.raft.actor import RaftActor
from actors.reconciler.actor import Reconciler
from tests.simulation.life.service import until
from tests.simulation.life.story import story
from tests.support.certificates import ask, client, issue, serving
from tests.support.command import ROOT
from tests.support.sharing import NO_ACTOR, watch_sharing
from transport import keys


def listed():
    """The table: each object or field, with the actors that may change it."""
    page = (ROOT / "tests/shared_state.md").read_text()
    table = {}
    for objects, writers in re.findall(r"^\| (`.+) \| (.+) \| .+ \|$", page, re.MULTILINE):
        for name in re.findall(r"`([A-Z][\w.]+)`", objects):
            table[name] = {*re.findall(r"`(\w+)`", writers)}
            # Callbacks and subtasks have no actor's name. That will do for a whole object, but not for one field.
            if "." not in name or "the node" in writers:
                table[name].add(NO_ACTOR)
    return table


def unlisted(changes):
    table = listed()
    return {
        (path, writer)
        for path, writer in changes
        if not any(f"{path}.".startswith(f"{name}.") and writer in table[name] for name in table)
    }


@pytest.mark.slow
@story
async def test_a_cluster_shares_only_what_is_listed_from_its_start_to_its_replacement(world):
    changes, key = watch_sharing(world.patch), world.folder / "key"
    keys.save(key, keys.generate())
    await world.found(cluster_name="shop", backup_key=key)
    await world.change_leader()
    assert await until(lambda: world.bases, 60)
    old = world.servers
    for server in old:
        server.host.island, server.host.reaches_bucket = 1, False
    await world.found(cluster_name="shop", backup_key=key)
    for server in old:
        server.host.reaches_bucket = True
    assert await until(lambda: all(server.node.identity.is_sealed for server in old), 60)
    for server in world.servers:
        assert (await server.ask("health"))["ready"]
    for server in world.servers:
        server.stop()
    assert await until(lambda: all(server.exit_code == 0 for server in world.servers), 60)

    assert {("Identity.is_sealed", "raft"), ("BackupKeyring.manifests", "shipper")} <= changes
    assert not unlisted(changes)


@pytest.mark.cluster
async def test_the_ports_share_only_what_is_listed(tmp_path, monkeypatch):
    """The simulation has no HTTP and no etcd API."""
    changes = watch_sharing(monkeypatch.setattr)
    async with serving(tmp_path, issue(tmp_path), rate_limit=1000) as (_, http, etcd):
        assert (await ask(http, "/v1/kv/a?timeout=60", client(), "PUT", data=b"x"))[0] == 200
        assert (await ask(etcd, "/v3/kv/range", client(), "POST", json={"key": "YQ=="}))[0] == 200

    assert any(path.startswith("Admission.") for path, _ in changes)
    assert not unlisted(changes)


@story
async def test_a_new_shared_object_and_a_new_writer_are_found(world):
    changes, board, start = watch_sharing(world.patch), {}, RaftActor.on_start

    async def start_with_board(raft):
        raft.board = board
        await start(raft)

    def meddle(reconciler):
        reconciler.board = board
        board["turns"] = board.get("turns", 0) + 1
        world.servers[0].node.identity.level = 1

    world.patch(RaftActor, "on_start", start_with_board)
    world.patch(Reconciler, "on_turn_end", meddle)
    await world.found(1)

    assert unlisted(changes) == {("dict.turns", "reconciler"), ("Identity.level", "reconciler")}
