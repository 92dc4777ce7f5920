"""Django's tests of a program with `hosted().start()` at import never reach its data."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.support.command import ROOT

pytestmark = pytest.mark.recipes

FILES = {
    "settings.py": "SECRET_KEY = 'test'\nROOT_URLCONF = 'urls'\nINSTALLED_APPS = ['early.Early']\n",
    # The earliest moment: Django has no test runner yet.
    "early.py": """
from django.apps import AppConfig

class Early(AppConfig):
    name = "early"

    def ready(self):
        import store
        store.client.kv.put("imported", "yes")
""",
    "manage.py": """
import multiprocessing, os, sys
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ["START_METHOD"])
    execute_from_command_line(sys.argv)
""",
    "urls.py": """
from django.http import JsonResponse
from django.urls import path
from quorate import hosted

server = hosted()
client = server.start()

def visit(request):
    return JsonResponse([server.is_ready(), client.kv.cas("visited", None, "yes")], safe=False)

urlpatterns = [path("visit", visit)]
""",
    "test_more.py": """
import unittest
from django.test import SimpleTestCase
from quorate import consume, hosted
from store import client, shop

class Both:
    def setUp(self):
        self.assertEqual(client.kv.list().items, [])
        shop.log_in("t1", "ann")

    def test_mail(self):
        sent = []
        with consume(shop.outbox, sent.append):
            client.drain(600)
        self.assertEqual(sent, ["Welcome, ann"])

    def test_another_block(self):
        with hosted() as other:
            self.assertEqual(other.kv.list(), client.kv.list())

class Plain(Both, unittest.TestCase):
    pass

class Views(Both, SimpleTestCase):
    def test_first_visit(self):
        self.assertEqual(self.client.get("/visit").json(), [True, True])

    def test_first_visit_again(self):
        self.test_first_visit()

    async def test_async_block(self):
        async with hosted() as other:
            self.assertEqual(await other.kv.list(), client.kv.list())
""",
}


@pytest.mark.parametrize(
    ("line", "start_method"),
    [
        ("manage.py test", "fork"),
        ("-m django test", ""),
        ("manage.py test --parallel 2", "fork"),
        ("manage.py test --parallel 2", "spawn"),
        ("-m pytest tests.py test_more.py", ""),
        pytest.param("-m pytest tests.py test_more.py -n 2", "", marks=pytest.mark.long),
    ],
)
def test_each_test_starts_empty_and_no_server_starts(tmp_path: Path, line: str, start_method: str) -> None:
    """A server would make its data directory."""
    pages = "".join((ROOT / f"docs/how-to/{name}.md").read_text() for name in ("application-tests", "django"))
    page = dict(re.findall(r"```python\n# (\S+)\n(.*?)```", pages, re.DOTALL))
    for name, text in (FILES | {name: page[name] for name in ("shop.py", "store.py", "tests.py")}).items():
        (tmp_path / name).write_text(text)
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | {
        "DJANGO_SETTINGS_MODULE": "settings",
        "START_METHOD": start_method,
        "QUORATE_DATA_DIR": str(tmp_path / "data"),
        "QUORATE_BIND": f"127.0.0.1:{free_ports(1)}",
        "QUORATE_HTTP": "off",
    }

    done = subprocess.run(
        [sys.executable, *line.split()], cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search("Ran 8 tests|8 passed", done.stdout + done.stderr)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("imports", "arguments"),
    [("django.core.management", ["test"]), ("pytest_django", [])],
    ids=["a stage named test", "an imported helper of tests"],
)
def test_a_program_that_only_looks_like_tests_gets_no_store_in_memory(
    tmp_path: Path, imports: str, arguments: list[str]
) -> None:
    """It would lose all its data at its end, and nothing would say so."""
    (tmp_path / "worker.py").write_text(
        f"import django.conf, {imports}\n"
        "from quorate.hosting.django_tests import store_of_tests\n"
        "assert store_of_tests() is None\n"
    )
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}

    subprocess.run(
        [sys.executable, "worker.py", *arguments],
        cwd=tmp_path,
        env=variables | {"DJANGO_SETTINGS_MODULE": "settings"},
        check=True,
    )
