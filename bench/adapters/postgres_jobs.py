"""The queue of jobs on PostgreSQL, with SKIP LOCKED. It is READ COMMITTED, as such queues are."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier, Event
from time import monotonic, sleep
from typing import Any, Final, NamedTuple

import psycopg

from bench.workloads.service import Handled
from bench.workloads.shop import PATIENCE_S

_TAKE: Final = (
    "DELETE FROM jobs WHERE id = (SELECT id FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED LIMIT 1) RETURNING id"
)
_TAKE_AND_WRITE: Final = f"WITH job AS ({_TAKE}) INSERT INTO done SELECT id, %s FROM job"


class PostgresJobs(NamedTuple):
    """The queue at a primary. A handler that writes a row is one prepared statement with the job's removal."""

    dsn: str

    def fill(self, count: int) -> None:
        """Begin with new tables, and the jobs below count."""
        with self._connect() as database:
            database.execute("DROP TABLE IF EXISTS jobs, done")
            database.execute("CREATE TABLE jobs (id int PRIMARY KEY)")
            database.execute("CREATE TABLE done (id int, at float8, PRIMARY KEY (id, at))")
            database.execute("INSERT INTO jobs SELECT generate_series(0, %s::int)", [count - 1])
            database.execute("ANALYZE jobs")

    @contextmanager
    def consuming(self, wait_s: float | None, start: Barrier) -> Iterator[Handled]:
        """Handle jobs within the block."""
        handled: Handled = []
        is_over = Event()

        def work() -> None:
            cursor = database.cursor()
            while not is_over.is_set():
                if wait_s is None:
                    cursor.execute(_TAKE_AND_WRITE, [monotonic()])
                    continue
                with database.transaction():  # The job returns if the handler fails.
                    for (job,) in cursor.execute(_TAKE).fetchall():
                        if wait_s:
                            sleep(wait_s)
                        handled.append((job, monotonic()))

        with self._connect() as database, ThreadPoolExecutor(1) as thread:
            database.execute("SET default_transaction_isolation = 'read committed'")
            start.wait(PATIENCE_S)
            working = thread.submit(work)
            try:
                yield handled
            finally:
                is_over.set()
            working.result()

    def outcome(self) -> tuple[Handled, list[int]]:
        """The jobs that have left a row, and those that wait."""
        with self._connect() as database:
            waiting = [job for (job,) in database.execute("SELECT id FROM jobs")]
            return database.execute("SELECT id, at FROM done").fetchall(), waiting

    def _connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.dsn, autocommit=True, prepare_threshold=0)
