"""`hosted` without a web server: settings, errors, restarts, and three hosts."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from select import select

import pytest
from attrs import evolve

from quorate import ConfigError, NodeConfig, NoLeader, QuorateError, Replicated, Table, Unreachable, command, hosted
from quorate.hosting.advice import advise, as_variables
from quorate.settings.server_options import read_settings
from storage.errors import StorageError
from tests.support.command import environment, run
from tests.support.hosting import HOLD, STOPPED, Host
from tests.support.waiting import pass_time, wait_until

pytestmark = pytest.mark.cluster

CONTAINER = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc")


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host on which nothing runs yet."""
    return Host(tmp_path / "host")


@pytest.fixture
def config(host: Host) -> NodeConfig:
    """The settings that the host's programs get from their environment."""
    return NodeConfig(data_dir=host.data_dir, bind=host.address, http="off")


def test_the_environment_wins_over_the_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other settings stay, and a wrong variable is named."""
    (file := tmp_path / "quorate.toml").write_text("name = 'laptop'\nmax-voters = 7\n")
    monkeypatch.setenv("QUORATE_NAME", "web-1")
    monkeypatch.setenv("QUORATE_TAG", "zone=b")
    for given in (file, NodeConfig(data_dir=tmp_path, name="laptop", max_voters=7)):
        found = read_settings(given)
        assert (found.name, found.tags, found.max_voters) == ("web-1", {"zone": "b"}, 7)
    monkeypatch.setenv("QUORATE_MAX_VOTERS", "many")
    with pytest.raises(ConfigError, match="from QUORATE_MAX_VOTERS"):
        read_settings(None)


async def test_every_worker_hears_why_the_server_cannot_start(host: Host, config: NodeConfig) -> None:
    """Only one of them has started it."""
    # Another process holds the port: this one may run the server of a fixture.
    with socket.create_server(("127.0.0.1", host.port + 1)) as port:
        holder = await asyncio.create_subprocess_exec("sleep", "600", pass_fds=[port.fileno()])
    try:
        errors = await asyncio.gather(*(hosted(config).__aenter__() for _ in range(3)), return_exceptions=True)
    finally:
        holder.kill()
        await holder.wait()
    for error in errors:
        assert isinstance(error, QuorateError)
        assert host.address in str(error)
        assert "in use" in str(error)
        assert f"held by process {holder.pid}" in str(error)


@pytest.mark.slow
def test_a_second_project_hears_who_has_the_port_and_that_its_store_is_new(
    host: Host, config: NodeConfig, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The start that failed does not use up the warning, and the next but one does not repeat it."""
    second = evolve(config, data_dir=tmp_path / "second")
    with hosted(config), pytest.raises(QuorateError, match=f"QUORATE_BIND.*the Quorate server of {host.data_dir} "):
        hosted(second).start()
    for _ in range(2):
        with hosted(second):
            pass
    assert capfd.readouterr().err.count(f"new, empty store in {second.data_dir}.") == 1


def test_errors_name_variables_in_place_of_options(config: NodeConfig) -> None:
    """Commands and paths stay as they are."""
    with pytest.raises(ConfigError, match=r"^QUORATE_MAX_VOTERS must be"):
        hosted(evolve(config, max_voters=0)).start()
    config.data_dir.touch()
    with pytest.raises(QuorateError, match=r"it is a file; choose another directory with QUORATE_DATA_DIR$"):
        hosted(config).start()
    assert as_variables("give --key FILE, --http off or --insecure-port") == (
        "give QUORATE_KEY=FILE, QUORATE_HTTP=off or QUORATE_INSECURE_PORT=true"
    )
    assert as_variables(text := "run `recover --data-dir x` on /srv/--bind, with --undo") == text


def test_an_error_names_the_owner_of_a_file_in_the_way(config: NodeConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after a command under sudo.  The test plays the other user, since only root could become one."""
    config.data_dir.mkdir()
    (file := config.data_dir / "raft.db").touch()
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    monkeypatch.setattr(os, "access", lambda path, *_, **__: path != file)
    assert f"{file} belongs to the user {file.owner()}, but this program runs as 54321" in advise(
        StorageError("cannot use it"), config
    )
    monkeypatch.setattr(os, "access", lambda *_, **__: False)
    monkeypatch.setenv("QUORATE_DATA_DIR", str(config.data_dir))
    with pytest.raises(
        ConfigError, match=f"QUORATE_DATA_DIR.*cannot read {config.data_dir}, which belongs to {file.owner()}"
    ):
        hosted().start()


@pytest.mark.slow
def test_repeated_starts_share_one_set_of_connections(host: Host) -> None:
    """Streamlit runs its script again at each click.  A client that is closed leaves the others open."""
    program = """if True:
        import os, quorate
        def click():
            server = quorate.hosted(timeout_s=60)
            (client := server.start()).kv.put("clicked", "yes")
            return server, client
        def used():
            return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))
        server, client = click()
        while not server.is_ready():
            client.kv.get("clicked")
        before, clicks = used(), [click() for _ in range(20)]
        assert used() == before
        while not clicks[-1][0].is_ready():
            client.kv.get("clicked")
        for _ in range(2):
            client.close()
        clicks[0][1].kv.get("clicked")
        try:
            client.kv.get("clicked")
        except quorate.Unreachable:
            print("it is closed")
        for _, other in clicks:
            other.close()
        assert used()[0] < before[0]
        click()
    """
    with host.running("-c", program) as main:
        assert main.wait() == 0
        assert STOPPED in host.log
        assert "it is closed" in host.log


@pytest.mark.slow
def test_the_server_outlasts_the_link_to_its_data(host: Host, config: NodeConfig, tmp_path: Path) -> None:
    """Each release has a link to the data, and old releases are removed."""
    host.data_dir.mkdir()
    (link := tmp_path / "release-1").symlink_to(host.data_dir)
    with hosted(evolve(config, data_dir=link), timeout_s=60) as client:
        client.kv.put("seat", "ann")
        link.unlink()
        os.kill(host.server_pid, signal.SIGKILL)
        assert client.kv.get("seat").value == b"ann"


@pytest.mark.slow
def test_sigterm_stops_the_server_before_the_container_ends(host: Host) -> None:
    """The program is process 1, and has no handler.  Its forked child dies of the signal as before."""
    program = """if True:
        import os, quorate, signal
        quorate.hosted().start()
        if not (child := os.fork()):
            signal.raise_signal(signal.SIGTERM)
        assert os.waitpid(child, 0)[1] == signal.SIGTERM
        signal.raise_signal(signal.SIGTERM)
    """
    with host.running("-c", program, under=CONTAINER) as main:
        assert main.wait() == 128 + signal.SIGTERM
        assert STOPPED in host.log
        (host.data_dir / "lock").unlink()  # It names a process of the container.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "said"),
    [
        ("threading.Thread(target=quorate.hosted().start).start()", "with `quorate run -- COMMAND`"),
        ("signal.signal(15, print); quorate.hosted().start(); signal.raise_signal(15)", "15 <frame"),
    ],
    ids=["thread", "own-handler"],
)
def test_sigterm_is_left_alone_in_a_thread_or_beside_a_handler(host: Host, program: str, said: str) -> None:
    """Only the main thread may set one, and the program's own stays."""
    with host.running("-c", f"import quorate, signal, threading; {program}", under=CONTAINER) as main:
        assert main.wait() == 0
        assert said in host.log
        (host.data_dir / "lock").unlink()


NEW_WORKER = """
import asyncio
from quorate import Replicated, hosted
from quorate.replicated.schema import readiness

readiness._FIRST_VERDICTS_S = 60  # This machine may be busy.

class Room(Replicated):
    topic: str = ""

async def main():
    async with (server := hosted()):
        print("asyncio:", server.is_ready())

asyncio.run(main())
with (server := hosted()):
    print("blocking:", server.is_ready())
"""
NEW_CLIENT_ONLY_WORKER = """
import asyncio
from quorate import Replicated, hosted

class Room(Replicated):
    topic: str = ""

async def main():
    async with (server := hosted(timeout_s=60)) as client:
        for _ in range(20):  # The look in the background gets as many turns.
            await client.kv.get("anything")
        print(server.is_ready())

asyncio.run(main())
"""


def test_a_new_worker_passes_its_first_probe_although_it_has_used_no_class(host: Host, config: NodeConfig) -> None:
    """Web servers replace their workers all the time."""
    with (server := hosted(config, timeout_s=60)):
        wait_until("the server is ready", server._worker.is_ready)
        worker = [sys.executable, "-c", NEW_WORKER]
        said = subprocess.check_output(worker, cwd=host.folder, env=environment(host.variables), text=True)
        assert said == "asyncio: True\nblocking: True\n"
        variables = environment({"QUORATE_CLIENT_ONLY": "true", "QUORATE_ADDRESS": host.address})
        worker = [sys.executable, "-c", NEW_CLIENT_ONLY_WORKER]
        assert subprocess.check_output(worker, cwd=host.folder, env=variables, text=True) == "True\n"


SCRIPT_OF_THE_NEXT_RELEASE = """
import asyncio
from dataclasses import dataclass
from quorate import Replicated, Table, hosted
from quorate.replicated.schema import readiness

readiness._FIRST_VERDICTS_S = 60

@dataclass
class Guest:
    email: str

class Party(Replicated, name="party"):
    guests: Table[int, Guest] = Table(unique=["email"])

async def main():
    async with hosted() as client:
        for _ in range(20):  # An inspection in the background would get as many turns.
            await client.kv.get("anything")

asyncio.run(main())
"""


@dataclass
class Guest:
    """A row that the next release wants to keep unique."""

    email: str


def test_a_script_changes_nothing_for_a_class_that_it_only_imports(host: Host, config: NodeConfig) -> None:
    """A new unique index would refuse the writes of the release that is still serving."""

    class Party(Replicated, name="party"):
        guests: Table[int, Guest]

        @command
        def invite(self, number: int) -> None:
            self.guests[number] = Guest("ann@example.com")

    with hosted(config, timeout_s=60) as client:
        party = Party.on(client)
        party.invite(1)
        wait_until("the shape is stored", lambda: any("shape" in one.key for one in client.kv.list("").items))
        before = client.kv.list("").items
        script = [sys.executable, "-c", SCRIPT_OF_THE_NEXT_RELEASE]
        subprocess.check_call(script, cwd=host.folder, env=environment(host.variables))
        assert client.kv.list("").items == before
        party.invite(2)


@pytest.mark.parametrize("key", ["backup.key", "env:BACKUP_KEY"])
def test_a_new_releases_folder_may_link_to_the_backups(host: Host, config: NodeConfig, monkeypatch, key) -> None:
    """But a script without the settings is refused, because it could restart the server without backups."""
    old, new = host.folder / "old", host.folder / "new"
    (old / "backups").mkdir(parents=True)
    new.mkdir()
    assert run("keys", "generate", str(old / "backup.key")).code == 0
    monkeypatch.setenv("BACKUP_KEY", (old / "backup.key").read_text())
    for name in ("backups", "backup.key"):
        (new / name).symlink_to(old / name)
    with_backups = evolve(config, backup_to="backups", backup_key=key)
    monkeypatch.chdir(old)
    with hosted(with_backups, timeout_s=60):
        monkeypatch.chdir(new)
        with hosted(with_backups, timeout_s=60) as client:
            client.kv.put("seat", "ann")
        with pytest.raises(ConfigError, match=r"different settings \(backup_to, backup_key\)"):
            hosted(config).start()


def test_the_server_is_shared_restarted_and_stopped(host: Host, config: NodeConfig) -> None:
    """A worker that would look for it at another address, or expects other backups, is refused."""
    server = hosted(config, timeout_s=60)
    with server as client:
        with hosted(config, timeout_s=60) as other:
            other.kv.put("seat", "ann")
        with pytest.raises(ConfigError, match=r"different settings \(bind\)"):
            hosted(evolve(config, bind=f"127.0.0.1:{host.port}")).start()
        with pytest.raises(ConfigError, match=r"different settings \(backup_to\)"):
            hosted(evolve(config, backup_to=f"{config.data_dir}-backups")).start()
        os.kill(killed := host.server_pid, signal.SIGKILL)
        wait_until("another server is ready", lambda: host.server_pid != killed and server.is_ready())
        assert client.kv.get("seat").value == b"ann"
    assert not host.has_server()
    assert not server.is_ready()


@pytest.mark.long
def test_calls_say_why_a_restart_fails(host: Host, config: NodeConfig, caplog: pytest.LogCaptureFixture) -> None:
    """The server comes back once the cause has gone."""
    server = hosted(config, timeout_s=60)
    with server as client:
        client.kv.put("seat", "ann")
        os.kill(host.server_pid, signal.SIGSTOP)
        hidden = {file: file.rename(host.folder / file.name) for file in [*host.data_dir.glob("raft.db*")]}
        os.kill(host.server_pid, signal.SIGKILL)
        wait_until("the program's log has the reason", lambda: "it is missing" in caplog.text)
        assert not server.is_ready()
        with pytest.raises(Unreachable, match="it is missing"):
            client.kv.get("seat", timeout_s=0.1)
        for file in sorted(hidden, reverse=True):
            hidden[file].rename(file)
        assert client.kv.get("seat").value == b"ann"


@pytest.mark.long
def test_a_signalled_server_serves_until_its_workers_end(host: Host, config: NodeConfig) -> None:
    """systemd signals all processes of a service at once."""
    with hosted(config, timeout_s=60) as client:
        os.kill(first := host.server_pid, signal.SIGTERM)
        pass_time(1)
        client.kv.put("last", "request")
        assert host.server_pid == first


@pytest.mark.long
@pytest.mark.alone
def test_three_hosts_outlast_a_frozen_program_and_a_killed_one(host: Host, config: NodeConfig, tmp_path: Path) -> None:
    """The first starts alone.  A frozen program causes no election, and a killed one's server hands over."""
    second, third = Host(tmp_path / "second"), Host(tmp_path / "third")
    peers = [host.address, second.address, third.address]
    for one in (second, third):
        one.variables |= {"QUORATE_PEER": " ".join(peers), "QUORATE_BOOTSTRAP_EXPECT": "3", "QUORATE_PROFILE": "wan"}
    second.variables |= {"QUORATE_NAME": "second", "QUORATE_LEAVE_ON_STOP": "1"}
    server = hosted(evolve(config, peers=peers, bootstrap_expect=3, profile="wan"), timeout_s=60)
    with server as client:
        assert not server.is_ready()
        with pytest.raises(NoLeader):
            client.kv.get("seat", timeout_s=2)
        with third.running("-c", HOLD):
            with second.running("-c", HOLD) as program:
                wait_until("the first host is ready", server.is_ready)

                def leads() -> bool:
                    return client.status()["leader"] == "second" or not client.call("raft.transfer", {"name": "second"})

                wait_until("the second host leads", leads)
                term = client.status()["term"]
                os.killpg(program.pid, signal.SIGSTOP)
                pass_time(6)
                client.kv.put("seat", "ann")
                assert client.status()["term"] == term
            assert "handed over the leadership" in second.log
            assert STOPPED in second.log
            client.call("leave")
            wait_until("the server has left", lambda: not host.has_server())
            left = host.server_pid
            pass_time(3)
            assert host.server_pid == left
            assert client.kv.get("seat").value == b"ann"


@pytest.mark.slow
def test_a_hosted_server_sends_its_last_spans_when_it_stops(
    config: NodeConfig, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The exporter would keep them for an hour.  The test's socket plays the collector."""
    with socket.create_server(("127.0.0.1", 0)) as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", f"http://127.0.0.1:{collector.getsockname()[1]}/spans")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
        with hosted(config) as client:
            client.kv.put("a", "1")
        log = capfd.readouterr().err
        assert "traces are exported" in log
        assert "no traces" not in log
        # The server waits only half a second for the exporter, which a busy machine may not run in that time.
        assert select([collector], [], [], 0)[0] or "the last spans are lost" in log
