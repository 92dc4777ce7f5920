"""The outbox of Django's tasks in real processes. django_site/commit_cases.py tests its rules in memory."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from quorate.testing import Servers
from tests.support.command import ROOT, environment

pytestmark = pytest.mark.recipes

SETTINGS = """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["127.0.0.1"], "chores"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.sqlite"}}
TASKS = {"default": {"BACKEND": "quorate.django.tasks.TaskBackend", "OPTIONS": %r}}
INSTALLED_APPS = %r
"""
CHORES = """
import importlib, os, pathlib, django
from django.db.transaction import atomic, on_commit
from tests.support.waiting import wait_until

tasks = importlib.import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
urlpatterns = []

@tasks.task
def note():
    with open("notes", "a") as notes:
        notes.write("ran")

def enqueue():
    with atomic():
        note.enqueue()

def die_after_commit():
    with atomic():
        on_commit(lambda: os._exit(0))
        note.enqueue()

def work():
    with tasks.default_task_backend.worker():
        wait_until("the task has run", pathlib.Path("notes").exists)

def work_beside_other_databases():
    # The first never answers. All are added at run time, and so lack Django's defaults.
    import threading
    from django.db import connections
    from django.db.backends.signals import connection_created

    def never_answer(connection, **_):
        if connection.alias == "silent":
            threading.Event().wait()

    connection_created.connect(never_answer)
    default = connections.settings.pop("default")
    added = {name: value for name, value in default.items() if name != "TEST"}
    connections.settings.update(silent=added | {"NAME": "silent"}, broken={"ENGINE": "none"}, default=added)
    work()

def enqueue_as_tenant(then=lambda: None):
    django.db.connection.set_schema("acme")
    with atomic():
        on_commit(then)
        assert note.get_result(note.enqueue().id).status == "READY"

@tasks.task
def enter_tenant():
    before = django.db.connection.schema_name
    django.db.connection.set_schema("acme")
    return before

def work_in_tenants():
    results = [enter_tenant.enqueue() for _ in range(5)]
    with tasks.default_task_backend.worker():
        wait_until("all have run", lambda: all(one.refresh() or one.is_finished for one in results))
    assert {one.return_value for one in results} == {"public"}

def die_as_tenant():
    enqueue_as_tenant(lambda: os._exit(0))

def count_workers_after_a_request():
    import threading, wsgiref.util, django.core.wsgi
    wsgiref.util.setup_testing_defaults(environ := {})
    django.core.wsgi.get_wsgi_application()(environ, lambda *_: None)
    print("workers:", sum(one.name == "quorate-outbox" for one in threading.enumerate()))
"""
MIGRATION = """
from django.db import migrations
import chores

class Migration(migrations.Migration):
    operations = [migrations.RunPython(lambda *_: chores.note.enqueue())]
"""


class Site:
    def __init__(self, folder, address):
        self.folder, self._address = folder, address
        (folder / "chores.py").write_text(CHORES)

    def install(self, *apps, **options):
        (self.folder / "settings.py").write_text(SETTINGS % (options, [*apps]))

    def manage(self, *arguments, code=0):
        variables = {"PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "settings", "PYTHONDONTWRITEBYTECODE": "1"}
        variables |= {"QUORATE_CLIENT_ONLY": "true", "QUORATE_ADDRESS": self._address}
        command = [sys.executable, "-m", "django", *arguments]
        done = subprocess.run(
            command, cwd=self.folder, env=environment(variables), capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    def call(self, function, code=0):
        return self.manage("shell", "-c", f"import chores; chores.{function}()", code=code)

    def outbox_rows(self):
        with closing(sqlite3.connect(self.folder / "site.sqlite")) as database:
            return database.execute("SELECT count(*) FROM quorate_outbox").fetchone()[0]


@pytest.fixture
def site(tmp_path):
    with Servers() as servers:
        yield Site(tmp_path, servers.addresses[0])


def test_a_separate_worker_runs_the_task_of_a_process_that_has_died(site):
    site.install("quorate.django.apps.OutboxOnly")
    site.manage("migrate")
    site.call("die_after_commit")
    assert "workers: 0" in site.call("count_workers_after_a_request")
    assert site.outbox_rows() == 1
    site.call("work")
    assert (site.folder / "notes").read_text() == "ran"

    site.install("quorate.django")
    assert "workers: 1" in site.call("count_workers_after_a_request")


def test_a_database_that_is_silent_or_broken_stops_no_other_sweep(site):
    site.install("quorate.django.apps.OutboxOnly")
    site.manage("migrate")
    site.call("die_after_commit")
    assert "cannot sweep the outbox of the database 'broken'" in site.call("work_beside_other_databases")


TENANTS = """
SHARED_APPS = ["django_tenants", "customers", "django.contrib.contenttypes", "quorate.django.apps.OutboxOnly"]
INSTALLED_APPS, TENANT_APPS = SHARED_APPS, SHARED_APPS[2:%d]
TENANT_MODEL, DATABASE_ROUTERS = "customers.Customer", ["django_tenants.routers.TenantSyncRouter"]
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": "postgres", "USER": "shop", "HOST": %r}}
"""


@pytest.mark.long
def test_an_outbox_of_each_tenant_is_refused_and_the_shared_one_works(site, postgres):
    def install(*, is_shared):
        site.install()
        with (site.folder / "settings.py").open("a") as settings:
            settings.write(TENANTS % (3 if is_shared else 4, postgres.split()[0].removeprefix("host=")))

    (site.folder / "customers").mkdir()
    (site.folder / "customers/models.py").write_text(
        "from django_tenants.models import TenantMixin\nclass Customer(TenantMixin): pass\n"
    )
    install(is_shared=False)
    site.manage("makemigrations", "customers")
    site.manage("migrate_schemas")
    site.manage("shell", "-c", "from customers.models import Customer; Customer.objects.create(schema_name='acme')")
    assert "in SHARED_APPS but not in TENANT_APPS" in site.call("enqueue_as_tenant", code=1)

    install(is_shared=True)
    assert "drop the tenant's table" in site.call("enqueue_as_tenant", code=1)
    drop = "from django.db import connection; connection.cursor().execute('DROP TABLE acme.quorate_outbox')"
    site.manage("shell", "-c", drop)
    for function in ("enqueue_as_tenant", "die_as_tenant"):
        site.call(function)
        site.call("work")
        (site.folder / "notes").unlink()
    site.call("work_in_tenants")


def test_each_step_of_the_upgrade_gets_its_advice_and_none_blocks_migrate(site):
    site.install(enqueue_on_commit=True)
    said = site.manage("migrate")
    assert said.count("remove enqueue_on_commit") == 1
    assert 'Add "quorate.django" to INSTALLED_APPS' in said
    assert 'Add "quorate.django" to INSTALLED_APPS' in site.call("enqueue", code=1)

    site.install("quorate.django", enqueue_on_commit=True)
    assert "Run `manage.py migrate --database default`" in site.call("enqueue", code=1)
    site.manage("migrate")
    site.call("enqueue")
    site.call("work")


def test_a_migration_may_enqueue_a_task_before_the_table_exists(site):
    (migrations := site.folder / "blog/migrations").mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_initial.py").write_text(MIGRATION)
    site.install("quorate.django", "blog")
    said = site.manage("migrate")
    assert said.index("blog.0001") < said.index("quorate.0001")
    site.call("work")


def test_a_test_leaves_the_tasks_of_the_development_database_alone(site):
    """Django replaces no database if no test asks for one."""
    (site.folder / "tests_of_site.py").write_text(
        "import unittest, chores\n"
        "class Test(unittest.TestCase):\n"
        "    def test_worker(self):\n"
        "        chores.note.enqueue()\n"
        "        chores.work()\n"
    )
    site.install("quorate.django")
    site.manage("migrate")
    site.call("die_after_commit")
    assert "Ran 1 test" in site.manage("test", "tests_of_site")
    assert site.outbox_rows() == 1
