"""Programs and command lines of the previous release and of this one share the rows of a Pydantic model."""

import subprocess
import sys

import pytest

from quorate import SyncClient
from tests.support.command import ROOT, environment, typed
from tests.support.releases import PREVIOUS, program_of
from tests.support.row_checks import command_line
from tests.support.waiting import DEADLINE_S
from tests.unit.quorate.replicated.releases import IMPORTS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SITE = "replicated/site/default/"
OLD = """
class User(pydantic.BaseModel):
    nick: str = pydantic.Field(max_length=5)
    home: pydantic.HttpUrl = pydantic.HttpUrl("http://a.example/")

class Site(Base, name="site"):
    users: Table[str, User] = Table(unique=["nick"], ignore_case=["nick"])

import quorate, sys
with quorate.SyncClient(sys.argv[1], timeout_s=60) as client:
    site = Site.on(client)
    for text in sys.argv[2:]:
        try:
            site.do(lambda it: it.users.set(text, User(nick=text)))
        except quorate.Duplicate:
            print("duplicate")
    print(*site.ask(lambda it: [user.nick for _, user in it.users.by("nick").range()]))
"""
NEW = OLD.replace("nick", "alias").replace('"site"', '"site", stored_as={"users.alias": "nick"}')


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """The folder with the code of the previous release."""
    program_of(folder := tmp_path_factory.mktemp("release") / "old", PREVIOUS)
    return folder


@pytest.fixture
def server(cluster):
    server = cluster.form(1).leader()
    server.wait_status("it has indexes that ignore case", lambda status: status["level"] >= 7)
    return server


def attempt(server, *words):
    return typed(*map(str, words), "--address", server.address)


def run(server, *words):
    assert (done := attempt(server, *words)).code == 0, done


def python(code, *words):
    line, env = [sys.executable, "-P", *words], environment({"PYTHONPATH": str(code)})
    done = subprocess.run(line, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done


def add_users(server, code, *names):
    """What the program prints. It must not warn of its shape or its index."""
    done = python(code, "-c", IMPORTS + (NEW if code is ROOT else OLD), server.address, *names)
    assert not done.stderr
    return done.stdout.split()


def test_a_renamed_field_is_shared_through_an_export_an_import_and_a_restore(server, old, tmp_path):
    rows, backup = tmp_path / "rows.jsonl", tmp_path / "backup"
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        assert add_users(server, old, "ann") == ["ann"]
        index, unique = client.kv.list(SITE + "~index/").items
        assert add_users(server, ROOT, "ANN", "bob") == ["duplicate", "ann", "bob"]
        assert add_users(server, old, "BOB") == ["duplicate", "ann", "bob"]
        assert client.kv.list(SITE + "~index/").items == [index, unique]
        run(server, "backup", backup)
        run(server, "export", rows)
        assert ('"nick":"bob"' in rows.read_text(), '"alias":' in rows.read_text()) == (True, False)
        client.kv.delete(SITE + "users/bob")
    run(server, "import", rows)
    assert add_users(server, ROOT, "cy") == ["ann", "bob", "cy"]
    run(server, "restore", backup, "--replace")
    assert add_users(server, old, "Bob") == add_users(server, ROOT, "Ann") == ["duplicate", "ann", "bob"]


def test_a_row_that_breaks_a_pattern_comes_back_from_the_data_of_0_7(server, old, tmp_path):
    """Those shapes do not name the engine of a pattern, so only the import can know that the row is unreadable."""
    key, rows = SITE + "users/x", tmp_path / "rows.jsonl"
    source = IMPORTS + OLD.replace("max_length=5", r'pattern=r"^[a-z]+\b$"')
    program_of(release_0_7 := tmp_path / "0.7.0", "0.7.0")
    python(release_0_7, "-c", source, server.address, "ann")
    server.put(key, '{"nick":"x!"}')
    run(server, "export", rows)
    assert '"value":{"nick":"x!"}' in rows.read_text()
    run(server, "kv", "delete", key)
    python(ROOT, "-c", source, server.address, "bob")

    assert "cannot read the row, but" in python(old, old / "cli.py", "import", rows, "--address", server.address).stderr
    run(server, "kv", "delete", key)
    done = attempt(server, "import", rows)
    assert (done.code, "cannot read the row, but" in done.err, "1 row added" in done.out) == (0, True, True), done


def test_an_export_that_could_not_check_a_url_still_comes_back_whole(server, old, tmp_path):
    key, wrong = SITE + "users/x", '{"nick":"x","home":"nowhere"}'
    of_0_7, without, usual = (tmp_path / f"{name}.jsonl" for name in ("old", "without", "usual"))
    program_of(release_0_7 := tmp_path / "0.7.0", "0.7.0")
    add_users(server, release_0_7, "ann")
    assert "valid URL" in attempt(server, "kv", "put", key, wrong).err
    server.put(key, wrong)
    python(release_0_7, release_0_7 / "cli.py", "export", of_0_7, "--address", server.address)
    run(server, "kv", "delete", key)
    run(server, "kv", "delete", "replicated/~shape.site")
    add_users(server, ROOT, "bob")
    assert "would not fit" in attempt(server, "kv", "put", key, '{"nick":"too long"}').err
    with command_line(has_pydantic=False):
        for words in (("kv", "put", key, wrong), ("export", without), ("import", without)):
            assert "did not check users.home (HttpUrl) in the class site. Install" in attempt(server, *words).err
    run(server, "export", usual)
    for file in (of_0_7, without, usual):
        done = attempt(server, "import", file, "--dry-run")
        assert (done.code, "cannot read the row, but" in done.err) == (0, True), done
    for file in (without, usual):
        python(old, old / "cli.py", "import", file, "--address", server.address)

    usual.write_text(usual.read_text().replace("http://", ""))
    done = attempt(server, "import", usual)
    assert (done.code, "valid URL" in done.err) == (1, True)
