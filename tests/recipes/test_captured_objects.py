"""`run_command` loses no row of a real cursor, query or upload: it stores them all, or refuses and stores nothing."""

import os
import subprocess
import sys

import pytest

from tests.support.command import ROOT

pytestmark = pytest.mark.recipes

SITE = """
import csv, io, itertools, sys
from dataclasses import dataclass
from quorate import Replicated, SyncClient, Table, run_command, run_query

@dataclass
class User:
    name: str

class Site(Replicated, name="site"):
    users: Table[int, User] = Table(unique=["name"])
    orders: Table[int, dict[str, int]]

client, instances = SyncClient(sys.argv[1], timeout_s=60), itertools.count()
LINES, SELECT = b"".join(b"%d\\n" % number for number in range(50)), "SELECT generate_series(1, 50)"

def load(site, rows):
    for row in rows:
        site.users.add(User(str(row)))

def load_csv(site, file):
    load(site, csv.reader(io.TextIOWrapper(file, "utf-8")))

def outcome(function, *arguments):
    # The first use of a unique index makes a function run again.
    site = Site.on(client, str(next(instances)))
    try:
        run_command(site, function, *arguments)
    except TypeError as error:
        assert "may run more than once" in str(error), error
        assert run_query(site, lambda site: len(site.users)) == 0
        return "refused"
    return run_query(site, lambda site: len(site.users))
"""
PSYCOPG = """
import psycopg

with psycopg.connect(sys.argv[2]) as database:
    for name in "", "on_the_server":
        with database.cursor(name) as cursor:
            cursor.execute(SELECT)
            assert outcome(lambda site: load(site, cursor)) == "refused"
            assert outcome(lambda site: load(site, cursor.fetchall())) == "refused"
            assert outcome(lambda site, given: load(site, given["rows"]), {"rows": cursor}) == "refused"
            assert outcome(load, cursor.fetchall()) == 50
    cursor = database.cursor()
    assert outcome(lambda site: load(site, cursor.execute(SELECT))) == 50
    assert outcome(lambda site: load(site, range(cursor.rowcount))) == 50
    assert outcome(lambda site: load(site, database.execute(SELECT))) == 50
"""
SQLALCHEMY = """
import psycopg
from sqlalchemy import create_engine, func, orm, text

with orm.Session(create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(sys.argv[2]))) as session:
    select = text(SELECT)
    for result in session.execute(select), session.scalars(select), session.execute(select).mappings():
        assert outcome(lambda site: load(site, result)) == "refused"
        assert outcome(lambda site: load(site, result.all())) == "refused"
        assert outcome(load, result.all()) == 50
    query = session.query(func.generate_series(1, 50))
    assert outcome(lambda site: load(site, query)) == outcome(load, query) == 50
    assert outcome(lambda site: load(site, session.scalars(select))) == 50
"""
DJANGO = """
import django
from django.conf import settings
from django.db import connection, models
from django.test import RequestFactory

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[2]}})
django.setup()

class Person(models.Model):
    class Meta:
        app_label = "site"

with connection.schema_editor() as editor:
    editor.create_model(Person)
Person.objects.bulk_create(Person() for _ in range(50))
people, streamed, cursor = Person.objects.all(), Person.objects.iterator(), connection.cursor()
cursor.execute("SELECT id FROM site_person")
assert outcome(lambda site: load(site, people)) == outcome(load, Person.objects.values_list("id")) == 50
assert outcome(lambda site: load(site, streamed)) == "refused"
assert outcome(lambda site: load(site, cursor)) == outcome(load, cursor) == "refused"
assert outcome(lambda site: load(site, cursor.fetchall())) == "refused"

for settings.FILE_UPLOAD_MAX_MEMORY_SIZE in 10, 10_000:
    request = RequestFactory().post("/", {"upload": io.BytesIO(LINES)})
    assert outcome(lambda site: load(site, request.FILES["upload"].read().split())) == 50
    for function in load_csv, lambda site, upload: load_csv(site, upload.file):
        request = RequestFactory().post("/", {"upload": io.BytesIO(LINES)})
        assert outcome(function, request.FILES["upload"]) == 50
request = RequestFactory().post("/", LINES, "text/plain")
assert outcome(lambda site: load(site, request.read().split())) == "refused"
assert outcome(lambda site, request: load(site, request.body.split()), request) == 50
request = RequestFactory().post("/", LINES, "text/plain")
assert outcome(lambda site: load(site, request)) == "refused"
"""
FLASK = """
from flask import Flask, current_app, request

app = Flask("site")

def with_upload():
    return app.test_request_context("/?count=50", method="POST", data={"upload": (io.BytesIO(LINES), "users.txt")})

def only_reads(site):
    current_app.logger.debug("%s %s", request, request.files["upload"].filename)
    load(site, range(request.args.get("count", type=int)))

for function in only_reads, lambda site: load(site, request.files["upload"]):
    with with_upload():
        assert outcome(function) == 50
for function in lambda site: load(site, upload), lambda site: load(site, upload.read().split()):
    with with_upload():
        upload = request.files["upload"]
        assert outcome(function) == 50
with with_upload():
    assert outcome(load, request.files["upload"]) == 50
with with_upload():
    assert outcome(load_csv, request.files["upload"]) == 50
with with_upload():
    assert outcome(lambda site: load_csv(site, request.files["upload"].stream)) == 50
with app.test_request_context(method="POST", data=LINES):
    assert outcome(lambda site: load(site, request.stream)) == "refused"
    assert outcome(lambda site: load(site, request.get_data().split())) == 50

def adds_to_the_body(site):
    order = request.get_json()
    order["count"] += 10
    site.orders[1] = order
    load(site, range(order["count"]))

with app.test_request_context(method="POST", json={"count": 40}):
    assert outcome(adds_to_the_body) == 50
"""
FASTAPI = """
from fastapi import FastAPI, UploadFile
from fastapi.testclient import TestClient

app = FastAPI()

@app.post("/")
def view(captured: UploadFile, passed: UploadFile):
    return outcome(lambda site: load(site, captured.file)), outcome(lambda site, one: load(site, one.file), passed)

assert TestClient(app).post("/", files={"captured": LINES, "passed": LINES}).json() == [50, 50]
"""


@pytest.fixture
def run(cluster):
    server = cluster.add()
    server.start()
    server.wait_status("it has indexes", lambda status: status["level"] >= 4)

    def run(program, *arguments):
        command = [sys.executable, "-c", SITE + program, server.address, *map(os.fspath, arguments)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0, done.stderr

    return run


def test_the_cursors_of_psycopg_and_sqlalchemy(run, postgres):
    run(PSYCOPG + SQLALCHEMY, postgres)


def test_the_queries_and_uploads_of_django(run, tmp_path):
    run(DJANGO, tmp_path / "site.db")


def test_the_uploads_of_flask_and_fastapi(run):
    run(FLASK + FASTAPI)
