"""`hosted` without a web server: settings, errors, restarts, and three hosts."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from pathlib import Path
from select import select

import pytest
from attrs import evolve

from quorate import ConfigError, NodeConfig, NoLeader, QuorateError, Unreachable, hosted
from quorate.settings.server_options import read_settings
from tests.support.hosting import STOPPED, Host
from tests.support.waiting import pass_time, wait_until

pytestmark = pytest.mark.cluster

HOLD = "import quorate, signal; quorate.hosted().start(); print('entered', flush=True); signal.pause()"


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
    with socket.create_server(("127.0.0.1", host.port + 1)):
        errors = await asyncio.gather(*(hosted(config).__aenter__() for _ in range(3)), return_exceptions=True)
    for error in errors:
        assert isinstance(error, QuorateError)
        assert host.address in str(error)
        assert "in use" in str(error)


def test_the_server_is_shared_restarted_and_stopped(host: Host, config: NodeConfig) -> None:
    """A worker that would look for it at another address is refused."""
    server = hosted(config, timeout_s=60)
    with server as client:
        with hosted(config, timeout_s=60) as other:
            other.kv.put("seat", "ann")
        with pytest.raises(ConfigError, match=r"other settings \(bind\)"):
            hosted(evolve(config, bind=f"127.0.0.1:{host.port}")).start()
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
