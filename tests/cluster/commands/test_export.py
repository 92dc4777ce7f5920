"""`export` and `import` on real servers."""

import json
import subprocess
import time
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

import pytest
from pydantic import BaseModel, Field

from commands.backups.backup_source import ProgressLine
from commands.exports.import_client import ImportClient
from commands.exports.lines import line_of, rows_in
from commands.exports.rows import ExportRow
from quorate import (
    Compacted,
    Duplicate,
    Queue,
    Replicated,
    SyncClient,
    Table,
    change_rows,
    command,
    delete_instance,
    query,
)
from quorate.testing import Servers
from storage.backup.chain import moment_text
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.etcd_protocol import CompactionRequest
from storage.kv.messages.layout import is_rule, is_unique_flag
from storage.kv.messages.protocol import VALUE_BYTES_MAX, encode
from tests.cluster.harness import generate
from tests.support.command import typed
from tests.support.exports import AWKWARD, jq, sql
from tests.support.pages import changed, commands
from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SHOP = "replicated/shop/default/"


@dataclass
class User:
    email: str | None
    team: str = "red"


class Point(NamedTuple):
    x: int
    y: int


class Shop(Replicated, name="shop"):
    users: Table[int, User] = Table(unique=["email"], index=["team"])
    notes: Table[str, str]
    points: Table[str, Point]
    mail: Queue[str]

    @command
    def change(self, how):
        return how(self)

    @query
    def emails(self):
        return {key: user.email for key, user in self.users.by("team").find("red")}


def set_emails(shop, emails):
    shop.change(lambda it: it.users.update({key: User(email) for key, email in emails.items()}))


def attempt(server, *words, key=None):
    key = key or server.key
    return typed(*map(str, words), "--address", server.address, "--format=json", *([f"--key={key}"] if key else []))


def counts(server, *words, key=None):
    done = attempt(server, *words, key=key)
    assert done.code == bool(done.json.get("taken")), done
    return {name: count for name, count in done.json.items() if count and type(count) is int}


def rows_of(file):
    with file.open("rb") as lines:
        return {line.row.key: line.row for line in rows_in(lines)}


def started(cluster, *options, program=None):
    server = cluster.add(*options)
    server.program = program or server.program
    server.start()
    server.wait_status("it has indexes", lambda status: status["level"] >= 4)
    server.wait_ready()
    return server


def connected(server):
    return SyncClient(server.address, key=server.key, timeout_s=DEADLINE_S)


def limited(cluster, role, *prefixes):
    path = cluster.folder / f"{role}{len(''.join(prefixes))}.key"
    return generate(path, "--client-of", str(cluster.key), "--role", role, *(f"--prefix={one}" for one in prefixes))


@pytest.fixture
def file(tmp_path):
    return tmp_path / "rows.jsonl"


@pytest.fixture
def server(cluster, request):
    return started(cluster, program=request.getfixturevalue("previous") if getattr(request, "param", "") else None)


@pytest.fixture
def client(server):
    with connected(server) as client:
        yield client


@pytest.fixture
def shop(client):
    shop = Shop.on(client)
    set_emails(shop, {1: "ann", 2: "bob", 3: None, 4: None})
    wait_until("the shape is stored", lambda: client.kv.get("replicated/~shape.shop"))
    shop.emails()
    return shop


def makes_unique(key):
    return is_unique_flag(key) or is_rule(key)


def forget_uniqueness(server, client):
    """As in a new cluster that no program has used yet."""
    for key in filter(makes_unique, server.state()):
        client.kv.delete(key)


@pytest.mark.parametrize("server", ["", "previous"], indirect=True)
def test_an_empty_store_gets_all_back_but_locks(server, client, shop, file):
    client.kv.put_many({f"odd/\0\ufffdxff{at}/": value for at, value in enumerate(AWKWARD)})
    client.kv.put("large", b"\xff" * VALUE_BYTES_MAX)
    whole = server.state().keys()
    before = {key: value for key, (value, _) in server.state().items() if not makes_unique(key)}
    with client.lock("door", ttl_s=600):
        assert counts(server, "export", file)["leased"] == 1
    for key in whole:
        client.kv.delete(key)
    file.write_bytes(jq(file.read_bytes(), "."))
    assert counts(server, "import", file, "--dry-run") == {"added": len(AWKWARD) + 5}
    assert server.state() == {}
    assert counts(server, "import", file) == {"added": len(AWKWARD) + 5}
    after = server.state()
    assert {key: value for key, (value, _) in after.items()} == before
    assert counts(server, "import", file, "--overwrite") == {"unchanged": len(AWKWARD) + 5}
    assert server.state() == after
    assert shop.emails() == {1: "ann", 2: "bob", 3: None, 4: None}
    with pytest.raises(Duplicate):
        set_emails(shop, {9: "ann"})


@pytest.mark.usefixtures("unchecked")
def test_one_table_is_undone_while_a_call_and_a_watch_run(server, shop, file):
    shop.change(lambda it: it.notes.update(a="old"))
    counts(server, "export", file)
    shop.change(lambda it: (it.users.pop(1), it.notes.pop("a")))
    set_emails(shop, {2: "robert", 5: "eve"})
    answers, reports = iter(shop.emails.watch()), []
    assert 1 not in next(answers)

    def count_users(it):
        it.notes["count"] = str(len(it.users))
        reports[:] = reports or [server.cli("import", str(file), "--prefix", SHOP + "users/").out]

    shop.change(count_users)
    assert reports == ["1 row added, 2 already there, 1 kept with another value (see --overwrite)\n"]
    assert shop.change(lambda it: dict(it.notes)) == {"count": "5"}
    assert next(answers) == {1: "ann", 2: "robert", 3: None, 4: None, 5: "eve"}
    assert counts(server, "import", file, "--overwrite") == {"added": 1, "overwritten": 1, "unchanged": 3}
    assert shop.emails()[2] == "bob"


def test_writes_just_before_a_commit_keep_their_row_and_their_unique_value(server, shop, file, monkeypatch):
    counts(server, "export", file, "--prefix", SHOP + "users/")
    shop.change(lambda it: it.users.clear())
    rivals, commit = [{9: "ann"}, {2: "newer"}], ImportClient.commit

    def late(store, made):
        if rivals:
            set_emails(shop, rivals.pop())
        return commit(store, made)

    monkeypatch.setattr(ImportClient, "commit", late)
    done = attempt(server, "import", file)
    assert (
        f"skipped {SHOP}users/{1:020}, because {SHOP}users/{9:020} already has the same value of users.email\n"
        in done.err
    )
    assert shop.emails() == {2: "newer", 3: None, 4: None, 9: "ann"}


def test_values_are_swapped_back_across_batches_as_the_dry_run_says(server, shop, file):
    emails = {n: f"u{n}" for n in range(1_200)}
    set_emails(shop, emails)
    counts(server, "export", file)
    set_emails(shop, {n: f"u{1_199 - n}" for n in emails})
    twins = [ExportRow(f"{SHOP}users/{n:020}", b'{"email":"twin"}') for n in (2_000, 2_001)]
    file.write_bytes(file.read_bytes() + b"".join(map(line_of, twins)))
    for how in (["--dry-run"], []):
        assert counts(server, "import", file, "--overwrite", *how) == {"overwritten": 1_200, "added": 1, "taken": 1}
    assert shop.emails() == emails | {2_000: "twin"}


def test_a_row_is_skipped_if_one_of_its_two_unique_values_is_taken(server, client, file):
    class Club(Shop, name="club"):
        users: Table[int, User] = Table(unique=["email", "team"])

    club = Club.on(client)
    club.change(lambda it: it.users.update({1: User("ann", "red"), 2: User("bob", "blue")}))
    counts(server, "export", file)
    club.change(lambda it: (it.users.clear(), it.users.update({9: User("ann", "green")})))
    for how in (["--dry-run"], []):
        assert counts(server, "import", file, *how) == {"added": 1, "taken": 1}
    assert club.change(lambda it: [*it.users]) == [2, 9]


def test_shifted_unique_values_are_put_back_in_two_passes(server, shop, file, monkeypatch):
    set_emails(shop, emails := {n: f"u{n}" for n in range(200)})
    counts(server, "export", file)
    set_emails(shop, {n: f"u{n - 1}" for n in emails})
    asked, deadlines = [], ImportClient.deadlines
    monkeypatch.setattr("commands.exports.importer._BATCH_ROWS", 10)
    monkeypatch.setattr(ImportClient, "deadlines", lambda store, keys: asked.extend(keys) or deadlines(store, keys))
    assert counts(server, "import", file, "--overwrite") == {"overwritten": 200}
    assert shop.emails() == emails
    assert len(asked) < 3 * len(emails)


def test_a_table_with_several_indexes_is_imported_in_smaller_commits(server, shop, file, monkeypatch):
    set_emails(shop, emails := {n: f"u{n}" for n in range(600)})
    shop.emails()
    counts(server, "export", file)
    set_emails(shop, {n: f"other{n}" for n in emails})
    sizes, commit = [], ImportClient.commit
    monkeypatch.setattr(ImportClient, "commit", lambda store, one: sizes.append(len(one.writes)) or commit(store, one))
    assert counts(server, "import", file, "--overwrite") == {"overwritten": 600}
    assert shop.emails() == emails
    assert max(sizes) == 250


def test_the_shape_tells_unique_from_plain_also_in_a_deleted_instance(server, shop, file):
    delete_instance(shop)
    for number, email, fate in [(1, b"ann", "added"), (2, b"bob", "added"), (3, b"ann", "taken")]:
        file.write_bytes(line_of(ExportRow(f"{SHOP}users/{number:020}", b'{"email":"%s","team":"red"}' % email)))
        assert counts(server, "import", file) == {fate: 1}
        assert (number in shop.emails()) == (fate == "added")


def test_without_a_shape_an_index_is_unique_unless_rows_share_a_value(server, client, shop, file):
    counts(server, "export", file, "--prefix", SHOP + "users/")
    shop.change(lambda it: it.users.clear())
    set_emails(shop, {9: "ann"})
    client.kv.delete("replicated/~shape.shop")
    done = attempt(server, "import", file)
    assert (done.json["added"], done.json["taken"], "add --not-unique users.email" in done.err) == (3, 1, True)
    assert "quorate index drop" in attempt(server, "import", file, "--not-unique", "users.email").err
    forget_uniqueness(server, client)
    assert counts(server, "import", file, "--not-unique", "users.email") == {"added": 1, "unchanged": 3}


def test_jobs_come_on_request_and_without_their_claims(server, client, shop, file):
    shop.change(lambda it: [it.mail.append("claimed"), it.mail.append("ready"), it.mail.append("late", delay_s=9_999)])
    shop.change(lambda it: it.notes.update({"0" * 24: "its key looks like a job's"}))
    client.propose(encode(Claim(SHOP + "mail/", 600_000, ["token"])))
    counts(server, "export", file)
    counts(server, "export", database := file.with_suffix(".sqlite"))
    assert dict(sql(database, "SELECT _value, _state FROM shop_mail"))["late"] == "delayed"
    delete_instance(shop)
    assert counts(server, "import", file) == {"added": 5, "jobs": 3}
    assert counts(server, "import", file, "--jobs") == {"added": 3, "unchanged": 5}
    assert shop.change(lambda it: list(it.mail)) == ["claimed", "ready"]
    assert [key.split("/")[5] for key in server.state() if "~queue" in key] == ["delayed"]


def test_sql_has_empty_tables_text_keys_and_fields_of_arrays_by_the_shape(server, shop, tmp_path):
    shop.change(lambda it: (it.users.clear(), it.notes.update({"0" * 20: "x"}), it.points.update(p=Point(1, 2))))
    counts(server, "export", file := tmp_path / "a.sqlite", "--prefix", SHOP)
    assert sql(file, "SELECT email, team FROM shop_users") == []
    assert sql(file, "SELECT x, y FROM shop_points") == [(1, 2)]
    assert sql(file, "SELECT _key FROM shop_notes") == [("0" * 20,)]


def test_deadlines_are_kept_by_the_clusters_clock(server, client, file, monkeypatch):
    assert counts(server, "export", file) == {}
    client.propose(encode(TimedCommit(writes={"lasting": b"1"}, expiries={"lasting": 600_000})))
    now_ms = round(time.time() * 1000)
    rows = (
        ExportRow("later", b"1", now_ms + 3_600_000),
        ExportRow("over", b"1", now_ms - 5_000),
        ExportRow("lasting", b"1"),
    )
    file.write_bytes(b"".join(map(line_of, rows)))
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_ms / 1000 + 86_400)
        assert counts(server, "import", file, "--overwrite") == {"added": 1, "overwritten": 1, "expired": 1}
    counts(server, "export", file)
    deadlines = {key: row.deadline for key, row in rows_of(file).items()}
    assert deadlines == {"lasting": 0, "later": pytest.approx(rows[0].deadline, abs=time.time() * 1000 - now_ms)}


def test_a_bad_last_line_stops_all_writes(server):
    good = b"".join(line_of(ExportRow(f"k{n}", b"1")) for n in range(2_000))
    for bad in (b'{"key":', line_of(ExportRow("k0", b"2"))):
        assert "stdin, line 2001" in server.cli("import", "-", stdin=good + bad).error
    assert server.state() == {}


def test_limited_keys_are_obeyed(cluster, file, tmp_path):
    cluster.key = generate(tmp_path / "cluster.key")
    server = started(cluster)
    reader, writer = limited(cluster, "read", SHOP), limited(cluster, "write", SHOP)
    with connected(server) as client:
        set_emails(shop := Shop.on(client), {1: "ann", 2: "bob"})
        client.kv.put("secret", "1")
        client.kv.put(SHOP + "leased", "1", lease=client.kv.grant(600))
        assert counts(server, "export", file, key=reader)["rows"] == 2
        assert "not 'secret'" in attempt(server, "export", file, "--prefix=secret", key=reader).error
        counts(server, "export", file)
        delete_instance(shop)
        set_emails(shop, {9: "ann"})
        assert "not 'secret'" in attempt(server, "import", file, key=writer).error
        own, other = (f"replicated/shop/{'tenant' * 20}/{field}/" for field in ("users", "notes"))
        refusal = attempt(server, "export", file, "--prefix", other, key=limited(cluster, "read", own)).error
        assert f"begin with '{own}', not '{other}'" in refusal
        line = "import", file, "--prefix", SHOP
        assert "may read, not write" in attempt(server, *line, key=reader).error
        assert (
            "may not read the indexes" in attempt(server, *line, key=limited(cluster, "write", SHOP + "users/")).error
        )
        assert counts(server, *line, "--dry-run", key=reader) == {"added": 1, "taken": 1}
        assert counts(server, *line, key=writer) == {"added": 1, "taken": 1}


@pytest.mark.parametrize("is_limited", [False, True])
def test_an_export_has_one_revision_when_history_ends_and_the_leader_dies(cluster, file, monkeypatch, is_limited):
    cluster.key = generate(file.with_name("cluster.key"))
    leader = cluster.form().leader()
    leader.wait_status("it has deadlines", lambda status: status["level"] >= 4)
    keys, values = [*(f"a/{n}" for n in range(4_200)), "b/last"], {}
    key = limited(cluster, "read", "a/", "b/") if is_limited else None
    with connected(cluster.followers()[0]) as client:

        def rewrite():
            value = b"%d" % len(values)
            client.propose(encode(TimedCommit(writes=dict.fromkeys(keys, value), expiries={"b/last": 3_600_000})))
            values[revision := client.kv.list(limit=1).revision] = value
            client.propose(encode(CompactionRequest(revision)))

        def after_page(progress, *_):
            assert not file.exists()
            if progress._verb == "read":
                rewrite()
                rewrite()
                if leader.is_running:
                    leader.kill()

        rewrite()
        monkeypatch.setattr(ProgressLine, "show", after_page)
        revision = counts(leader, "export", file, "--prefix=a/", "--prefix=b/", key=key)["revision"]
        with pytest.raises(Compacted):
            client.kv.get("b/last", revision=revision)
    assert {key: row.value for key, row in rows_of(file).items()} == dict.fromkeys(keys, values[revision])
    assert rows_of(file)["b/last"].deadline


def test_an_import_outlasts_its_leader(cluster, file, monkeypatch):
    leader = cluster.form().leader()
    leader.wait_status("it has deadlines", lambda status: status["level"] >= 4)
    file.write_bytes(b"".join(line_of(ExportRow(f"k{n}", b"1")) for n in range(2_000)))
    monkeypatch.setattr(
        ProgressLine, "show", lambda it, keys, _: (it._verb, keys) == ("imported", 500) and leader.kill()
    )
    assert counts(leader, "import", file) == {"added": 2_000}
    assert (len(cluster.same_state()), leader.is_running) == (2_000, False)


def shipped(server):
    wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])
    now = time.time()
    wait_until("the moment, which is rounded up, is over", lambda: time.time() > now + 0.001)
    return moment_text(now)


def test_encrypted_backups_are_read_at_a_time_without_a_server(cluster, tmp_path):
    (target := tmp_path / "backups").mkdir()
    key = "--backup-key", str(generate(tmp_path / "backup.key"))
    server = started(cluster, "--backup-to", str(target), *key)
    server.put("seat", "1")
    before = shipped(server)
    server.put("seat", "2")
    shipped(server)
    server.kill()
    line = "export", "-", "--from", str(target)
    assert [json.loads(typed(*line, *key, *at).out)["value"] for at in (["--at", before], [])] == [1, 2]
    assert "key" in typed(*line).error


def test_deleted_rows_come_back_across_a_restore_and_the_deletion_of_their_instance(cluster, tmp_path, file):
    (target := tmp_path / "backups").mkdir()
    key = "--backup-key", str(generate(tmp_path / "backup.key"))
    server = started(cluster, "--backup-to", str(target), *key)
    many = {n: f"u{n}" for n in range(10, 5_000)}
    with connected(server) as client:
        shop = Shop.on(client)

        def step(how):
            shop.change(how)
            return shipped(server)

        for half in (0, 1):
            set_emails(shop, dict([*many.items()][half::2]))
        set_emails(shop, {1: "withdrawn", 2: "draft"})
        step(lambda it: it.mail.append("job"))
        since = step(lambda it: it.users.pop(1))
        step(lambda it: it.users.update({2: User("edited")}))
        middle = step(lambda it: it.users.pop(2))
        step(lambda it: it.users.update({3: User("dropped by the restore")}))
        counts(server, "restore", target, "--at", middle, "--replace", *key)
        step(lambda it: it.users.update({4: User("added")}))
        line = "export", file, "--from", target, "--deleted-since", since, *key
        assert counts(server, *line)["rows"] == 2
        delete_instance(shop)
        shipped(server)
        assert counts(server, *line, "--at", middle)["rows"] == 1
        assert attempt(server, *line).err.count("warning") == 1
        assert counts(server, "import", file, "--jobs") == {"added": len(many) + 3}
        assert shop.emails() == many | {2: "edited", 3: "dropped by the restore", 4: "added"}


def test_the_pages_undo_ask_and_erase(cluster, tmp_path):
    (target := tmp_path / "backups").mkdir()
    server, terminal = started(cluster, "--backup-to", str(target)), Terminal(tmp_path / "home", cluster)
    emails = {1: "ann@example.com", 2: "bob", 3: None, 4: None}
    with connected(server) as client:
        set_emails(shop := Shop.on(client), emails)
        ours = {"s3://acme/shop": str(target), "2026-03-01 14:05 UTC": shipped(server)}
        shop.change(lambda it: it.users.clear())
        set_emails(shop, {2: "wrong"})
        shipped(server)
        terminal.type(*(changed(line, ours) for line in commands("docs/operations/restore.md#Undo a mistake")))
        assert shop.emails() == emails
        sql = commands("docs/operations/export.md#Query with SQL, or leave Quorate")
        assert terminal.type(*sql[:2]).strip() == "red|4"
        terminal.type(*sql[2:])
        assert "default,2,bob,red" in (terminal.folder / "users.csv").read_text()
        search, delete, compact = commands("docs/operations/erase.md")
        assert delete.split()[-1] in terminal.type(search)
        terminal.type(delete, compact)
        assert "ann@" not in server.cli("export", "-").out


@pytest.mark.parametrize("bulk_rows", [2, 10_000])
def test_parents_return_first_in_every_instance(server, client, file, monkeypatch, bulk_rows):
    monkeypatch.setattr("commands.exports.importer._BULK_ROWS", bulk_rows)
    shops = [Shop.on(client, name) for name in "ab"]
    for shop in shops:
        shop.change(lambda it: [it.users.add(User(name)) for name in "wxyz"])
        shop.change(lambda it: it.points.update(dict.fromkeys("wxyz", Point(1, 2))))
        shop.change(lambda it: it.notes.update(dict.fromkeys("wxyz", "hi")))
    counts(server, "export", file)
    for shop in shops:
        delete_instance(shop)
    assert counts(server, "import", file, "--first=users", "--first=points", "--first=users") == {"added": 24}
    users, points, notes = (
        [client.kv.get(key).revision for key in rows_of(file) if key.split("/")[3:4] == [table]]
        for table in ("users", "points", "notes")
    )
    assert max(users) < min(points) <= max(points) < min(notes)


def test_children_stay_out_until_their_parents_can_return(server, client, file):
    set_emails(shop := Shop.on(client), {1: "ann"})
    shop.change(lambda it: it.notes.update({"of 1": "hi"}))
    counts(server, "export", file)
    delete_instance(shop)
    misspelled = attempt(server, "import", file, "--first=user")
    assert (misspelled.code, "'notes', 'users'" in misspelled.err, shop.emails()) == (1, True, {})
    set_emails(shop, {2: "ann"})
    for options in ["--dry-run"], []:
        done = attempt(server, "import", file, "--first=users", *options)
        assert (done.code, done.json["taken"], done.json["added"]) == (1, 1, 0)
    set_emails(shop, {2: "other"})
    assert counts(server, "import", file, "--first=users") == {"added": 2}


def test_an_import_names_a_prefix_without_rows_and_adds_the_others(server, file):
    file.write_bytes(line_of(ExportRow(SHOP + "notes/a", b'"hi"', 0)))
    done = attempt(server, "import", file, f"--prefix={SHOP}notes/", f"--prefix={SHOP}members/")
    [warning] = [line for line in done.err.splitlines() if "no rows" in line]
    assert (done.json["added"], f"'{SHOP}members/'" in warning) == (1, True)


def test_the_bookmark_of_a_change_travels_with_the_rows_and_counts_as_none(server, client, file):
    shop = Shop.on(client)
    set_emails(shop, {1: "a", 2: "b"})
    change_rows(shop, Shop.users, name="once")
    assert counts(server, "export", file)["rows"] == 2
    client.kv.delete(SHOP + "~changes/users/once")
    assert counts(server, "import", file) == {"unchanged": 2}
    assert change_rows(shop, Shop.users, lambda *_: 1 / 0, name="once") == 2


def test_a_misspelled_key_stops_all_writes_unless_it_was_stored_so(server, client, shop, file):
    file.write_bytes(line_of(ExportRow("first", b"1")) + line_of(ExportRow(SHOP + "users/21", b'{"email":"eve"}')))
    for how in (["--dry-run"], []):
        assert f"line 2: the class cannot read {SHOP}users/21: " in attempt(server, "import", file, *how).error
    assert client.kv.get("first") is None
    client.kv.put_many(broken := {SHOP + "users/21": b'{"email":"eve"}', SHOP + "notes/a": b"7"})
    counts(server, "export", file, "--prefix", SHOP)
    delete_instance(shop)
    done = attempt(server, "import", file)
    assert all(server.get(key) == value and key in done.err for key, value in broken.items())


def test_a_wrong_value_is_refused_once_this_release_has_written(server, client, shop, file):
    file.write_bytes(line_of(ExportRow(f"{SHOP}users/{21:020}", b'{"email":7}')))
    assert "got `int` - at `$.email`" in attempt(server, "import", file).error
    (entry,) = json.loads(marked := server.get(key := "replicated/~shape.shop"))
    del entry["leeway"]
    client.kv.put(key, json.dumps([entry]))
    assert "`$.email`; the class may convert it" in attempt(server, "import", file, "--dry-run").err
    with connected(server) as upgraded:
        set_emails(Shop.on(upgraded), {9: "eve"})
        wait_until("the same entry has its leeway", lambda: json.loads(server.get(key)) == json.loads(marked))


def test_an_export_that_marks_no_unreadable_row_comes_back_whole(server, client, shop, file):
    (entry,) = json.loads(server.get(key := "replicated/~shape.shop"))
    broken = {SHOP + "notes/a": b"7", SHOP + "users/21": b'{"email":"eve"}'}
    rows = b"".join(line_of(ExportRow(*pair)) for pair in broken.items())
    marked = line_of(ExportRow(key, json.dumps([entry]).encode()))
    del entry["leeway"]
    older = line_of(ExportRow(key, json.dumps([entry]).encode()))
    for edited in (rows, rows + marked, older + rows, jq(rows + older, ".")):
        file.write_bytes(edited)
        assert "or add --unreadable" in attempt(server, "import", file).error
        assert counts(server, "import", file, "--unreadable", "--dry-run") == {"added": 2}
    file.write_bytes(rows + older)
    done = attempt(server, "import", file)
    assert all(server.get(key) == value and key in done.err for key, value in broken.items())


class Item(BaseModel):
    price: Decimal = Field(ge=0)


class Stall(Replicated, name="stall"):
    items: Table[int, Item]

    @command
    def stock(self):
        self.items[1] = Item(price=Decimal(5))


@pytest.mark.parametrize("exporter", ["this", "0.10.0"])
def test_unreadable_rows_of_a_model_come_back_unless_they_are_edits(server, client, file, previous, level_9, exporter):
    def run_release(program, verb):
        line = [*program, verb, str(file), "--address", server.address]
        subprocess.run(line, check=True, capture_output=True, timeout=DEADLINE_S)

    stall = Stall.on(client)
    stall.stock()
    wait_until("the shape is stored", lambda: client.kv.get("replicated/~shape.stall"))
    items = "replicated/stall/default/items/"
    client.kv.put_many(broken := {f"{items}{2:020}": b'{"price":"19,90"}', f"{items}{3:020}": b'{"price":"-1"}'})
    if exporter == "0.10.0":
        run_release(level_9, "export")
    else:
        counts(server, "export", file)
    exported = file.read_bytes()
    delete_instance(stall)
    # An export of 0.10.0 does not show whether a wrong price is an edit, but it would have marked a missing price.
    for edit in (b'{"price":"5,00"}', b'{"price":"-5"}', b"{}") if exporter == "this" else (b"{}",):
        file.write_bytes(exported.replace(b'{"price":"5"}', edit))
        assert f"the class cannot read {items}{1:020}" in attempt(server, "import", file).error
    file.write_bytes(exported)
    done = attempt(server, "import", file)
    assert done.json["added"] == 3
    assert all(server.get(key) == value for key, value in broken.items())
    delete_instance(stall)
    run_release(previous, "import")
    assert all(server.get(key) == value for key, value in broken.items())


def write_users(file, emails):
    rows = (
        ExportRow(f"{SHOP}users/{n:020}", b'{"email":"%s","team":"red"}' % one.encode()) for n, one in emails.items()
    )
    file.write_bytes(b"".join(map(line_of, rows)))


def test_a_large_new_table_is_loaded_without_lookups_and_then_has_its_index(server, client, shop, file, monkeypatch):
    delete_instance(shop)
    forget_uniqueness(server, client)
    write_users(file, {n: f"u{n}" for n in range(11_000)})
    made, commit = [], ImportClient.commit
    monkeypatch.setattr(ImportClient, "commit", lambda store, one: made.append(one) or commit(store, one))
    assert counts(server, "import", file) == {"added": 11_000}
    assert not any(one.lookups or one.absent for one in made)
    (index,) = made[-1].writes
    assert ImportClient(client, None).pages([(index + "/", index + "0")], 1)[0][0]
    with pytest.raises(Duplicate):
        set_emails(shop, {-1: "u10999"})


def test_a_large_new_table_of_a_class_with_a_unique_index_is_protected_by_its_import(server, shop, file, monkeypatch):
    monkeypatch.setattr("commands.exports.importer._BULK_ROWS", 10)
    delete_instance(shop)
    write_users(file, {n: f"u{n}" for n in range(600)})
    assert counts(server, "import", file) == {"added": 600}
    assert "unique index" in server.cli("kv", "put", f"{SHOP}users/{-1}", '{"email":"u599"}').err


def test_a_bulk_load_and_a_guess_yield_to_other_writers_and_skip_only_duplicates(
    server, client, shop, file, monkeypatch
):
    for name in (
        "importer._BATCH_ROWS",
        "importer._BULK_ROWS",
        "checked_file._TEXTS_AT_ONCE",
        "bulk_load.ROWS_READ_MAX",
    ):
        monkeypatch.setattr(f"commands.exports.{name}", 10)
    emails, rivals = {n: f"u{n}" for n in range(1, 81)}, {}
    monkeypatch.setattr(ProgressLine, "show", lambda it, rows, _: it._verb == "imported" and rivals.get(rows, int)())

    def put(number, email):
        client.kv.put(f"{SHOP}users/{number:020}", json.dumps({"email": email, "team": "red"}))

    write_users(file, emails)
    for after, rival, fate in [
        (10, lambda: put(1, "u75"), "taken"),
        (30, lambda: put(0, "u75"), "taken"),
        (30, lambda: set_emails(shop, {1: "u75"}), "taken"),
        (30, lambda: (client.kv.delete(f"{SHOP}users/{1:020}"), put(75, "newer")), "kept"),
    ]:
        delete_instance(shop)
        forget_uniqueness(server, client)
        rivals = {after: rival}
        assert counts(server, "import", file) == {"added": 79, fate: 1}
        assert shop.emails().get(75) != "u75"
    delete_instance(shop)
    rivals = {}
    write_users(file, emails | {45: "u1", 75: "u2"})
    file.write_bytes(file.read_bytes() * 2)
    assert counts(server, "import", file) == {"added": 78, "taken": 2}


@pytest.mark.long
@pytest.mark.parametrize("server", ["", "previous"], indirect=True)
def test_an_import_only_raises_the_counter_of_keys(server, client, file):
    shop, counter = Shop.on(client), SHOP + ".keys/users"

    def add():
        return shop.change(lambda it: it.users.add(User(None)))

    assert [add(), add()] == [1, 2]
    assert counts(server, "export", file)["rows"] == 2
    assert [key for key in rows_of(file) if "keys/" in key] == [counter]
    delete_instance(shop)
    assert add() == 33
    assert counts(server, "import", file, "--overwrite") == {"added": 2}
    assert add() == 65
    file.write_bytes(line_of(ExportRow(counter, b"500")))
    counts(server, "import", file, "--dry-run")
    assert add() == 66
    counts(server, "import", file)
    assert add() == 501
    file.write_bytes(line_of(ExportRow(counter, b"-1")))
    assert "must be a number" in attempt(server, "import", file).err


def test_plain_fields_that_stay_behind_or_go_back_are_named(server, client, file):
    client.kv.put_many({SHOP + "last_id": "5", SHOP + "seats": "1", SHOP + "token": '"old"', SHOP + "same": "1"})
    counts(server, "export", file)
    client.kv.put_many({SHOP + "last_id": "1", SHOP + "seats": "9", SHOP + "token": '"new"'})
    advice, reason = "If you use it to generate ids, raise it to 5", "because new rows would otherwise overwrite"
    assert [line for line in attempt(server, "import", file, "--dry-run").err.splitlines() if SHOP in line] == [
        f"warning: {SHOP}last_id keeps its value 1, although the file has 5. {advice}, {reason} existing rows",
        f"warning: {SHOP}seats keeps its value 9, although the file has 1",
        f"warning: {SHOP}token keeps its value, although the file has a different value",
    ]
    assert "seats goes back from 9 to 1" in attempt(server, "import", file, "--overwrite").err


@dataclass
class Product:
    codes: list[str]
    price: Decimal


class Market(Replicated, name="market"):
    products: Table[int, Product] = Table(unique=["codes"], index=["price"], ignore_case=["codes"])

    @command
    def offer(self, key, codes, price="1"):
        self.products[key] = Product(codes, Decimal(price))

    @query
    def with_code(self, code):
        return [key for key, _ in self.products.by("codes").find(code)]

    @query
    def cheapest(self):
        return [key for key, _ in self.products.by("price").range()]


@pytest.mark.parametrize("release", ["", "previous"])
@pytest.mark.long
def test_a_limited_key_writes_and_follows_indexes_of_prices_and_lists(cluster, request, release, tmp_path):
    cluster.key = generate(tmp_path / "cluster.key")
    server = started(cluster, program=request.getfixturevalue(release) if release else None)
    with SyncClient(
        server.address, key=limited(cluster, "write", "replicated/market/"), timeout_s=DEADLINE_S
    ) as client:
        market = Market.on(client)
        market.offer(1, ["a", "b"], "10")
        answers = iter(market.with_code.watch("Z"))
        assert next(answers) == []
        market.offer(2, ["c", "z"], "9.50")
        assert next(answers) == [2]
        with pytest.raises(Duplicate):
            market.offer(3, ["d", "B"])
        wait_until("the copy has both", lambda: market.cheapest.stale().answer == [2, 1])
        market.offer(2, ["c", "e"])
        assert next(answers) == []
        wait_until("the copy follows", lambda: market.with_code.stale("E").answer == [2])


@pytest.mark.long
def test_long_lists_are_deleted_imported_and_restored(cluster, tmp_path):
    server, file, backup = started(cluster), tmp_path / "rows.jsonl", tmp_path / "backup"
    with connected(server) as client:
        market = Market.on(client)
        for key in range(25):
            market.offer(key, [f"c{key}.{at}" for at in range(1_000)])
        wait_until("the shape is stored", lambda: client.kv.get("replicated/~shape.market"))
        counts(server, "backup", backup)
        counts(server, "export", file)
        file.write_text(file.read_text().replace('"c9.0"', '"c9.0","one too many"'))
        delete_instance(market)
        market.offer(99, ["C3.500"])
        for options in (["--dry-run"], []):
            done = attempt(server, "import", file, *options)
            assert (done.json["added"], done.json["taken"]) == (24, 1)
            assert "codes has more than 1,000 items" in str(done)
        assert [market.with_code(code) for code in ("C24.999", "c3.500", "c3.0")] == [[24], [99], []]
        counts(server, "restore", backup, "--replace")
        assert market.with_code("C3.500") == [3]


def test_a_null_that_may_come_from_a_filter_overwrites_nothing(tmp_path):
    def run(*words):
        assert (done := typed(*map(str, words), "--address", servers.addresses[0])).code == 0, done

    file = tmp_path / "keys.jsonl"
    with Servers() as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        client.kv.put_many({"motd": "Hello", "none": "null"})
        run("export", file)
        client.kv.put("none", "1")
        run("import", file, "--overwrite")
        file.write_text('{"key":"motd","value":null}\n{"key":"of 0.12.0","value":null}\n')
        run("import", file, "--overwrite")
        assert [client.kv.get(key).value for key in ("motd", "none", "of 0.12.0")] == [b"Hello", b"null", b"null"]
