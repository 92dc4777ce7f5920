"""Real servers keep a unique index unique against every writer, and one command drops it."""

from dataclasses import dataclass

import pytest

from quorate import Duplicate, Replicated, SyncClient, Table, command, delete_instance, query
from storage.kv.messages.protocol import Delete
from storage.levels import LEVEL
from tests.cluster.harness import generate
from tests.support.command import run
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@dataclass
class User:
    email: str


class Old(Replicated, name="site"):
    users: Table[str, User]

    @command
    def sign_up(self, name: str, email: str) -> None:
        self.users[name] = User(email)

    @command
    def fill(self, count: int) -> None:
        self.users.update({str(number): User(f"{number}@x") for number in range(count)})

    @query
    def emails(self) -> dict[str, str]:
        return {name: user.email for name, user in self.users.items()}


class New(Old, name="site"):
    users: Table[str, User] = Table(unique=["email"])


def test_the_old_release_is_refused_until_the_index_is_dropped_from_all_tenants(cluster):
    server = cluster.form().leader()
    server.wait_status("the level has risen", lambda status: status["level"] == LEVEL)
    tenants = [f"tenant {number}" for number in range(40)]
    with SyncClient(*cluster.addresses, timeout_s=DEADLINE_S) as client:
        Old.on(client, tenants[7]).fill(600)
        for tenant in tenants:
            New.on(client, tenant).sign_up("ann", "ann@x")
    with SyncClient(*cluster.addresses, timeout_s=DEADLINE_S) as client:
        server.kill()
        server = cluster.leader()
        with pytest.raises(Duplicate, match="quorate index drop"):
            Old.on(client, tenants[7]).sign_up("bob", "ann@x")
        put = server.cli("kv", "put", "replicated/site/tenant%203/users/bob", '{"email":"ann@x"}')
        assert (put.code != 0, "unique index" in put.err) == (True, True)

        listed = server.cli("index", "list", "site", "--format", "json").json
        assert listed == [{"table": "users", "attributes": ["email"], "unique": True, "instances": 40}]
        assert "Its indexes are 'users email'" in server.cli("index", "drop", "site", "users", "mail").err
        assert server.cli("index", "drop", "site", "users", "email").out == "dropped the index from 40 instances\n"
        for tenant in tenants:
            Old.on(client, tenant).sign_up("bob", "ann@x")
        assert len(Old.on(client, tenants[7]).emails()) == 602


def test_duplicates_that_are_older_than_the_rule_stay_are_named_and_survive_a_tenants_restore(cluster, tmp_path):
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--client-of", str(cluster.key), "--role", "write", "--prefix", "replicated/site/"
    tenant, backup = generate(tmp_path / "tenant.key", *rights), str(tmp_path / "backup")
    server = cluster.add()
    server.start()
    with SyncClient(server.address, key=tenant, timeout_s=DEADLINE_S) as client:
        New.on(client).sign_up("ann", "ann@x")
        server.put("replicated/site/default/~index/~paused", "")
        Old.on(client).sign_up("bob", "ann@x")
        client.kv.delete("replicated/site/default/~index/~paused")
        wait_until("health names the rows", lambda: "users/ann' and 'replicated/site" in server.cli("health").out)
        assert server.cli("backup", backup).code == 0

        New.on(client).sign_up("bob", "bob@x")
        wait_until("health is quiet", lambda: "unique index" not in server.cli("health").out)
        restored = run("restore", backup, "--force", "--address", server.address, "--key", str(tenant))
        assert restored.code == 0, restored
        assert New.on(client).emails() == {"ann": "ann@x", "bob": "ann@x"}
        with pytest.raises(Duplicate):
            Old.on(client).sign_up("eve", "ann@x")


def names_duplicates(server, tenant):
    return f"site/{tenant}/users/ann' and 'replicated/site" in server.cli("health").out


def test_a_tenant_that_signs_up_during_a_rollback_gets_no_duplicates(cluster):
    server = cluster.form(1).leader()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        assert New.on(client, "misspelt").emails() == {}
        assert server.state() == {}
        New.on(client, "acme").sign_up("ann", "ann@x")
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        Old.on(client, "bolt").sign_up("ann", "ann@x")
        with pytest.raises(Duplicate, match="quorate index drop"):
            Old.on(client, "bolt").sign_up("bob", "ann@x")

        delete_instance(Old.on(client, "acme"))
        delete_instance(Old.on(client, "bolt"))
        assert server.cli("index", "list", "site", "--format", "json").json[0]["instances"] == 0
        assert server.cli("index", "drop", "site", "users", "email").code == 0
        for name in ("ann", "bob"):
            Old.on(client, "late").sign_up(name, "ann@x")


def test_after_an_import_the_use_of_one_tenant_protects_all(cluster, tmp_path):
    server, file = cluster.form(1).leader(), str(tmp_path / "export.jsonl")
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        New.on(client, "used").sign_up("ann", "ann@x")
        New.on(client, "idle").fill(300)
    assert server.cli("export", file).code == 0
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        client.kv.txn([], [Delete(key) for key in server.state() if "~" in key])
        for tenant in ("used", "idle"):
            delete_instance(Old.on(client, tenant))
    assert server.cli("import", file).code == 0
    assert not [key for key in server.state() if key.endswith(".unique")]

    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        New.on(client, "used").emails()
        wait_until("both have the mark", lambda: sum(key.endswith(".unique") for key in server.state()) == 2)
    assert "unique index" in server.cli("kv", "put", "replicated/site/idle/users/bob", '{"email":"7@x"}').err


def test_a_key_for_one_tenant_binds_no_other_and_restores_its_old_duplicates(cluster, tmp_path):
    cluster.key = generate(tmp_path / "cluster.key")
    keys = {
        tenant: generate(
            tmp_path / f"{tenant}.key",
            f"--client-of={cluster.key}",
            "--role=write",
            f"--prefix=replicated/site/{tenant}/",
        )
        for tenant in ("acme", "bolt")
    }
    server, backup = cluster.form(1).leader(), str(tmp_path / "backup")
    as_bolt = "--address", server.address, "--key", str(keys["bolt"])
    with SyncClient(server.address, key=keys["acme"], timeout_s=DEADLINE_S) as client:
        New.on(client, "acme").sign_up("ann", "ann@x")
    with SyncClient(server.address, key=cluster.key, timeout_s=DEADLINE_S) as client:
        for name in ("ann", "bob"):
            Old.on(client, "bolt").sign_up(name, "ann@x")
        client.kv.txn([], [Delete(key) for key in server.state() if not key.startswith("replicated/site/bolt/")])
        assert server.cli("backup", backup).code == 0
        Old.on(client, "bolt").sign_up("bob", "bob@x")
        New.on(client, "bolt").sign_up("cem", "cem@x")
        wait_until("the rule is stored", lambda: any("//~index" in key for key in server.state()))

        restored = run("restore", backup, "--force", *as_bolt)

        assert restored.code == 0, restored
        wait_until("health names the rows", lambda: names_duplicates(server, "bolt"))
        assert Old.on(client, "bolt").emails() == {"ann": "ann@x", "bob": "ann@x", "cem": "cem@x"}
        with pytest.raises(Duplicate):
            Old.on(client, "bolt").sign_up("eve", "ann@x")


def test_health_names_the_duplicates_of_a_backup_that_is_older_than_the_index(cluster, tmp_path):
    server, backup = cluster.form(1).leader(), str(tmp_path / "backup")
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        Old.on(client, "bolt").fill(300)
        for name in ("ann", "bob"):
            Old.on(client, "bolt").sign_up(name, "ann@x")
        assert server.cli("backup", backup).code == 0
        delete_instance(Old.on(client, "bolt"))
        New.on(client, "acme").sign_up("ann", "ann@x")

    assert server.cli("restore", backup, "--force").code == 0

    wait_until("health names the rows", lambda: names_duplicates(server, "bolt"))
