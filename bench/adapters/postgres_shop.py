"""The shop on PostgreSQL: a primary that waits for half of its standbys, and one prepared statement for each call."""

from __future__ import annotations

import asyncio
import os
import pwd
import shutil
import subprocess
import threading
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import astuple
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import psycopg

from bench.harness.slow_link import Network
from bench.needs import postgres_programs
from bench.workloads.shop import ITEMS, PAGE, SHELF, STOCK, AsyncCaller, Caller, Calls, Item, new_item
from tests.ports import HOST
from tests.support.process import Process, start_all, stop_all, wait_for

_USER: Final = "nobody"
"""Runs the servers in place of root, whom PostgreSQL refuses."""
OPTIONS: Final[Mapping[str, Any]] = {"autocommit": True, "prepare_threshold": 0}
_AT_STANDBY: Final = r"options='-c default_transaction_isolation=repeatable\\ read'"
"""A standby refuses SERIALIZABLE."""
_CONFLICTS: Final = psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected
_TABLES: Final = """
    CREATE TABLE items (id int PRIMARY KEY, name text, price int, stock int);
    CREATE TABLE articles (LIKE items INCLUDING ALL);
    CREATE TABLE parts (LIKE items INCLUDING ALL);
    CREATE INDEX ON parts (price);
    CREATE TABLE seats (id text PRIMARY KEY, who text);
    CREATE TABLE tenants_seats (tenant int, id text, who text, PRIMARY KEY (tenant, id));
    CREATE TABLE orders (id text PRIMARY KEY, total bigint)
"""


class Statement(NamedTuple):
    """A method of the shop. answer: makes its result from the statement's rows."""

    sql: str
    answer: Callable[[list[Any]], object]


def _purchase(table: str) -> Statement:
    return Statement(
        "WITH asked AS (SELECT %s::text AS id), "
        f"sold AS (UPDATE {table} SET stock = stock - 1 WHERE id = %s::int RETURNING name, price, stock), "
        "noted AS (INSERT INTO orders SELECT id, price FROM asked, sold) SELECT * FROM sold",
        lambda rows: Item(*rows[0]),
    )


STATEMENTS: Final = {
    "book": Statement("INSERT INTO seats VALUES (%s, %s) ON CONFLICT DO NOTHING RETURNING 1", bool),
    "book_for": Statement("INSERT INTO tenants_seats VALUES (%s, %s, %s) ON CONFLICT DO NOTHING RETURNING 1", bool),
    "transfer": Statement(
        "WITH taken AS (UPDATE items SET stock = stock - 1 WHERE id = %s AND stock >= 1 RETURNING 1) "
        "UPDATE items SET stock = stock + 1 WHERE id = %s AND EXISTS (SELECT FROM taken) RETURNING 1",
        bool,
    ),
    "order": Statement(
        "INSERT INTO orders SELECT %s, sum(price) FROM items WHERE id = ANY(%s::int[]) RETURNING total",
        lambda rows: rows[0][0],
    ),
    "restock": Statement("UPDATE items SET stock = stock + 1 WHERE id = %s RETURNING 1", bool),
    "item": Statement("SELECT name, price, stock FROM items WHERE id = %s", lambda rows: Item(*rows[0])),
    "page": Statement(
        f"SELECT name, price, stock FROM items WHERE id >= %s ORDER BY id LIMIT {PAGE}",
        lambda rows: [Item(*row) for row in rows],
    ),
    "buy": _purchase("articles"),
    "buy_part": _purchase("parts"),
    "part": Statement("SELECT name, price, stock FROM parts WHERE id = %s::int", lambda rows: Item(*rows[0])),
    "parts_from": Statement(
        f"SELECT name, price, stock FROM parts WHERE price >= %s::int ORDER BY price LIMIT {SHELF}",
        lambda rows: [Item(*row) for row in rows],
    ),
    "article": Statement("SELECT name, price, stock FROM articles WHERE id = %s::int", lambda rows: Item(*rows[0])),
    "shelf": Statement(
        f"SELECT name, price, stock FROM articles WHERE id >= %s::int ORDER BY id LIMIT {SHELF}",
        lambda rows: [Item(*row) for row in rows],
    ),
    "books": Statement(
        "SELECT (SELECT count(*) FROM seats) + (SELECT count(*) FROM tenants_seats), "
        "(SELECT coalesce(sum(total), 0) FROM orders), "
        f"(SELECT sum(price * (stock - {STOCK})) FROM items)",
        lambda rows: dict(zip(("seats", "orders", "value"), map(int, rows[0]), strict=True)),
    ),
}


class PostgresDoor(NamedTuple):
    """The way to the primary from one host. A call that loses a conflict is made again."""

    dsn: str
    own_dsn: str = ""
    """The server on the same host."""

    def connect(self, stack: ExitStack) -> Caller:
        """A caller that blocks."""
        cursor = stack.enter_context(psycopg.connect(self.dsn, **OPTIONS)).cursor()

        def call(method: str, *arguments: object) -> object:
            sql, answer = STATEMENTS[method]
            while True:
                with suppress(*_CONFLICTS):
                    return answer(cursor.execute(sql, arguments).fetchall())

        return call

    def connect_threads(self, stack: ExitStack) -> Caller:
        """A connection for each thread that calls, which costs less than a pool."""
        own = threading.local()

        def call(method: str, *arguments: object) -> object:
            if not hasattr(own, "call"):
                own.call = self.connect(stack)
            return own.call(method, *arguments)

        return call

    async def connect_tasks(self, stack: AsyncExitStack, load: Calls) -> list[AsyncCaller]:
        """A connection for each task of a load."""
        return await asyncio.gather(*(self._connect_task(stack) for _ in range(load.tasks)))

    async def _connect_task(self, stack: AsyncExitStack) -> AsyncCaller:
        connection = await psycopg.AsyncConnection.connect(self.dsn, **OPTIONS)
        cursor = (await stack.enter_async_context(connection)).cursor()

        async def call(method: str, *arguments: object) -> object:
            sql, answer = STATEMENTS[method]
            while True:
                with suppress(*_CONFLICTS):
                    await cursor.execute(sql, arguments)
                    return answer(await cursor.fetchall())

        return call


class PostgresShop:
    """A server on each host, with the shop's items. They end with the stack. The first is the primary."""

    def __init__(self, stack: ExitStack, folder: Path, network: Network) -> None:
        self._standbys = len(network.ports) - 1
        self.doors = [
            PostgresDoor(_dsn(network.far_ports[0] if host else port), f"{_dsn(port)} {_AT_STANDBY}")
            for host, port in enumerate(network.ports)
        ]
        self.door = self.doors[-1]
        self._programs, self._prefix = postgres_programs(), _without_root(folder)
        homes = [folder / str(port) for port in network.ports]
        self._run(folder, self._programs / "initdb", "-D", homes[0], "-U", "shop", "-A", "trust", "--no-sync")
        for home in homes[1:]:
            self._run(folder, "cp", "-a", homes[0], home)
            self._run(folder, "touch", home / "standby.signal")
        commands = map(self._command, homes, network.ports)
        self._servers = [Process(folder, f"server-{index}", *command) for index, command in enumerate(commands)]
        stack.callback(stop_all, self._servers)
        start_all(self._servers)
        self.settle()
        with psycopg.connect(self.door.dsn, autocommit=True) as database:
            database.execute(_TABLES)
        self.fill("items", ITEMS)

    def fill(self, table: str, count: int) -> None:
        """Add so many rows to a table."""
        with psycopg.connect(self.doors[0].dsn, autocommit=True) as database:
            with database.cursor().copy(f"COPY {table} FROM STDIN") as rows:
                for key in range(count):
                    rows.write_row((key, *astuple(new_item(table, key))))
            database.execute(f"VACUUM ANALYZE {table}")

    def settle(self) -> None:
        """Return when all standbys count for a commit."""
        wait_for(self._servers, "the synchronous standbys", self._has_standbys, period_s=0.05)

    def processor_s(self) -> float:
        """The processor time that the servers have used so far, including their processes that have ended."""
        mains = [psutil.Process(server.pid) for server in self._servers]
        return sum(sum(process.cpu_times()[:4]) for main in mains for process in (main, *main.children()))

    def _has_standbys(self) -> bool:
        with suppress(psycopg.OperationalError), psycopg.connect(self.door.dsn) as database:
            standbys = database.execute("SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'")
            return bool(standbys.rowcount == self._standbys)
        return False

    def _command(self, home: Path, port: int) -> list[str]:
        settings = {
            "port": port,
            "listen_addresses": HOST,
            "unix_socket_directories": "",
            "max_connections": 300,
            "default_transaction_isolation": "serializable",
            "synchronous_standby_names": f"ANY {self._standbys // 2} (*)",
            "primary_conninfo": self.door.dsn,
            "wal_retrieve_retry_interval": 200,
            "log_min_messages": "fatal",  # Each lost conflict would be logged.
            "random_page_cost": 1.1,
        }
        flags = [f"--{name}={value}" for name, value in settings.items()]
        return [*self._prefix, str(self._programs / "postgres"), "-D", str(home), *flags]

    def _run(self, folder: Path, *command: str | Path) -> None:
        subprocess.run([*self._prefix, *command], check=True, stdout=subprocess.DEVNULL, cwd=folder)


def _dsn(port: int) -> str:
    return f"host={HOST} port={port} user=shop dbname=postgres sslmode=disable"


def _without_root(folder: Path) -> list[str]:
    """What goes before a command that works in the folder, which is handed to its user."""
    if os.geteuid() != 0:
        return []
    shutil.chown(folder, _USER)
    return ["setpriv", f"--reuid={_USER}", f"--regid={pwd.getpwnam(_USER).pw_gid}", "--clear-groups"]
