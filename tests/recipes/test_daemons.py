"""A forked process that closes all its descriptors, as daemons and Celery's beat do, keeps its hosted server."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate import SyncClient
from quorate.hosting.manager import process_name
from tests.support.hosting import STOPPED, Host
from tests.support.waiting import wait_until

pytestmark = pytest.mark.recipes

PULSE = """
import gc, os, time
from pathlib import Path
from quorate import ClientError, hosted

HERE = Path.cwd()
server = hosted()
client = server.start()
client.kv.put("pulses", "0")

def pulse():
    (HERE / "pid").write_text(str(os.getpid()))
    gc.collect()
    try:
        client.kv.put("pulses", str(int(client.kv.get("pulses").value) + server.is_ready()))
    except ClientError:
        pass
"""
CELERY = """
from celery import Celery, signals

app = Celery("program", broker="memory://")
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.1}}

@signals.before_task_publish.connect
def in_beat(**_):
    pulse()
"""
DAEMON = """
import ctypes, signal, sys

if os.fork():
    sys.exit()
os.setsid()
if os.fork():
    os._exit(0)
os.chdir("/")
os.closerange(3, 1024)
own = [os.open(HERE / "own", os.O_RDWR | os.O_CREAT) for _ in range(64)]
ctypes.PyDLL(None).sleep(1)  # No other thread runs meanwhile.
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
while not stops:
    pulse()
    time.sleep(0.1)
server.__exit__()
if all(os.path.samefile(number, HERE / "own") for number in own):
    print("its own files are open")
"""


@contextmanager
def pulsing(host: Host) -> Iterator[int]:
    """The id of the process that writes.  It is killed at the end, since a daemon has left its process group."""
    pid = int(wait_until("the daemon runs", (host.folder / "pid").read_text))
    name = process_name(pid)
    try:
        yield pid
    finally:
        if name and process_name(pid) == name:
            os.kill(pid, signal.SIGKILL)


def wait_for_pulses(host: Host, count: int) -> None:
    """Wait until the daemon has found its server ready so many more times."""
    with SyncClient(host.address, timeout_s=60) as client:

        def pulses() -> int:
            found = client.kv.get("pulses")
            assert found is not None
            return int(found.value)

        goal = pulses() + count
        wait_until("the daemon writes", lambda: pulses() >= goal)


@pytest.mark.parametrize(
    "line",
    [
        "-m celery --app program worker -B --concurrency 1 --without-mingle",
        "-m celery --app program beat --detach --logfile {0}/log --schedule {0}/schedule",
        "program.py",
    ],
    ids=["worker -B", "beat --detach", "double fork"],
)
def test_a_daemon_keeps_its_server_restarts_it_and_ends_it(tmp_path: Path, line: str) -> None:
    """The daemon's own files have the numbers that its locks had."""
    host = Host(tmp_path / "host")
    host.variables |= {"CELERY_BROKER_URL": "memory://", "PYTHONUNBUFFERED": "1"}
    (host.folder / "program.py").write_text(PULSE + (CELERY if "celery" in line else DAEMON))
    with host.running(*(word.format(host.folder) for word in line.split())) as main, pulsing(host) as pid:
        wait_for_pulses(host, 5)
        assert "has ended" not in host.log

        os.kill(first := host.server_pid, signal.SIGKILL)
        wait_until("the server is back", lambda: host.server_pid != first)
        wait_for_pulses(host, 2)
        assert "Traceback" not in host.log

        os.kill(main.pid if "-B" in line else pid, signal.SIGTERM)
        wait_until("the daemon and its server end", lambda: not (host.has_server() or process_name(pid)))
    assert "celery" in line or "its own files are open" in host.log


def test_children_that_end_or_run_another_program_keep_no_server(tmp_path: Path) -> None:
    """Nor do their notes stay."""
    program = """
import os, quorate, subprocess
with quorate.hosted():
    subprocess.Popen(["sleep", "600"], preexec_fn=os.getpid)
    os.waitpid(os.fork() or os._exit(0), 0)
"""
    host = Host(tmp_path / "host")
    with host.running("-c", program) as main:
        assert main.wait() == 0
        assert STOPPED in host.log
    assert not list(host.data_dir.glob("hosted/child-*"))
