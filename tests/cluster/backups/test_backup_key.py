"""The backup key with real processes: commands, variables, and where its text must not appear."""

import re
import shutil
import time

import pytest

from storage.backup.chain import moment_text
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until
from transport import keys
from transport.key_text import one_line

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PATIENTLY = "--timeout", str(DEADLINE_S)
ROW = "token-5f1c9a7e"


def test_the_commands_read_and_write_encrypted_backups_only_with_the_key(cluster, tmp_path, monkeypatch):
    target, told, text = tmp_path / "target", tmp_path / "told", keys.generate()
    target.mkdir()
    keys.save(tmp_path / "right", text)
    keys.save(tmp_path / "wrong", keys.generate())
    right, wrong = (("--backup-key", str(tmp_path / name)) for name in ("right", "wrong"))
    monkeypatch.setenv("THE_KEY", one_line(text))
    handler = "--event-handler", f"user=sh -c 'env > {told}.part && mv {told}.part {told}'"
    options = "--backup-to", str(target), "--backup-key", "env:THE_KEY", *handler
    cluster.servers.append(server := Server(cluster.folder, "a", cluster.port(0), *options))
    server.start()
    wait_until("it is ready", lambda: server.cli("health", "--ready").code == 0)
    server.put("login", ROW)
    wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])
    before = moment_text(time.time())
    assert server.cli("backup", str(tmp_path / "one"), *right, *PATIENTLY).code == 0
    assert server.cli("backup", str(target), *right, *PATIENTLY).code == 0
    copy = shutil.copy(tmp_path / "one", tmp_path / "renamed")
    assert not [
        path for path in (copy, *target.glob("quorate*"), *target.glob("log/0*")) if ROW.encode() in path.read_bytes()
    ]

    for place, *when in ((str(target), "--at", before), (str(copy),)):
        assert run("check", place, *right).code == 0
        for other in (wrong, ()):
            refused = run("check", place, *other)
            assert (refused.code, "is encrypted with the backup key" in refused.err) == (2, True)
        server.put("login", "lost")
        assert server.cli("restore", place, *when, "--replace", *right, *PATIENTLY).code == 0
        assert server.get("login") == ROW.encode()
    assert "no --backup-key" in run("backup", str(target), "--address", server.address).err

    (plain := tmp_path / "plain").mkdir()
    assert server.cli("backup", str(plain), *PATIENTLY).code == 0
    server.put("login", "later")
    restore = "restore", str(plain), "--replace", *right, *PATIENTLY
    refused = server.cli(*restore)
    assert (refused.code, "add --restore-plain" in refused.err, server.get("login")) == (1, True, b"later")
    assert (server.cli(*restore, "--restore-plain").code, server.get("login")) == (0, ROW.encode())

    assert server.cli("event", "send", "deploy").code == 0
    wait_until("the handler has run", told.exists)
    assert "THE_KEY=\n" in told.read_text("utf-8")

    assert server.stop() == 0
    for damaged, place in ((copy, copy), (max(target.glob("log/0*")), target)):
        damaged.write_bytes(damaged.read_bytes()[:-1])
        done = run("check", str(place), *right)
        assert (done.code, "fails authentication" in done.out + done.err) == (1, True)


def test_a_keys_text_in_place_of_its_file_is_refused_and_not_shown(tmp_path):
    text = one_line(keys.generate())
    done = run("check", str(tmp_path), "--backup-key", text)
    assert "QUORATE_BACKUP_KEY_TEXT" in done.err
    assert text[100:140] not in done.err


@pytest.mark.long
def test_a_rewritten_key_is_used_and_a_lost_one_is_named(cluster, tmp_path):
    target, file = tmp_path / "target", tmp_path / "backup.key"
    target.mkdir()
    for name in ("first", "second", "third"):
        keys.save(tmp_path / name, keys.generate())

    def put_and_ship(key):
        server.put(key, "x")
        wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])

    def export(key, *when):
        return run("export", "-", "--from", str(target), "--backup-key", str(tmp_path / key), *when)

    shutil.copy(tmp_path / "first", file)
    options = "--backup-to", str(target), "--backup-key", str(file)
    cluster.servers.append(server := Server(cluster.folder, "a", cluster.port(0), *options))
    server.start()
    wait_until("it is ready", lambda: server.cli("health", "--ready").code == 0)
    put_and_ship("order/1")
    shutil.copy(tmp_path / "second", file)
    second = keys.load(file).fingerprint
    server.wait_log(f"are encrypted with the backup key {second}")
    put_and_ship("order/2")
    assert export("second").out.count("order/") == 2

    assert server.stop() == 0
    stopped_at = moment_text(time.time())
    shutil.copy(tmp_path / "third", file)
    server.start()
    wait_until("health names the lost key", lambda: f"earlier backup key {second}" in server.cli("health").out)
    put_and_ship("order/3")
    assert export("third").out.count("order/") == 3
    checked = run("check", str(target), "--backup-key", str(file))
    assert (checked.code, f"earlier backup key {second}" in checked.out) == (0, True)
    assert f"earlier backup key {second}" in export("third", "--at", stopped_at).err
    assert export("second").code != 0, "the old key must not pass its last state off as the latest"
    advised = re.search(r"give --at (\S+)", export("second", "--at", stopped_at).err)[1]
    assert export("second", "--at", advised).out.count("order/") == 2
