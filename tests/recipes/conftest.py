"""Fixtures of the tests in this folder: the servers that the programs ask."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from tempfile import TemporaryDirectory

import pytest

from bench.needs import postgres_programs
from tests.support.fixtures import cluster, pytest_runtest_makereport
from tests.support.waiting import DEADLINE_S, wait_until

__all__ = ["cluster", "pytest_runtest_makereport"]


@pytest.fixture
def postgres():
    """The connection string of an empty PostgreSQL, which listens only in its own folder."""
    tools, user = postgres_programs(), "nobody" if os.geteuid() == 0 else None  # It refuses to run as root.
    with TemporaryDirectory(dir="/tmp") as folder:
        if user:
            shutil.chown(folder, user)
        how = {"user": user, "cwd": folder, "env": {"TZ": "Europe/Berlin", "PGCLIENTENCODING": "UTF8"}}
        url = f"host={folder} port=5432 user=shop dbname=postgres"
        subprocess.run([tools / "initdb", "-Ddata", "-Ushop", "-Atrust", "-EUTF8", "--no-sync"], check=True, **how)
        server = subprocess.Popen([tools / "postgres", "-Ddata", "-F", "-h", "", "-k", folder, "-p5432"], **how)
        try:
            wait_until("PostgreSQL is ready", lambda: subprocess.call([tools / "pg_isready", "-d", url], **how) == 0)
            yield url
        finally:
            server.send_signal(signal.SIGINT)
            server.wait(DEADLINE_S)
