"""The gateway of examples/gateway on PostgreSQL, on the servers of the shop. Each call is one prepared statement."""

from __future__ import annotations

from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import uuid4

import psycopg

from bench.adapters.postgres_shop import OPTIONS, PostgresShop
from bench.harness.sample import SampleError
from bench.harness.slow_link import Network
from bench.workloads.charges import (
    CENTS,
    CUSTOMERS,
    PER_MINUTE,
    ROUTE,
    AsyncCaller,
    Caller,
    Effort,
    Kind,
    Load,
    key_id_of,
)
from examples.gateway.accounts import Outcome

_READ_COMMITTED: Final = r"options='-c default_transaction_isolation=read\\ committed'"
_BALANCES: Final = {"take": "tills", "charge": "accounts"}
_SCHEMA: Final = """
    CREATE TABLE tills (customer int PRIMARY KEY, balance bigint);
    CREATE TABLE api_keys (id text PRIMARY KEY, customer int);
    CREATE TABLE accounts (customer int PRIMARY KEY, balance bigint, per_minute int, open_from timestamptz);
    CREATE TABLE windows (key_id text PRIMARY KEY, requests int, ends timestamptz);
    CREATE TABLE hourly (customer int, hour timestamptz, route text, cents bigint, PRIMARY KEY (customer, hour, route));
    CREATE TABLE events (customer int, id text, at timestamptz, route text, cents int, PRIMARY KEY (customer, id));

    CREATE FUNCTION charge(api_key text, request text, asked_at timestamptz, asked_route text, cost int)
    RETURNS text LANGUAGE plpgsql AS $$
    DECLARE
        account accounts;
    BEGIN
        SELECT * INTO account FROM accounts WHERE customer = (SELECT customer FROM api_keys WHERE id = api_key)
        FOR NO KEY UPDATE;
        IF NOT FOUND THEN RETURN 'unknown key'; END IF;
        IF EXISTS (SELECT FROM events WHERE customer = account.customer AND id = request) THEN RETURN 'charged'; END IF;
        IF account.balance < cost THEN RETURN 'no budget'; END IF;
        INSERT INTO windows AS w VALUES (api_key, 1, now() + interval '1 minute') ON CONFLICT (key_id) DO UPDATE
        SET requests = CASE WHEN w.ends > now() THEN w.requests + 1 ELSE 1 END,
            ends = CASE WHEN w.ends > now() THEN w.ends ELSE excluded.ends END
        WHERE w.ends <= now() OR w.requests < account.per_minute;
        IF NOT FOUND THEN RETURN 'too many requests'; END IF;
        UPDATE accounts SET balance = balance - cost WHERE customer = account.customer;
        INSERT INTO hourly AS h
        VALUES (account.customer, greatest(date_trunc('hour', asked_at, 'UTC'), account.open_from), asked_route, cost)
        ON CONFLICT (customer, hour, route) DO UPDATE SET cents = h.cents + cost;
        INSERT INTO events VALUES (account.customer, request, asked_at, asked_route, cost);
        RETURN 'charged';
    END $$
"""
"""Events do not expire here, which spares PostgreSQL an index and a job that deletes them."""


def _statement(kind: Kind, customer: int) -> tuple[str, tuple[object, ...]]:
    if kind == "take":
        sql = "UPDATE tills SET balance = balance - %s WHERE customer = %s AND balance >= %s RETURNING 'charged'"
        return sql, (CENTS, customer, CENTS)
    return "SELECT charge(%s, %s, %s, %s, %s)", (key_id_of(customer), uuid4().hex, datetime.now(UTC), ROUTE, CENTS)


def _is_paid(row: tuple[str] | None) -> bool:
    (outcome,) = row or (Outcome.NO_BUDGET,)
    if outcome not in (Outcome.CHARGED, Outcome.NO_BUDGET):
        raise SampleError(f"a charge was answered with {outcome!r}")
    return outcome == Outcome.CHARGED


class GatewayDoor(NamedTuple):
    """The way to the primary from one host. Each thread or task has its own connection."""

    dsn: str

    def connect_threads(self, stack: ExitStack, load: Load) -> list[Caller]:
        """A caller for each thread."""

        def call(cursor: Any, customer: int) -> bool:
            return _is_paid(cursor.execute(*_statement(load.kind, customer)).fetchone())

        connections = [stack.enter_context(psycopg.connect(self.dsn, **OPTIONS)) for _ in range(load.in_flight)]
        return [partial(call, connection.cursor()) for connection in connections]

    async def connect_tasks(self, stack: AsyncExitStack, load: Load) -> list[AsyncCaller]:
        """A caller for each task."""

        async def call(cursor: Any, customer: int) -> bool:
            await cursor.execute(*_statement(load.kind, customer))
            return _is_paid(await cursor.fetchone())

        connections = [
            await stack.enter_async_context(await psycopg.AsyncConnection.connect(self.dsn, **OPTIONS))
            for _ in range(load.in_flight)
        ]
        return [partial(call, connection.cursor()) for connection in connections]

    def counting(self, _: Effort) -> AbstractContextManager[object]:
        """A statement has no fetches or runs to count."""
        return nullcontext()


class PostgresGateway:
    """A server on each host, with the customers and their keys. They end with the stack."""

    def __init__(self, stack: ExitStack, folder: Path, network: Network) -> None:
        self.servers = PostgresShop(stack, folder, network)
        self.doors = [GatewayDoor(f"{door.dsn} {_READ_COMMITTED}") for door in self.servers.doors]
        self._database = stack.enter_context(psycopg.connect(self.doors[0].dsn, autocommit=True))
        if (isolation := self._value("SHOW transaction_isolation")) != "read committed":
            raise SampleError(f"PostgreSQL runs at {isolation}")
        self._database.execute(_SCHEMA)
        self._database.execute("INSERT INTO tills VALUES (0, 0)")
        for customer in range(CUSTOMERS):
            self._database.execute("INSERT INTO api_keys VALUES (%s, %s)", (key_id_of(customer), customer))
            self._database.execute("INSERT INTO accounts VALUES (%s, 0, %s, '2000-01-01')", (customer, PER_MINUTE))
        self._database.execute("ANALYZE api_keys, accounts")

    def set_budget(self, kind: Kind, customer: int, cents: int) -> None:
        """Replace a balance."""
        self._database.execute(f"UPDATE {_BALANCES[kind]} SET balance = %s WHERE customer = %s", (cents, customer))

    def budget(self, kind: Kind, customer: int) -> int:
        """The cents that are left."""
        return int(self._value(f"SELECT balance FROM {_BALANCES[kind]} WHERE customer = %s", customer))

    def usage(self, customer: int) -> tuple[int, int]:
        """The number of a customer's events, and the sum of its hourly totals."""
        events = self._value("SELECT count(*) FROM events WHERE customer = %s", customer)
        return events, int(self._value("SELECT coalesce(sum(cents), 0) FROM hourly WHERE customer = %s", customer))

    def _value(self, sql: str, *arguments: object) -> Any:
        return self._database.execute(sql, arguments).fetchone()[0]
