"""Django's tests of a program with `hosted().start()` at import never reach its data."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from quorate import Queue, Replicated, command, consume
from quorate.memory import MemoryClient, memory_of
from tests.ports import free_ports
from tests.support.command import ROOT

pytestmark = pytest.mark.recipes

FILES = {
    "settings.py": "SECRET_KEY = 'test'\nROOT_URLCONF = 'urls'\nINSTALLED_APPS = ['early.Early']\n",
    "store.py": "from shop import Shop\nfrom state import client\nshop = Shop.on(client)\n",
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


def run_tests(tmp_path: Path, line: str, **more: str) -> subprocess.CompletedProcess[str]:
    """Run Python in the project's folder, with more variables."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | {
        "DJANGO_SETTINGS_MODULE": "settings",
        **more,
        "QUORATE_DATA_DIR": str(tmp_path / "data"),
        "QUORATE_BIND": f"127.0.0.1:{free_ports(1)}",
        "QUORATE_HTTP": "off",
    }
    return subprocess.run(
        [sys.executable, *line.split()], cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
    )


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
    pages = "".join((ROOT / f"docs/applications/{name}.md").read_text() for name in ("testing", "django"))
    page = dict(re.findall(r"```python\n# (\S+)\n(.*?)```", pages, re.DOTALL))
    for name, text in (FILES | {name: page[name] for name in ("shop.py", "state.py", "tests.py")}).items():
        (tmp_path / name).write_text(text)

    done = run_tests(tmp_path, line, START_METHOD=start_method)

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search("Ran 8 tests|8 passed", done.stdout + done.stderr)
    assert not (tmp_path / "data").exists()


CLASS_DATA = """
import os
from dataclasses import dataclass
import pytest
from asgiref.sync import async_to_sync
from django.db import connection
from django.test import TestCase
from quorate import Queue, Replicated, Table, command, consume, hosted

if os.environ["TRANSACTIONS"] == "no":
    connection.features.supports_transactions = False

@dataclass
class User:
    email: str

class Shop(Replicated, name="shop"):
    users: Table[int, User] = Table(unique=["email"])
    stock: Table[str, int]
    orders: Queue[str]

    @command
    def add(self, name: str, count: int) -> int:
        self.stock[name] = self.stock.get(name, 0) + count
        return self.stock[name]

    @command
    def hand_over(self, email: str, to: int) -> list[int]:
        before = [key for key, _ in self.users.by("email").find(email)]
        for key in before:
            del self.users[key]
        self.users[to] = User(email)
        return before

    @command
    def order(self, name: str) -> None:
        self.orders.append(name, delay_s=60)

async def greet():
    async with hosted() as other:
        await other.kv.put("greeting", "hello")

@pytest.fixture(autouse=True)
def written_once():
    assert hosted().start().kv.cas("fixture", None, "yes")

class AStocked(TestCase):
    tea = 5

    @classmethod
    def setUpTestData(cls):
        cls.store = hosted().start()
        async_to_sync(greet)()
        cls.shop = Shop.on(cls.store)
        cls.shop.add("tea", 5)
        cls.shop.hand_over("sales", 1)
        cls.shop.order("tea")
        cls.store.kv.put("offer", "yes", lease=cls.store.kv.grant(60))

    def test_one(self):
        assert (self.shop.add("tea", 1), self.shop.add("rum", 1)) == (self.tea + 1, 1)
        assert self.shop.hand_over("sales", 2) == [1]
        assert self.store.kv.cas("greeting", "hello", "bye")
        sent = []
        with consume(self.shop.orders, sent.append):
            self.store.drain(59)
            assert not sent and self.store.kv.get("offer")
            self.store.drain(2)
            assert sent == ["tea"] and not self.store.kv.get("offer")

    test_two = test_three = test_one

class BDerived(AStocked):
    tea = 7

    @classmethod
    def setUpTestData(cls):
        super().setUpTestData()
        Shop.on(cls.store).add("tea", 2)

class CUnstocked(TestCase):
    def test_empty(self):
        assert Shop.on(hosted().start()).add("tea", 1) == 1

class DBroken(CUnstocked):
    @classmethod
    def setUpTestData(cls):
        Shop.on(hosted().start()).add("tea", 1)
        raise ValueError("broken")

class EAfterBroken(CUnstocked):
    pass

def test_db_keeps_the_writes_of_earlier_fixtures(db):
    assert [one.key for one in hosted().start().kv.list().items] == ["fixture"]
"""


@pytest.mark.parametrize(
    ("line", "transactions", "outcome"),
    [
        ("django test", "yes", r"Ran 8 tests.*FAILED \(errors=1\)"),
        ("django test", "no", r"Ran 8 tests.*FAILED \(errors=1\)"),
        ("pytest", "yes", "= 9 passed, 1 error"),
        ("pytest --reruns=1", "yes", "= 9 passed, 1 error, 1 rerun"),
    ],
    ids=["django", "without transactions", "pytest", "with reruns"],
)
def test_the_data_of_set_up_test_data_lasts_for_its_class(
    tmp_path: Path, line: str, transactions: str, outcome: str
) -> None:
    """Each test changes it and moves the clock.  The set-up of one class fails."""
    (tmp_path / "test_shop.py").write_text(CLASS_DATA)
    (tmp_path / "settings.py").write_text("DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3'}}")

    done = run_tests(tmp_path, f"-m {line}", TRANSACTIONS=transactions)

    assert re.search(outcome, done.stdout + done.stderr, re.DOTALL), done.stdout + done.stderr


def test_a_job_that_runs_at_the_end_of_the_set_up_runs_again_for_the_next_test() -> None:
    """Its claim would otherwise come back without a handler."""

    class Post(Replicated, name="post"):
        letters: Queue[str]

        @command
        def send(self) -> None:
            self.letters.append("hello")

    with MemoryClient() as client:
        post, memory, saved = Post.on(client), memory_of(client), []
        post.send()
        with consume(post.letters, lambda _: saved.append(memory.save())):
            client.drain()
            memory.roll_back(saved[0])
            client.drain()
    assert len(saved) == 2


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
        "from quorate.hosting.isolation import store_of_tests\n"
        "assert store_of_tests() is None\n"
    )
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}

    subprocess.run(
        [sys.executable, "worker.py", *arguments],
        cwd=tmp_path,
        env=variables | {"DJANGO_SETTINGS_MODULE": "settings"},
        check=True,
    )
