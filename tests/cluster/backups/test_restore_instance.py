"""One instance goes back in time on real servers, and commands take an instance by its name."""

import json
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from secrets import token_hex

import pytest

from quorate import (
    ClientError,
    Compacted,
    Duplicate,
    Queue,
    Replicated,
    SyncClient,
    Table,
    Topic,
    command,
    consume,
    delete_instance,
    list_instances,
    listen,
    query,
)
from storage.kv.messages.layout import BEING_RESTORED
from tests.support.command import run
from tests.support.going_back import PATIENTLY, founder, shipped, undo
from tests.support.pages import commands
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MULLER = "Müller GmbH"


@dataclass
class Ticket:
    title: str
    state: str = "open"


class Desk(Replicated, name="desk"):
    tickets: Table[int, Ticket] = Table(unique=["title"], index=["state"])
    mails: Queue[str]
    news: Topic[str] = Topic(keep_s=600)
    count: int = 0

    @command
    def open(self, *titles: str) -> int:
        self.count += len(titles)
        return [self.tickets.add(Ticket(title)) for title in titles][-1]

    @command
    def close(self, first: int, count: int) -> None:
        for ticket in self.tickets.get_many([*range(first, first + count)]).values():
            ticket.state = "closed"

    @command
    def tell(self, text: str, delay_s: float = 0) -> None:
        self.mails.append(text, delay_s=delay_s)
        self.news.publish(text)

    @query
    def titles(self) -> list[str]:
        return [ticket.title for _, ticket in self.tickets.by("state").find("open")]

    @query
    def ends(self) -> set[str]:
        return {next(self.tickets.range(reverse=reverse))[1].state for reverse in (False, True)}


@pytest.fixture
def target(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


@pytest.fixture
def server(cluster, target):
    server = founder(cluster, target)
    server.wait_ready()
    return server


@pytest.fixture
def client(server):
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        yield client


@pytest.fixture
def restore(server, target):
    def restore(at, instance="desk/acme", *options):
        return server.cli("restore", str(target), "--at", at, "--replace", "--instance", instance, *options, *PATIENTLY)

    return restore


def test_one_tenant_goes_back_and_forth_as_the_manual_says(server, client, target):
    acme, other = Desk.on(client, "acme"), Desk.on(client, "other")
    acme.open("printer")
    before = shipped(server)
    later = acme.open("mistake")
    other.open("kept")
    revision = client.kv.list(limit=1).revision
    ours = {"s3://acme/shop": str(target), "10min ago": before}
    (line,) = commands("docs/operations/restore.md#Restore one instance")
    done = server.cli(*(ours.get(word, word) for word in shlex.split(line)[1:]), *PATIENTLY)
    assert (done.code, "warning" in done.err) == (0, False), done
    assert (acme.titles(), other.titles()) == (["printer"], ["kept"])
    assert client.kv.list(limit=1).revision < revision + 100
    server.wait_log("action=restore .*instance=desk/acme .*stage=done")

    undo(done.err)
    assert acme.titles() == ["printer", "mistake"]
    assert server.cli("restore", str(target), "--at", before, "--replace", "--instance", "desk/acme").code == 0
    assert acme.open("mistake") > later
    with pytest.raises(Duplicate):
        acme.open("printer")


def test_a_deleted_tenant_comes_back_with_its_indexes_and_jobs(server, client, restore):
    desk, handled = Desk.on(client, MULLER), []
    desk.open("printer")
    desk.tell("ready")
    desk.tell("delayed", 3)
    before = shipped(server)
    delete_instance(desk)
    done = restore(before, f"desk/{MULLER}")
    assert "delete it with delete_instance" in done.err, done
    assert (list_instances(Desk, client), desk.titles()) == ([MULLER], ["printer"])
    assert server.cli("kv", "put", "replicated/desk/M%C3%BCller%20GmbH/tickets/9", '{"title":"printer"}').code == 1
    with consume(desk.mails, handled.append):
        wait_until("the jobs have run", lambda: handled == ["ready", "delayed"])


def test_a_running_job_loses_its_claim_and_a_listener_is_told(server, client, restore):
    acme, runs, may_end, errors = Desk.on(client, "acme"), [], threading.Event(), []

    def handle(mail):
        runs.append(mail)
        if len(runs) == 1:
            may_end.wait(DEADLINE_S)
        try:
            acme.open(f"{mail} {len(runs)}")
        except ClientError as error:
            errors.append(type(error).__name__)
            raise

    acme.tell("hello")
    with consume(acme.mails, handle, concurrency=1), ThreadPoolExecutor(1) as pool:
        wait_until("the job runs", lambda: runs)
        before, listener = shipped(server), listen(acme.news)
        acme.tell("undone")
        assert next(listener)[1] == "undone"
        waiting = pool.submit(next, listener)
        assert restore(before).code == 0
        may_end.set()
        wait_until("the job has run again", lambda: acme.titles() == ["hello 2"])
        assert isinstance(waiting.exception(DEADLINE_S), Compacted)
    assert (runs, errors) == (["hello", "hello"], ["LeaseLost"])


@contextmanager
def looking(*looks):
    """Collects the answers of some queries, which threads repeat."""
    seen, is_over = [], threading.Event()

    def repeat(look):
        while not is_over.wait(0.002):
            with suppress(ClientError):
                seen.append(look())

    with ThreadPoolExecutor() as pool:
        threads = [pool.submit(repeat, look) for look in looks]
        try:
            yield seen
        finally:
            is_over.set()
    for thread in threads:
        thread.result()


@pytest.mark.long
def test_nobody_sees_a_mixture_and_a_backup_from_the_middle_is_completed(server, client, restore, tmp_path):
    acme, middle, rows = Desk.on(client, "acme"), str(tmp_path / "middle.backup"), 30_000
    for first in range(0, rows, 1_000):
        last = acme.open(*map(str, range(first, first + 1_000)))
    before = shipped(server)
    for first in range(0, last + 1, 1_000):
        acme.close(first, 1_000)
    with looking(acme.ends, lambda: acme.ends.stale().answer) as seen, ThreadPoolExecutor(1) as pool:
        restoring = pool.submit(restore, before)
        wait_until("the replacement runs", lambda: server.get("replicated/desk/acme/" + BEING_RESTORED) is not None)
        assert server.cli("backup", middle).code == 0
        exported = server.cli("export", "-", "--prefix", "replicated/desk/acme/tickets/", "--timeout", "120")
        assert restoring.result().code == 0
        wait_until("the stale query has noticed", lambda: acme.ends.stale().answer == {"open"})
    assert {"open", "closed"} not in seen
    assert (exported.out.count('"open"'), exported.out.count('"closed"')) == (rows, 0), exported.err

    assert "was being restored" in run("export", "-", "--from", middle).err
    assert "was being restored" in server.cli("restore", middle, "--replace", "--instance", "desk/acme").err
    acme.close(last, 1)
    assert server.cli("restore", middle, "--replace", *PATIENTLY).code == 0
    assert acme.ends() == {"open"}


def test_old_rows_that_todays_class_would_misread_are_refused(server, client, restore):
    @dataclass
    class Old:
        price: int

    @dataclass
    class New:
        cents: int = 0

    def release(row, **options):
        class Shop(Replicated, name="shop", **options):
            __annotations__ = {"items": Table[int, row]}

            @command
            def put(self, number: int) -> None:
                self.items.pop(1, None)
                self.items[1] = row(number)

        return Shop.on(client, "acme")

    release(Old).put(5)
    wait_until("the version is recorded", lambda: server.get("replicated/~shape.shop"))
    before = shipped(server)
    release(New, dropped=["items.price"]).put(500)
    wait_until("the version is recorded", lambda: b"cents" in server.get("replicated/~shape.shop"))
    state, refused = server.state(), restore(before, "shop/acme")
    assert (refused.code, "may have moved to items.cents" in refused.err) == (1, True), refused
    assert server.state() == state
    assert restore(before, "shop/acme", "--accept", refused.err.partition("--accept ")[2].partition(")")[0]).code == 0
    assert server.state()["replicated/~shape.shop"] == state["replicated/~shape.shop"]


def test_a_restore_without_room_is_refused(cluster, tmp_path):
    server, backup = cluster.add("--quota=1MiB"), str(tmp_path / "backup")
    server.start()
    server.wait_ready()
    server.put("replicated/desk/acme/large", token_hex(300_000))
    assert server.cli("backup", backup).code == 0
    server.put("replicated/desk/acme/later", "1")
    state, refused = server.state(), server.cli("restore", backup, "--replace", "--instance", "desk/acme")
    assert (refused.code > 0, server.state()) == (True, state), refused
    assert "no room for a second copy" in refused.err


def test_a_key_for_one_tenant_restores_only_that_one(cluster, target, tmp_path):
    cluster.key = tmp_path / "cluster.key"
    run("keys", "generate", str(cluster.key))
    server = founder(cluster, target)
    server.wait_ready()

    def restore(instance, *prefixes):
        key, rights = str(tmp_path / token_hex(4)), [f"--prefix={prefix}" for prefix in prefixes]
        assert run("keys", "generate", key, "--client-of", str(cluster.key), "--role", "write", *rights).code == 0
        words = "--at", before, "--replace", "--instance", instance, "--key", key, "--address", server.address
        return run("restore", str(target), *words)

    shapes, class_key = ["replicated/~shape.desk", "replicated/desk/~shape"], tmp_path / "desk.key"
    rights = "--role", "write", "--prefix", "replicated/desk/"
    assert run("keys", "generate", str(class_key), "--client-of", str(cluster.key), *rights).code == 0
    with SyncClient(server.address, key=class_key) as client:
        Desk.on(client, "third").open("by a program that may use only this class")
        wait_until("its version is recorded", lambda: server.get(shapes[1]))

    with SyncClient(server.address, key=cluster.key) as client:
        desks = [Desk.on(client, name) for name in ("acme", "other")]
        for title in "old", "new":
            wait_until("the version is recorded", lambda: title == "old" or server.get("replicated/~shape.desk"))  # noqa: B023
            before = shipped(server)
            for desk in desks:
                desk.open(title)
        assert f"may not read {' and '.join(shapes)}," in restore("desk/acme", "replicated/desk/acme/").err
        assert "only allows keys that begin with" in restore("desk/other", "replicated/desk/acme/").err
        assert restore("desk/other", "replicated/desk/acme/", *shapes).code != 0
        done = restore("desk/acme", "replicated/desk/acme/", *shapes)
        assert [desk.titles() for desk in desks] == [["old"], ["old", "new"]], done
        undo(done.err)
        assert desks[0].titles() == ["old", "new"]


@pytest.mark.long
def test_commands_take_an_instance_by_its_name(server, client, restore, target, tmp_path):
    for name in MULLER, "Müller GmbH/Nord", "other":
        Desk.on(client, name).open(name)
    before, file = shipped(server), tmp_path / "all.jsonl"
    assert server.cli("export", str(file)).code == 0
    for source in (), ("--from", str(target)):
        for name in MULLER, "Müller GmbH/Nord":
            lines = server.cli("export", "-", "--instance", f"desk/{name}", *source).out.splitlines()
            assert [row["value"]["title"] for row in map(json.loads, lines) if "/tickets/0" in row["key"]] == [name]
        unknown = server.cli("export", str(tmp_path / "none.jsonl"), "--instance", "desk/Muller GmbH", *source)
        assert (unknown.code, "has no instance 'desk/Muller GmbH'" in unknown.err) == (1, True), unknown
        assert not (tmp_path / "none.jsonl").exists()
        misspelled = server.cli("export", "-", "--prefix", f"replicated/desk/{MULLER}/", *source)
        assert "stored as 'replicated/desk/M%C3%BCller%20GmbH/'" in misspelled.err
        assert "stored as" not in server.cli("export", "-", "--prefix", "replicated/desk/No body/", *source).err

    assert "stored as replicated/desk/M%C3%BCller%20GmbH/" in server.cli("kv", "list", f"replicated/desk/{MULLER}/").err
    unknown = restore(before, "desk/Muller GmbH")
    assert (unknown.code, f"resembles 'desk/{MULLER}'" in unknown.err) == (1, True), unknown
    assert server.cli("restore", str(target), "--instance", "desk/other").code == 2
    assert server.cli("export", "-", "--instance", "other").code == 2

    for name in MULLER, "other":
        delete_instance(Desk.on(client, name))
    shipped(server)
    deleted = "export", "-", "--from", str(target), "--deleted-since", before, "--instance"
    assert ("/tickets/" in run(*deleted, "desk/other").out, run(*deleted, "desk/nobody").code) == (True, 1)
    assert server.cli("import", str(file), "--instance", "desk/nobody").code == 1
    assert server.cli("import", str(file), "--instance", f"desk/{MULLER}").code == 0
    assert list_instances(Desk, client) == [MULLER, "Müller GmbH/Nord"]
