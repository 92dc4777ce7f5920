"""Django's connections around a job are treated as around a request (docs/applications/jobs.md)."""

import subprocess
import sys

import pytest

from tests.support.command import ROOT

pytestmark = pytest.mark.recipes

SITE = """
import django, sqlite3, sys
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.db.backends.sqlite3.base import DatabaseWrapper
from quorate import Queue, Replicated, command, consume
from quorate.testing import MemoryClient

settings.configure(DEBUG=True, DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
django.setup()

class Site(Replicated, name="site"):
    jobs: Queue[int]

    @command
    def add(self) -> None:
        self.jobs.append(1)

def is_open(raw):
    try:
        return bool(raw.execute("select 1"))
    except sqlite3.ProgrammingError:
        return False

# Django takes SQLite's connections to be immortal.
DatabaseWrapper.is_usable = lambda self: is_open(self.connection)
client, used, logged = MemoryClient(), [], []
site = Site.on(client)

def ask(_):
    connection.cursor().execute("select 1")
    used.append(connection.connection)
    logged.append(len(connection.queries))

async def ask_async(job):
    await sync_to_async(ask)(job)

def one_job():
    site.add()
    client.drain()
    return used.pop()
"""

STORIES = {
    "a job leaves no connection open": """
for handler in ask, ask_async, lambda job: ask_async(job):
    with consume(site.jobs, handler, attempts=1):
        assert not is_open(one_job())
""",
    "a persistent connection is kept, and its death costs no attempt": """
settings.DATABASES["default"]["CONN_MAX_AGE"] = None
with consume(site.jobs, ask, attempts=1):
    first = one_job()
    assert one_job() is first
    first.close()
    assert is_open(one_job())
assert logged == [1, 1, 1]
""",
    "the transaction of an async test stays open, and has the job's queries": """
async def test():
    async with consume(site.jobs, ask_async, attempts=1):
        await site.add.aio()
        await client.drain_aio()

with transaction.atomic():
    async_to_sync(test)()
    assert used == [connection.connection] and is_open(used[0])
""",
}


@pytest.mark.parametrize("story", STORIES)
def test_a_job_has_djangos_connections_as_a_request_does(story, tmp_path):
    line = [sys.executable, "-c", SITE + STORIES[story], tmp_path / "db"]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
