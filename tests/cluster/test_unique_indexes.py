"""Real servers keep a unique index unique against every writer, and one command drops it."""

from dataclasses import dataclass

import pytest

from quorate import Duplicate, Replicated, SyncClient, Table, command, query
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
        marks = [key for key in server.state() if key.endswith(".unique")]
        for mark in marks:
            assert server.cli("kv", "delete", mark).code == 0
        Old.on(client).sign_up("bob", "ann@x")
        for mark in marks:
            server.put(mark, "")
        wait_until("health names the rows", lambda: "users/ann' and 'replicated/site" in server.cli("health").out)
        assert server.cli("backup", backup).code == 0

        New.on(client).sign_up("bob", "bob@x")
        wait_until("health is quiet", lambda: "unique index" not in server.cli("health").out)
        restored = run("restore", backup, "--force", "--address", server.address, "--key", str(tenant))
        assert restored.code == 0, restored
        assert New.on(client).emails() == {"ann": "ann@x", "bob": "ann@x"}
        with pytest.raises(Duplicate):
            Old.on(client).sign_up("eve", "ann@x")
