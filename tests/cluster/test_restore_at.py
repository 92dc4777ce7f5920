"""Going back to a moment of the target's log, and forth again, on real servers."""

import shlex
import time

import pytest
from msgspec.structs import replace

from actors.backups.mark import NAME, decode
from storage.backup.chain import moment_text
from storage.backup.segments import FOLDER, part_name
from tests.support.command import PROGRAM, run
from tests.support.pages import commands
from tests.support.releases import LEVEL_4, program_of
from tests.support.server import Server
from tests.support.shipped import Shipped
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PATIENTLY = "--timeout", str(DEADLINE_S)


@pytest.fixture
def target(tmp_path):
    (tmp_path / "our backups").mkdir()
    return tmp_path / "our backups"


def founder(cluster, target, *options, program=PROGRAM):
    port = cluster.port(len(cluster.servers))
    server = Server(cluster.folder, f"s{port}", port, "--backup-to", str(target), "--backup-every", "24h", *options)
    server.program = program
    cluster.servers.append(server)
    server.start()
    return server


def wait_ready(server):
    wait_until(f"{server} is ready", lambda: server.ask("health")["ready"])


def shipped(server):
    """A time by which all writes so far are at the target."""
    wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])
    return moment_text(time.time())


def test_a_mistake_is_taken_back_and_so_is_that_restore(cluster, target):
    """Nothing is shipped here unless the command asks for it."""
    server = founder(cluster, target, "--ship-every", "1h")
    wait_ready(server)
    server.put("seat", "Ann")
    before = shipped(server)
    ours = {"s3://acme/shop": str(target), "2026-03-01 14:05 UTC": before}
    lines = commands("docs/backups.md", "Go back to a time")
    check, restore = ([ours.get(word, word) for word in shlex.split(line)[1:]] for line in lines)
    assert "can restore" in run(*check).out
    server.put("seat", "nobody")
    back = server.cli(*restore, *PATIENTLY)
    assert server.get("seat") == b"Ann", back
    assert Shipped(target).restored() == {"seat": "Ann"}
    undo = shlex.split(back.err.partition("to undo it: quorate ")[2].splitlines()[0])
    assert run(*undo, *PATIENTLY).code == 0
    assert server.get("seat") == b"nobody"

    away = target.rename(target.with_name("away"))
    server.put("seat", "Bob")
    done = server.cli("restore", str(away), "--at", before, "--replace", "--timeout", "3")
    assert "an undo may lack them" in done.err
    assert "the result is not at the target" in done.err
    assert server.get("seat") == b"Ann"
    away.rename(target)


def test_the_line_that_undoes_a_restore_names_the_backup_key(cluster, target, tmp_path):
    key = str(tmp_path / "backup.key")
    run("keys", "generate", key)
    server = founder(cluster, target, "--backup-key", key)
    wait_ready(server)
    server.put("seat", "Ann")
    shipped(server)
    back = server.cli("restore", str(target), "--replace", "--backup-key", key, *PATIENTLY)
    undo = shlex.split(back.err.partition("to undo it: quorate ")[2].splitlines()[0])
    assert run(*undo, *PATIENTLY).code == 0


def test_a_target_of_release_0_4_is_carried_on_and_founders_name_a_missing_end(cluster, target, tmp_path):
    old = founder(cluster, target, program=program_of(tmp_path / "release", LEVEL_4))
    wait_ready(old)
    old.put("first", "Ann")
    assert old.stop() == 0

    heir = founder(cluster, target)
    wait_ready(heir)
    heir.put("second", "Bob")
    shipped(heir)
    assert heir.stop() == 0
    # As if it had had no time for a base of its own.
    mark = decode((target / NAME).read_bytes(), "the target")
    for base in target.glob(f"*-{mark.cluster_id[:8]}-*.backup"):
        base.unlink()
    (target / NAME).write_bytes(replace(mark, latest="", latest_number=0).encode())
    last = target / FOLDER / part_name(mark.shipped)
    aside = last.rename(tmp_path / "aside")

    third = founder(cluster, target)
    wait_until("it names the end", lambda: f"{FOLDER}/{last.name} is missing" in str(third.ask("health")["alarms"]))
    aside.rename(last)
    third.wait_log("restored 2 keys, .* and the log at .* no write is lost")
    assert (third.get("first"), third.get("second")) == (b"Ann", b"Bob")
