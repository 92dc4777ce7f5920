"""`quorate run`: a server and an application as one unit, under a platform, a terminal and a service manager."""

from __future__ import annotations

import json
import os
import pty
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from select import select

import pytest

from quorate import ConfigError, NodeConfig, SyncClient, hosted
from tests.support.command import environment
from tests.support.hosting import Host
from tests.support.page_link import fetch
from tests.support.waiting import DEADLINE_S, wait_until
from transport.key_text import KEY_TEXT, one_line
from transport.keys import generate

pytestmark = pytest.mark.cluster

RUN = ("-m", "quorate", "run")
PATIENT = ("--grace", "120")

LISTENER = """
import os, signal, sys
from quorate import hosted

NAMES = "TERM", "INT", "HUP", "USR1", "USR2", "TTIN", "TTOU", "WINCH"
heard = {signal.Signals["SIG" + name] for name in NAMES}
signal.pthread_sigmask(signal.SIG_BLOCK, heard)
os.chdir("/")
with hosted(timeout_s=60) as client:
    print("listening", os.getpid(), flush=True)
    while (number := signal.sigwait(heard)) != signal.SIGUSR2:
        client.kv.put("last", number.name)
        print("heard", number.name, flush=True)
    client.kv.put("last", "words")
sys.exit(int(sys.argv[1]))
"""
"""Writes to the store at each signal, and ends on SIGUSR2 with the exit code of its argument."""

READ = "import quorate; print(quorate.hosted(timeout_s=60).start().kv.get('last').value)"

ASKS_FOR_GRACE = """
import os, signal, subprocess, sys

ASK = "from transport.system.grace import grace_left_s; print('left', grace_left_s())"
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
print("notice", os.environ["_QUORATE_DEADLINE"], flush=True)
subprocess.run([sys.executable, "-c", ASK])
signal.sigwait({signal.SIGTERM})
subprocess.run([sys.executable, "-c", ASK])
"""

CHAT = """
import os, signal, threading

def tell():
    while True:
        os.write(1, signal.sigwait(heard).name.encode())

heard = {signal.SIGINT, signal.SIGUSR1, signal.SIGCONT}
signal.pthread_sigmask(signal.SIG_BLOCK, heard)
threading.Thread(target=tell, daemon=True).start()
print("asking", flush=True)
while (line := input()) != "bye":
    print(line.upper(), flush=True)
raise SystemExit(5)
"""
"""Answers lines, and names signals.  A handler would not run for a signal that comes just before `input` blocks."""

FAMILY = "setsid sleep 600 & echo child $!; trap '' TERM; echo parent $$; exec sleep 600"
"""Ignores SIGTERM, and has a child in another session."""


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host on which nothing runs yet."""
    return Host(tmp_path / "host")


def _listener(host: Host, *options: str, code: int = 0) -> AbstractContextManager[subprocess.Popen[bytes]]:
    return host.running(*RUN, *PATIENT, *options, "--", sys.executable, "-c", LISTENER, str(code))


def _logged(host: Host, text: str, times: int = 1) -> None:
    wait_until(f"the log has {text!r} {times} times", lambda: host.log.count(text) >= times)


def _pid(host: Host, word: str) -> int:
    """The process id that a program has printed after this word."""

    def look() -> list[str]:
        return [line for line in host.log.splitlines() if line.startswith(f"{word} ")]

    return int(wait_until(f"the log has {word!r}", look)[-1].split()[1])


def _stat(process: int) -> list[str]:
    """Its state, its parent, and more."""
    return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()


def _lives(process: int) -> bool:
    with suppress(OSError):
        return _stat(process)[0] != "Z"
    return False


def _children(process: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{process}/task/{process}/children").read_text().split()]


def _typed(host: Host, *arguments: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    host.prepare()
    line, variables = [sys.executable, *arguments], environment(host.variables)
    return subprocess.run(line, cwd=cwd or host.folder, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_the_application_gets_each_signal_once_and_has_the_server_until_its_end(host: Host) -> None:
    """It has changed its directory, and `run` has options that it knows nothing of."""
    names = "SIGHUP", "SIGUSR1", "SIGTTIN", "SIGTTOU", "SIGWINCH", "SIGTERM"
    with _listener(host, "--name", "one", code=3) as run:
        _pid(host, "listening")
        for name in names:
            run.send_signal(signal.Signals[name])
            _logged(host, f"heard {name}")
        run.send_signal(signal.SIGUSR2)
        assert run.wait(DEADLINE_S) == 3
        assert not host.has_server()
    assert [line.split()[1] for line in host.log.splitlines() if line.startswith("heard")] == list(names)
    assert host.log.count("serving as one") == 1


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["--", "no-such-command"], 127, "no such command"),
        (["--", "gunicorn app:app"], 127, "each argument separately"),
        (["--", "/"], 126, "not an executable file"),
        (["--stop-timeout", "9", "--", "true"], 2, "Raise --grace to 11"),
    ],
)
@pytest.mark.slow_after(1)
def test_a_wrong_command_line_starts_no_server(host: Host, arguments: list[str], code: int, words: str) -> None:
    """It would join its cluster only to leave it."""
    host.makes_data_dir = False
    done = _typed(host, *RUN, *arguments)
    assert (done.returncode, done.stderr.count("\n")) == (code, 1)
    assert words in done.stderr
    assert not host.data_dir.exists()


@pytest.mark.slow
@pytest.mark.parametrize(("is_client_only", "share_s"), [(False, 999), (True, 2_000)])
def test_a_grandchild_learns_what_is_left_of_the_applications_grace(host, is_client_only, share_s):
    host.variables.update(QUORATE_CLIENT_ONLY=str(is_client_only), QUORATE_ADDRESS=host.address)
    options = "--grace", "2000", "--stop-timeout", "1000"
    with host.running(*RUN, *options, "--", sys.executable, "-c", ASKS_FOR_GRACE) as run:
        _logged(host, "left None")
        run.terminate()
        assert run.wait(DEADLINE_S) == 0
    said = dict(line.split() for line in host.log.splitlines() if line.startswith(("left ", "notice ")))
    assert share_s - DEADLINE_S < float(said["left"]) < share_s
    assert not os.path.lexists(said["notice"])


@pytest.mark.slow
def test_a_server_that_cannot_start_means_no_application(host: Host) -> None:
    """One line says why, in the log's format."""
    with socket.create_server(("127.0.0.1", host.port + 1)):
        done = _typed(host, *RUN, "--log-format", "json", "echo", "started")
    assert (done.returncode, done.stdout) == (1, "")
    assert "in use" in json.loads(done.stderr)["message"]


@pytest.mark.slow
def test_a_server_that_is_down_at_the_stop_is_started_to_ship(host: Host, tmp_path: Path) -> None:
    (target := tmp_path / "backups").mkdir()
    with _listener(host, "--backup-to", str(target), "--ship-every", "3600") as run:
        application = _pid(host, "listening")
        _logged(host, "backed up")
        for kills in (1, 2):
            os.kill(host.server_pid, signal.SIGKILL)
            _logged(host, "serving as", kills + 1)
        os.kill(application, signal.SIGUSR1)
        _logged(host, "heard SIGUSR1")
        os.kill(host.server_pid, signal.SIGKILL)
        _logged(host, "restarting it", 3)
        os.kill(application, signal.SIGKILL)
        run.wait(DEADLINE_S)
    done = _typed(Host(tmp_path / "other"), *RUN, *PATIENT, "--backup-to", str(target), sys.executable, "-c", READ)
    assert done.stdout == "b'SIGUSR1'\n"


@pytest.mark.slow
def test_a_dead_server_is_restarted_and_processes_beside_run_use_it(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Settings of their own would have no effect, and are refused."""
    with _listener(host) as run:
        application = _pid(host, "listening")
        with hosted(NodeConfig(host.data_dir), timeout_s=60) as client:
            assert client.call("status")["cluster_id"]
        with pytest.raises(ConfigError, match=r"does not have \(tls_cert, tls_key\)"):
            hosted(NodeConfig(host.data_dir, tls_cert="server.crt", tls_key="server.key")).start()
        with pytest.raises(ConfigError, match=r"does not have \(peers\)"):
            hosted(NodeConfig(host.data_dir, peers=host.address)).start()
        with pytest.raises(ConfigError, match=r"does not have \(cluster_name\)"):
            hosted(NodeConfig(host.data_dir, cluster_name="staging")).start()
        assert "another `quorate run` is already using" in _typed(host, *RUN, "true").stderr

        monkeypatch.chdir(host.folder)
        with (server := hosted(timeout_s=60)) as client:
            wait_until("the server is ready", server.is_ready)
            client.kv.put("seat", "ann")
            for kills, restart in enumerate(("restarting it\n", "restarting it in 1 s\n"), 1):
                os.kill(host.server_pid, signal.SIGKILL)
                _logged(host, "serving as", kills + 1)
                assert restart in host.log
            wait_until("the server is ready again", server.is_ready)
            assert client.kv.get("seat").value == b"ann"
        assert _lives(application)
        run.send_signal(signal.SIGUSR2)
        assert run.wait(DEADLINE_S) == 0


@pytest.mark.slow
def test_an_application_without_a_key_cannot_fetch_its_data(host: Host) -> None:
    """A secret that the platform has left empty does not open the store."""
    host.variables["QUORATE_KEY_TEXT"] = ""
    http = f"127.0.0.1:{host.port}"
    curl = "curl", "--silent", "--noproxy", "*", f"http://{http}/v1/kv"

    assert "cannot be made to fetch its own data" in _typed(host, *RUN, *PATIENT, "--http", http, "--", *curl).stdout


@pytest.mark.slow
def test_an_application_that_overstays_is_killed_with_its_children(host: Host) -> None:
    """The server has its share of the grace all the same."""
    with host.running(*RUN, "--grace", "62", "--stop-timeout", "60", "sh", "-c", FAMILY) as run:
        family = _pid(host, "child"), _pid(host, "parent")
        run.terminate()
        assert run.wait(DEADLINE_S) == 128 + signal.SIGKILL
        assert not any(map(_lives, family))
    assert "did not exit within 1 s" in host.log
    assert "the server did not stop" not in host.log


@pytest.mark.parametrize(
    "victim", [pytest.param("run", marks=pytest.mark.slow), pytest.param("supervisor", marks=pytest.mark.long)]
)
def test_a_killed_run_leaves_nothing_behind(host: Host, victim: str) -> None:
    """Either of its two processes ends the rest."""
    with host.running(*RUN, "sh", "-c", FAMILY) as run:
        processes = [_pid(host, "child"), _pid(host, "parent"), host.server_pid, *_children(run.pid)]
        os.kill(run.pid if victim == "run" else processes[-1], signal.SIGKILL)
        wait_until("all have ended", lambda: not any(map(_lives, processes)))


@pytest.mark.slow
def test_the_application_ends_its_workers_if_both_processes_of_run_are_killed(host: Host) -> None:
    """`pkill -9 -f quorate` does that. An application that went on would hold its port against the next start."""
    master = "sleep 600 & trap 'kill $!' TERM; echo child $!; echo parent $$; wait"
    with host.running(*RUN, "sh", "-c", master) as run:
        processes = _pid(host, "child"), _pid(host, "parent"), host.server_pid
        (supervisor,) = _children(run.pid)
        run.send_signal(signal.SIGSTOP)
        wait_until("the front cannot act", lambda: _stat(run.pid)[0] == "T")
        os.kill(supervisor, signal.SIGKILL)
        run.kill()
        wait_until("all have ended", lambda: not any(map(_lives, processes)))


@pytest.mark.long
def test_a_server_that_hangs_is_killed_and_the_exit_code_says_so(host: Host) -> None:
    """The application's own end was clean."""
    with host.running(*RUN, "--grace", "3", "sh", "-c", "echo parent $$; exec sleep 600") as run:
        _pid(host, "parent")
        os.kill(host.server_pid, signal.SIGSTOP)
        run.terminate()
        assert run.wait(DEADLINE_S) == 70


@pytest.mark.long
@pytest.mark.parametrize(("has_target", "own", "code"), [(True, 0, 0), (False, 0, 74), (False, 3, 3)])
def test_a_failed_final_backup_shows_after_a_clean_end(host: Host, has_target: bool, own: int, code: int) -> None:
    """The application's own failure comes first."""
    (target := host.folder / "backups").mkdir()
    with _listener(host, "--backup-to", str(target), "--grace", "20", code=own) as run:
        _pid(host, "listening")
        run.send_signal(signal.SIGHUP)
        _logged(host, "heard SIGHUP")
        if not has_target:
            target.rename(host.folder / "unmounted")
        run.send_signal(signal.SIGUSR2)
        assert run.wait(DEADLINE_S) == code
    if has_target:
        options = "--backup-to", str(target), "--data-dir", "empty"
        assert _typed(host, *RUN, *PATIENT, *options, sys.executable, "-c", READ).stdout == "b'words'\n"


@pytest.mark.long
def test_a_server_that_leaves_ends_the_application(host: Host, tmp_path: Path) -> None:
    """A replica without a server would never be ready again."""
    other = Host(tmp_path / "other")
    with _listener(other), host.running(*RUN, "--peer", other.address, "sleep", "600") as run:
        wait_until(
            "it has joined",
            lambda: _typed(host, "-m", "quorate", "health", "--ready", "--address", host.address).returncode == 0,
        )
        _typed(host, "-m", "quorate", "leave", "--address", host.address)
        assert run.wait(DEADLINE_S) == 128 + signal.SIGTERM
    assert "restarting" not in host.log


@pytest.mark.long
def test_the_last_server_that_leaves_without_a_final_backup_is_not_restarted(host: Host) -> None:
    """The exit code says that the backup is missing."""
    (target := host.folder / "backups").mkdir()
    program = (
        "import os, quorate, time; kv = quorate.hosted(timeout_s=60).start().kv; kv.get('k'); "
        f"os.rename({str(target)!r}, 'unmounted'); kv.put('k', 'v'); print('put'); time.sleep(600)"
    )
    with host.running(*RUN, "--backup-to", str(target), "--", sys.executable, "-uc", program) as run:
        _logged(host, "put\n")
        _typed(host, "-m", "quorate", "leave", "--address", host.address)
        wait_until("the server has exited", lambda: "restarting" in host.log or run.poll() is not None)
        assert run.poll() == 74


@pytest.mark.long
def test_a_crash_loop_leaves_no_server_in_the_cluster(host: Host, tmp_path: Path) -> None:
    """The replica comes back with its disk, and then without."""
    looping = Host(tmp_path / "looping")
    with _listener(host):
        _pid(host, "listening")
        for disk in ("kept", "kept", "second", "third"):
            options = "--leave-on-stop", "--peer", host.address, "--name", disk, "--data-dir", disk
            done = _typed(looping, *RUN, *PATIENT, *options, "false")
            assert done.returncode == 1, done.stderr
            print(done.stderr)
        with SyncClient(host.address, timeout_s=60) as client:
            client.kv.put("quorum", "kept")
        members = _typed(host, "-m", "quorate", "members", "--address", host.address).stdout
        peers = _typed(host, "-m", "quorate", "raft", "peers", "--address", host.address).stdout
        assert "failed" not in members
        assert looping.address not in peers


@pytest.mark.slow
def test_process_1_reaps_orphans_serves_a_command_beside_it_and_stops(host: Host) -> None:
    """The command enters the container as with `docker exec`: in another directory, and without the options."""
    container = "unshare", "--user", "--map-root-user", "--pid", "--kill-child", "--mount-proc", sys.executable
    with host.running(
        "-c",
        "import os, sys; os.execvp('unshare', sys.argv[1:])",
        *container,
        *RUN,
        *PATIENT,
        "sh",
        "-c",
        "echo parent $$; exec sleep 600",
    ) as outer:
        _pid(host, "parent")
        (init,) = _children(outer.pid)
        program = "import quorate, os; os.system('sleep 0.1 &'); quorate.hosted(timeout_s=60).start().kv.put('a', 'b')"
        (elsewhere := host.folder / "elsewhere").mkdir()
        enter = ["nsenter", f"--target={init}", "--user", "--preserve-credentials", "--pid", "--mount"]
        line = [*enter, f"--wd={elsewhere}", sys.executable, "-c", program]
        subprocess.run(line, env=environment(host.variables), check=True)
        assert not list(elsewhere.iterdir())
        wait_until("the orphan is reaped", lambda: len(_children(init)) == 1)
        os.kill(init, signal.SIGTERM)
        assert outer.wait(DEADLINE_S) == 128 + signal.SIGTERM
        (host.data_dir / "lock").unlink()  # It has a process id of the container.


@pytest.mark.slow
def test_systemd_hears_run_itself_and_may_signal_all_processes(host: Host) -> None:
    """The application still has its server after that."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        manager.settimeout(DEADLINE_S)
        host.variables |= {"NOTIFY_SOCKET": f"@{manager.getsockname()[1:].decode()}", "WATCHDOG_USEC": "4000000"}
        with _listener(host) as run:

            def hear(word: bytes) -> None:
                text = b""
                while word not in text:
                    text, ((_, _, sender),), _, _ = manager.recvmsg(4096, 64)
                    assert int.from_bytes(sender[:4], sys.byteorder) == run.pid

            hear(b"READY=1")
            hear(b"WATCHDOG=1")
            for process in (*_children(run.pid), _pid(host, "listening"), host.server_pid, run.pid):
                os.kill(process, signal.SIGTERM)
            hear(b"STOPPING=1")
            _logged(host, "heard SIGTERM")
            run.send_signal(signal.SIGUSR2)
            assert run.wait(DEADLINE_S) == 0
    assert host.log.count("heard SIGTERM") == 1
    assert "restarting" not in host.log


@pytest.mark.slow
def test_systemd_hears_that_it_is_ready_although_its_socket_was_full(host: Host) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")
        with suppress(BlockingIOError):
            while True:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other_service:
                    other_service.sendto(b"STATUS=busy", socket.MSG_DONTWAIT, manager.getsockname())
        host.variables["NOTIFY_SOCKET"] = f"@{manager.getsockname()[1:].decode()}"
        # The server reports to systemd every 0.2 s while it starts, so it has tried by then.
        program = "import signal, time; time.sleep(1); print('it is up', flush=True); signal.pause()"
        with host.running(*RUN, *PATIENT, sys.executable, "-c", program):
            _logged(host, "it is up\n")
            manager.settimeout(DEADLINE_S)
            while b"READY=1" not in manager.recv(4096):
                pass


@pytest.mark.slow
def test_a_key_as_text_closes_the_server_and_serves_the_application_and_commands(host: Host) -> None:
    """The image names a key file that the platform does not have."""
    http = f"127.0.0.1:{host.port}"
    host.variables |= {KEY_TEXT: one_line(generate()), "QUORATE_KEY": "missing.key", "QUORATE_HTTP": http}
    with _listener(host) as run:
        _pid(host, "listening")
        run.send_signal(signal.SIGHUP)
        _logged(host, "heard SIGHUP")
        assert fetch(http, "/v1/kv")[0] == 401
        assert _typed(host, "-m", "quorate", "kv", "get", "last", "--address", host.address).stdout == "SIGHUP"
        assert _typed(host, "-c", READ).stdout == "b'SIGHUP'\n"
        run.send_signal(signal.SIGUSR2)
        assert run.wait(DEADLINE_S) == 0
    assert host.log.count("serving as") == 1


@pytest.mark.slow
def test_a_key_in_a_variable_of_any_name_reaches_the_applications_clients(host: Host) -> None:
    """Only the option of `run` names that variable."""
    host.variables["SHOP_SECRET"] = one_line(generate())
    program = "import quorate; quorate.SyncClient(timeout_s=60).kv.put('seat', 'ann')"
    done = _typed(host, *RUN, *PATIENT, "--key", "env:SHOP_SECRET", sys.executable, "-c", program)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_the_application_goes_on_with_its_client_after_a_recovery(host: Host, tmp_path: Path) -> None:
    """Its next call may hear of the recovery.  The server is not restarted."""
    program = (
        "import os, quorate, signal\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})\n"
        "client = quorate.hosted(timeout_s=60).start()\n"
        "client.kv.put('last', 'before')\n"
        "print('parent', os.getpid(), flush=True)\n"
        "signal.sigwait({signal.SIGHUP})\n"
        "try: client.kv.get('last')\n"
        "except quorate.ClusterReplaced: pass\n"
        "assert client.kv.cas('last', 'before', 'after')"
    )
    lost = Host(tmp_path / "lost")
    line = "--peer", lost.address, sys.executable, "-c", program
    recover = "-m", "quorate", "recover", "--address", host.address
    with _listener(lost) as other, host.running(*RUN, *PATIENT, *line) as run:
        _pid(host, "parent")
        with SyncClient(host.address, timeout_s=60) as client:
            wait_until("both vote", lambda: len(client.status()["voters"]) == 2)
        os.killpg(other.pid, signal.SIGSTOP)
        os.kill(lost.server_pid, signal.SIGKILL)
        os.killpg(other.pid, signal.SIGKILL)
        wait_until("it would recover", lambda: "--yes to confirm" in _typed(host, *recover).stderr)
        assert _typed(host, *recover, "--yes").returncode == 0
        assert _typed(host, "-c", READ).stdout == "b'before'\n"
        run.send_signal(signal.SIGHUP)
        assert run.wait(DEADLINE_S) == 0
    assert "restarting" not in host.log


@pytest.mark.slow
def test_the_sockets_of_a_socket_unit_are_the_applications_alone(host: Host) -> None:
    """The first program does what systemd does."""
    activate = (
        "import os, socket, sys\n"
        f"os.dup2(socket.create_server(('127.0.0.1', {host.port})).detach(), 3); os.set_inheritable(3, True)\n"
        "os.environ.update(LISTEN_FDS='1', LISTEN_PID=str(os.getpid()))\n"
        "os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"
    )
    serve = (
        "import os, socket\n"
        "assert (os.environ['LISTEN_FDS'], os.environ['LISTEN_PID']) == ('1', str(os.getpid()))\n"
        "print('parent', os.getpid(), flush=True)\n"
        "socket.socket(fileno=3).accept()[0].sendall(b'served')"
    )
    with host.running("-c", activate, *RUN, *PATIENT, sys.executable, "-c", serve) as run:
        listener = os.readlink(f"/proc/{_pid(host, 'parent')}/fd/3")
        assert listener not in map(_target, Path(f"/proc/{host.server_pid}/fd").iterdir())
        with socket.create_connection(("127.0.0.1", host.port), DEADLINE_S) as connection:
            assert connection.recv(6) == b"served"
        assert run.wait(DEADLINE_S) == 0


def _target(link: Path) -> str:
    with suppress(OSError):
        return os.readlink(link)
    return ""


@pytest.mark.long
@pytest.mark.parametrize("under", [(), (*RUN, *PATIENT, sys.executable)], ids=["hosted", "run"])
def test_a_relative_folder_of_backups_outlasts_a_change_of_directory(host: Host, under: tuple[str, ...]) -> None:
    """The server is restarted after the change, and its final backup serves an empty disk."""
    (host.folder / "backups").mkdir()
    (elsewhere := host.folder / "elsewhere").mkdir()
    host.variables["QUORATE_BACKUP_TO"] = "backups"
    program = (
        "import os, quorate, signal\n"
        "client = quorate.hosted(timeout_s=60).start()\n"
        "client.kv.put('last', 'but one')\n"
        "os.chdir('elsewhere')\n"
        "os.kill(int(open('../quorate-data/lock').read()), signal.SIGKILL)\n"
        "client.kv.put('last', 'words')"
    )
    with host.running(*under, "-c", program) as main:
        assert main.wait() == 0
    assert not list(elsewhere.iterdir())
    host.variables["QUORATE_DATA_DIR"] = "empty"
    assert _typed(host, *under, "-c", READ).stdout == "b'words'\n"


class _Screen:
    """An interactive shell at a terminal."""

    def __init__(self, keys: int) -> None:
        self._keys = keys
        self.text = ""

    def type(self, keys: str, until: str) -> None:
        start = len(self.text)
        os.write(self._keys, keys.encode())
        while until not in self.text[start:]:
            assert select([self._keys], [], [], DEADLINE_S)[0], self.text
            self.text += os.read(self._keys, 4096).decode(errors="replace")


@contextmanager
def _chat(host: Host, then: str = "") -> Iterator[_Screen]:
    """A shell in whose foreground CHAT runs under `run`.  then: the rest of that command line."""
    (host.folder / "chat.py").write_text(CHAT)
    keys, device = pty.openpty()
    line = ["setsid", "--ctty", "bash", "--norc", "--noediting", "+o", "history", "-i"]
    variables = environment(host.variables)
    with subprocess.Popen(line, cwd=host.folder, env=variables, stdin=device, stdout=device, stderr=device):
        os.close(device)
        try:
            screen = _Screen(keys)
            screen.type(f"{sys.executable} -m quorate run --grace 120 {sys.executable} chat.py{then}\n", until="asking")
            screen.type("hello\n", until="HELLO")
            yield screen
        finally:
            os.close(keys)  # The shell hangs up its jobs.


def _front(host: Host) -> int:
    """The process of `run` that the shell has started."""
    return int(_stat(int(_stat(host.server_pid)[1]))[1])


@pytest.mark.slow
def test_the_application_has_the_terminal_with_ctrl_c_once_and_ctrl_z(host: Host) -> None:
    """Ctrl-C begins no grace, and the server goes on while the job is suspended."""
    with _chat(host) as screen:
        screen.type("\x03", until="SIGINT")
        screen.type("\x1a", until="Stopped")
        with SyncClient(host.address, timeout_s=60) as client:
            client.kv.put("while", "suspended")
        screen.type("fg; echo code $?\n", until="SIGCONT")
        # Signals are passed on in order, so a second SIGINT would come before this one.
        os.kill(_front(host), signal.SIGUSR1)
        screen.type("", until="SIGUSR1")
        screen.type("bye\n", until="code 5")
    assert screen.text.count("SIGINT") == 1
    assert "stopping within" not in screen.text


@pytest.mark.slow
def test_a_job_that_is_continued_at_once_does_not_stay_suspended(host: Host) -> None:
    """`run` holds a signal back for a moment, so the application gets this SIGTSTP after the shell's SIGCONT."""
    with _chat(host, then="; fg; echo code $?") as screen:
        front = _front(host)
        os.kill(front, signal.SIGTSTP)
        screen.type("", until="SIGCONT")
        os.kill(front, signal.SIGUSR1)
        screen.type("", until="SIGUSR1")
        screen.type("bye\n", until="code 5")
