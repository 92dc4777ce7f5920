"""The layer for Channels and the backend for tasks, in the project django_site with the manual's settings."""

import shutil
import subprocess
import sys
from contextlib import ExitStack, suppress
from importlib.util import find_spec

import pytest
from websockets.exceptions import InvalidHandshake
from websockets.sync.client import connect

from quorate.testing import Servers
from tests.support.asgi_replicas import asgi_replicas
from tests.support.command import ROOT, environment
from tests.support.pages import one_with
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.recipes

SETTINGS = "SECRET_KEY = 'test'\nALLOWED_HOSTS = ['127.0.0.1']\nROOT_URLCONF = 'web'\nINSTALLED_APPS = []\n"
ALIASES = "default", "other", "third"


@pytest.fixture
def site(tmp_path):
    shutil.copytree(ROOT / "tests/recipes/django_site", tmp_path, dirs_exist_ok=True)
    settings = [one_with("docs/applications/django.md", name) for name in ("CHANNEL_LAYERS", "TASKS")]
    (tmp_path / "settings.py").write_text("".join([SETTINGS, *settings]))
    return tmp_path


def python(site, *arguments, **more):
    """Run a command that must not start a server, which would make its data directory."""
    variables = {"PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "settings", "QUORATE_DATA_DIR": "data"} | more
    subprocess.run([sys.executable, *arguments], cwd=site, env=environment(variables), timeout=120, check=True)
    assert not (site / "data").exists()


def visit(replica):
    def attempt():
        with suppress(InvalidHandshake):
            return ExitStack().enter_context(connect(f"ws://127.0.0.1:{replica.port}/", proxy=None, max_queue=None))

    return wait_until("a websocket opens", attempt)


def test_the_projects_tests_pass_in_memory(site):
    python(site, "-m", "django", "test", "cases")


def test_a_task_belongs_to_its_transaction(site):
    with (site / "settings.py").open("a") as settings:
        settings.write(f"DATABASES = { {name: {'ENGINE': 'django.db.backends.sqlite3'} for name in ALIASES} }")
    python(site, "-m", "django", "test", "commit_cases")


@pytest.mark.long
def test_a_task_belongs_to_its_transaction_on_postgres(site, postgres):
    address = dict(part.split("=") for part in postgres.split())
    server = {"ENGINE": "django.db.backends.postgresql", "HOST": address["host"], "USER": address["user"]}
    with (site / "settings.py").open("a") as settings:
        settings.write(f"DATABASES = { {name: server | {'NAME': name, 'PORT': address['port']} for name in ALIASES} }")
    python(site, "-m", "django", "test", "commit_cases")


# This needs Django 6. tests/package/test_versions.py runs this file on Django 5.2 too, where a skip would fail CI.
if find_spec("django") and find_spec("django.tasks"):

    @pytest.mark.parametrize("first", ["django.tasks", "django_tasks"])
    def test_djangos_tasks_and_their_backport_work_side_by_side(site, first):
        command = "from django.core.management import execute_from_command_line as run"
        python(site, "-c", f"import {first}; {command}; run(['', 'test', 'library_cases'])")


def test_a_task_that_pythons_exit_breaks_is_left_to_another_worker(site):
    with Servers() as servers:
        for step in "exit", "resume":
            python(site, "exiting.py", step, QUORATE_CLIENT_ONLY="true", QUORATE_ADDRESS=servers.addresses[0])


@pytest.mark.parametrize(("module", "name"), [("layer", "_Channels"), ("task_store", "Tasks")])
def test_a_backend_reads_the_rows_of_earlier_releases(site, module, name):
    imports = f"from quorate.django.{module} import {name}; from quorate.testing import check_shape"
    shape = ROOT / f"tests/releases/django-{'layer' if module == 'layer' else 'tasks'}.shape.json"
    python(site, "-c", f"{imports}; import os; os.environ['CI'] = 'true'; check_shape({name}, {str(shape)!r})")


def test_a_management_command_starts_no_server(site):
    python(site, "-m", "django", "check")


@pytest.mark.parametrize(("module", "missing"), [("layer", ["django_tasks", "django.tasks"]), ("tasks", ["channels"])])
def test_a_backend_needs_only_its_own_dependency(site, module, missing):
    python(site, "-c", f"import sys; sys.modules.update(dict.fromkeys({missing})); import quorate.django.{module}")


def test_a_task_reaches_a_websocket_by_settings_alone(site):
    """A task that is running when uvicorn stops also gets the time to finish."""
    with asgi_replicas(site, "web:app", 1) as (replica,), visit(replica) as visitor:
        task_id = replica.ask("/announce/hello")
        assert visitor.recv(DEADLINE_S) == "hello"
        wait_until("the task has finished", lambda: replica.ask(f"/result/{task_id}") == "SUCCESSFUL 1")

        replica.ask("/announce/outlast")
        assert visitor.recv(DEADLINE_S) == "outlast"
        visitor.close()
        replica.process.terminate()
        replica.process.wait(DEADLINE_S)
        assert (site / "finished").exists()


@pytest.mark.long
@pytest.mark.parametrize("victim", range(3))
def test_messages_and_a_running_task_outlast_a_replica(site, victim):
    with asgi_replicas(site, "web:app", 3) as replicas, ExitStack() as stack:
        visitors = [stack.enter_context(visit(one)) for one in replicas]
        task_id = replicas[victim].ask("/announce/hold")  # Only this replica has had a request, and so has a worker.
        assert [one.recv(DEADLINE_S) for one in visitors] == ["hold"] * 3
        del visitors[victim]
        sent = [[f"{name} {number}" for number in range(150)] for name in "ab"]
        for visitor, texts in zip(visitors, sent, strict=True):
            for text in texts:
                visitor.send(text)
        heard = [[one.recv(DEADLINE_S) for _ in range(20)] for one in visitors]
        replicas[victim].kill()
        for visitor, texts in zip(visitors, heard, strict=True):
            texts += [visitor.recv(DEADLINE_S) for _ in range(280)]

        assert heard[0] == heard[1]
        assert [[text for text in heard[0] if text[0] == name] for name in "ab"] == sent
        (site / "release").touch()
        wait_until("the task runs again", lambda: replicas[victim - 1].ask(f"/result/{task_id}") == "SUCCESSFUL 2")
