"""An application that fails for want of its data does not keep its cluster from restoring its backup."""

import shutil
import signal
import sys
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from actors.edge.backups.lease import NAME, decode
from quorate.hosting.manager import process_name
from tests.support import hanging_target
from tests.support.hosting import Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RUN = ("-m", "quorate", "run", "--grace", "120", "--")
BROKEN = (*RUN, "sh", "-c", "echo attempt; exit 3")
AGAIN = "the application will be restarted"
SHOW = "print('seat of', client.kv.get('seat').value, flush=True)"
READERS = {
    "start": "import quorate; client = quorate.hosted(timeout_s={}).start(); " + SHOW,
    "with": "import quorate\nwith quorate.hosted(timeout_s={}) as client: " + SHOW,
}


def host_of(target, name="host"):
    host = Host(target.parent / name)
    host.variables |= {"QUORATE_BACKUP_TO": str(target), "QUORATE_PROFILE": "local", **hanging_target.VARIABLES}
    return host


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved") / "target"
    folder.mkdir()
    write = "import quorate; quorate.hosted(timeout_s=60).start().kv.put('seat', 'ann')"
    with host_of(folder).running(*RUN, sys.executable, "-c", write) as run:
        assert run.wait(DEADLINE_S) == 0
    return folder


@pytest.fixture
def target(saved, tmp_path):
    """The target of a cluster that has stopped in order."""
    return shutil.copytree(saved, tmp_path / "target")


def change_lease(target, **fields):
    draft = target.parent / "draft"
    draft.write_bytes(replace(decode((target / NAME).read_bytes(), ""), **fields).encode())
    draft.replace(target / NAME)


def logged(host, text, times=1):
    wait_until(f"the log has {text!r} {times} times", lambda: host.log.count(text) >= times)


def test_three_replicas_come_back_after_a_crash_without_a_restart_by_the_platform(target):
    change_lease(target, released=False, ended=False)
    hosts = [host_of(target, name) for name in "abc"]
    reader = READERS["start"].format(3) + "; import signal; signal.pause()"
    with ExitStack() as stack:
        with hanging_target.hanging(target):
            for host in hosts:
                peers = " ".join(one.address for one in hosts)
                host.variables |= {"QUORATE_PEER": peers, "QUORATE_BOOTSTRAP_EXPECT": "3"}
                stack.enter_context(host.running(*RUN, sys.executable, "-c", reader))
            for host in hosts:
                logged(host, AGAIN)
        for host in hosts:
            logged(host, "seat of b'ann'")
            assert host.log.count("serving as") == 1


def test_a_broken_application_has_its_exit_code_once_the_cluster_is_back(target):
    host = host_of(target)
    with ExitStack() as stack:
        with hanging_target.hanging(target):
            run = stack.enter_context(host.running(*BROKEN))
            logged(host, AGAIN)
        assert run.wait(DEADLINE_S) == 3
    assert "attempt\n" in host.log.partition("restored 1 key")[2]


def test_an_application_that_ends_just_after_the_restore_gets_one_more_start(target):
    late = (
        "import os, time, quorate; server = quorate.hosted(timeout_s=60); server.start(); os.write(1, b'attempt\\n')\n"
        "while not server.is_ready(): time.sleep(0.05)\n"
        "os._exit(3)"
    )
    host = host_of(target)
    with ExitStack() as stack:
        with hanging_target.hanging(target):
            run = stack.enter_context(host.running(*RUN, sys.executable, "-c", late))
            logged(host, "attempt\n")
        assert run.wait(DEADLINE_S) == 3
    assert host.log.count("attempt\n") == 2


def test_sigterm_ends_the_wait_and_no_process_of_a_failed_start_is_left(target):
    host = host_of(target)
    script = "trap '' TERM; sleep 600 & echo $! >>children; exit 3"
    with hanging_target.hanging(target), host.running(*RUN, "sh", "-c", f"test -e children && exit 3; {script}") as run:
        logged(host, AGAIN, 2)
        assert process_name((host.folder / "children").read_text()) is None
        run.terminate()
        assert run.wait(DEADLINE_S) in (3, 128 + signal.SIGTERM)


@pytest.mark.parametrize("case", ["first start", "another name"])
def test_the_application_runs_once_if_no_restore_is_to_come(target, case):
    if case == "first start":
        shutil.rmtree(target)
        target.mkdir()
    else:
        change_lease(target, cluster_name="production")
    host = host_of(target)
    with hanging_target.hanging(target), host.running(*BROKEN) as run:
        assert run.wait(DEADLINE_S) == 3
    assert host.log.count("attempt\n") == 1
    assert AGAIN not in host.log


def test_a_damaged_backup_ends_the_wait(target):
    for path in target.glob("*.backup"):
        path.write_bytes(path.read_bytes()[:-9])
    host = host_of(target)
    with host.running(*BROKEN) as run:
        assert run.wait(DEADLINE_S) == 3
    assert "move the backup away" in host.log


def test_a_living_owner_ends_the_wait(target):
    renewals = iter(range(1000, 10**9))

    def renew():
        change_lease(target, released=False, renewals=next(renewals))

    renew()
    with host_of(target).running(*BROKEN) as run:
        wait_until("`run` ends", lambda: renew() or run.poll() is not None)
        assert run.returncode == 3


@pytest.mark.parametrize("form", ["start", pytest.param("with", marks=pytest.mark.long)])
def test_a_failed_program_without_run_ends_after_the_restore(target, form):
    host = host_of(target)
    with ExitStack() as stack:
        with hanging_target.hanging(target):
            program = stack.enter_context(host.running("-c", READERS[form].format(2)))
            logged(host, "will exit when the restore has finished")
        assert program.wait(DEADLINE_S) == 1
    assert "restored 1 key" in host.log
    with host.running("-c", READERS[form].format(60)) as program:
        assert program.wait(DEADLINE_S) == 0
    assert host.log.count("restored 1 key") == 1


WSGI = READERS["start"].format(2) + "\ndef app(*_): ..."
ASGI = f"""
import contextlib, fastapi, quorate
@contextlib.asynccontextmanager
async def lifespan(app):
    with quorate.hosted(timeout_s=2) as client:
        {SHOW}
        yield
app = fastapi.FastAPI(lifespan=lifespan)
"""


def gunicorn(host, program, *options):
    (host.folder / "web.py").write_text(program)
    return host.running("-m", "gunicorn", "--bind", f"127.0.0.1:{host.port}", *options, "web:app")


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "kind"),
    [(WSGI, "sync"), (WSGI, "gevent"), (ASGI, "uvicorn.workers.UvicornWorker")],
    ids=["sync", "gevent", "lifespan"],
)
def test_gunicorn_without_run_replaces_workers_that_have_failed_during_the_restore(target, program, kind):
    host = host_of(target)
    with ExitStack() as stack:
        with hanging_target.hanging(target):
            master = stack.enter_context(gunicorn(host, program, "--workers", "2", "--worker-class", kind))
            logged(host, "will exit when the restore has finished")
        logged(host, "b'ann'", 2)
        assert master.poll() is None
        assert host.log.count("restored 1 key") == 1


@pytest.mark.long
def test_gunicorn_still_halts_on_a_broken_program(target):
    with gunicorn(host_of(target), "import quorate; quorate.hosted().start(); 1 / 0") as master:
        assert master.wait(DEADLINE_S) == 3
