"""A host's access control, encryption and backups do not depend on which process starts its server."""

import json
import os
import shutil
import signal
import sys

import pytest
from attrs import asdict, evolve

from actors.config import PROTECTIONS
from quorate import ConfigError, NodeConfig, QuorateError, hosted
from quorate.hosting.folder import SETTINGS, Folder
from quorate.hosting.protections import note_protections, refuse_dropping, refuse_lacking
from quorate.settings.server_options import read_settings
from tests.support.command import run
from tests.support.hosting import Host
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path / "host")


@pytest.fixture
def silent(host):
    """Settings without any protection, in a data directory that an application has used."""
    (host.data_dir / "hosted").mkdir(parents=True, mode=0o700)
    return NodeConfig(data_dir=host.data_dir, bind=host.address, http="off")


@pytest.fixture
def with_tokens(host, silent):
    assert run("tokens", "generate", str(host.folder / "tokens.toml"), "--name", "ops", "--role", "read").code == 0
    return evolve(silent, http_tokens=host.folder / "tokens.toml")


@pytest.mark.parametrize("name", PROTECTIONS)
def test_each_protection_is_kept_until_it_is_turned_off(silent, name):
    protected = evolve(silent, **{PROTECTIONS[name]: True if name in ("secure", "closed") else "s3cret-place"})
    with pytest.raises(ConfigError, match="its running server lacks"):
        refuse_lacking(protected, [other for other in PROTECTIONS if other != name], "")
    note_protections(protected)
    assert not any("s3cret" in note.read_text() for note in Folder(silent.data_dir).path.iterdir())
    refuse_dropping(protected)
    with pytest.raises(ConfigError, match=f"QUORATE_TURN_OFF={name}$"):
        refuse_dropping(silent)
    refuse_dropping(evolve(silent, turn_off=name))


def test_a_copy_remembers_nothing_but_a_moved_directory_does(silent, tmp_path):
    note_protections(evolve(silent, backup_to="backups"))
    refuse_dropping(evolve(silent, data_dir=shutil.copytree(silent.data_dir, tmp_path / "copy")))
    with pytest.raises(ConfigError, match="QUORATE_BACKUP_TO"):
        refuse_dropping(evolve(silent, data_dir=silent.data_dir.rename(tmp_path / "moved")))


def test_a_directory_of_the_previous_release_is_protected(silent):
    Folder(silent.data_dir).write(SETTINGS, json.dumps(asdict(evolve(silent, backup_to="backups")), default=str))
    with pytest.raises(ConfigError, match="QUORATE_BACKUP_TO"):
        refuse_dropping(silent)


def test_turn_off_is_read_and_checked(silent, monkeypatch):
    monkeypatch.setenv("QUORATE_TURN_OFF", "backup-to,backup-key")
    assert read_settings(silent).turn_off == ("backup-to", "backup-key")
    with pytest.raises(ConfigError, match="--backup-to is set, but --turn-off names it"):
        read_settings(evolve(silent, backup_to="backups"))
    with pytest.raises(ConfigError, match="but not 'backups'"):
        evolve(silent, turn_off="backups").check()


@pytest.mark.slow
def test_a_script_that_comes_first_does_not_lock_the_application_out(host, silent):
    (host.folder / "backups").mkdir()
    application = evolve(silent, backup_to=host.folder / "backups")
    with hosted(application, timeout_s=60) as client:
        client.kv.put("seat", "ann")
    with pytest.raises(ConfigError, match="last served with QUORATE_BACKUP_TO"):
        hosted(silent).start()
    for command in (["start"], ["run", "true"]):
        refused = run(command[0], "--data-dir", str(host.data_dir), "--bind", host.address, *command[1:])
        assert (refused.code, "QUORATE_TURN_OFF=backup-to" in refused.err) == (2, True)
    for config in (application, evolve(silent, turn_off="backup-to"), silent):
        with hosted(config, timeout_s=60) as client:
            assert client.kv.get("seat").value == b"ann"


@pytest.mark.slow
def test_a_reloaded_worker_gets_its_tokens_or_is_refused(host, silent, with_tokens):
    with hosted(silent, timeout_s=60), pytest.raises(ConfigError, match="asks for QUORATE_HTTP_TOKENS"):
        hosted(with_tokens).start()
    elsewhere = evolve(with_tokens, http_tokens=shutil.copy(with_tokens.http_tokens, host.folder / "next.toml"))
    with hosted(with_tokens, timeout_s=60), hosted(elsewhere, timeout_s=60) as client:
        client.kv.put("seat", "ann")


@pytest.mark.slow
def test_a_script_does_not_restart_the_server_without_its_tokens(host, silent, with_tokens, caplog):
    application = hosted(with_tokens, timeout_s=60)
    application.__enter__()
    with hosted(silent, timeout_s=60) as client:
        client.kv.put("seat", "ann")
        application.__exit__(None, None, None)
        os.kill(host.server_pid, signal.SIGKILL)
        wait_until("the script says why it starts no server", lambda: "last served with" in caplog.text)
        assert not host.has_server()
        with hosted(with_tokens, timeout_s=60):
            assert client.kv.get("seat").value == b"ann"


@pytest.mark.slow
def test_a_start_that_fails_is_not_remembered(host, silent):
    with pytest.raises(QuorateError, match="cannot start"):
        hosted(evolve(silent, http=f"127.0.0.1:{host.port}", http_tokens=host.folder / "missing.toml")).start()
    with hosted(silent, timeout_s=60) as client:
        client.kv.put("seat", "ann")


@pytest.mark.slow
def test_run_refuses_an_application_whose_variables_ask_for_more(host, with_tokens):
    program = (sys.executable, "-c", "import quorate; quorate.hosted().start()")
    variable = f"QUORATE_HTTP_TOKENS={with_tokens.http_tokens}"
    with host.running("-m", "quorate", "run", "--", "env", variable, *program) as process:
        assert process.wait(60) == 1
    assert "asks for QUORATE_HTTP_TOKENS" in host.log
    with host.running("-m", "quorate", "run", "--", *program, under=("env", variable)) as process:
        assert process.wait(60) == 0


@pytest.mark.slow
def test_an_application_under_run_may_leave_the_folder_of_its_settings(host, with_tokens):
    (host.folder / "quorate.toml").write_text(f'http-tokens = "{with_tokens.http_tokens}"\n')
    program = (sys.executable, "-c", "import os, quorate; os.chdir('..'); quorate.hosted().start()")
    with host.running("-m", "quorate", "run", "--", *program, under=("env", "QUORATE_CONFIG=quorate.toml")) as process:
        assert process.wait(60) == 0, host.log
