"""Takes the processor time of a loop in its caller and in three servers, on Quorate or on PostgreSQL.

As a program, it reads a `Trial` from each line, and answers with the seconds of one call on Quorate.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from time import process_time
from typing import Final, NamedTuple

from msgspec import json

from bench.adapters.quorate_shop import QuorateShop
from bench.harness.slow_link import Network
from bench.workloads.loops import CHILDREN_EACH, LOOPS, Ledger, ModelLedger, fill

_ROWS: Final = max(loop.size for loop in LOOPS.values())
_SAMPLE_S: Final = 0.5
"""The kernel counts another process's time in hundredths of a second, so a short loop is repeated for this long."""
_TABLES: Final = f"""
    CREATE TABLE parents (id int PRIMARY KEY, name text, parent int, amount int);
    CREATE TABLE children (LIKE parents INCLUDING ALL);
    CREATE TABLE plain (LIKE parents INCLUDING ALL);
    CREATE TABLE unique_names (LIKE parents INCLUDING ALL, UNIQUE (name));
    CREATE INDEX ON children (parent);
    CREATE TABLE indexed (LIKE children INCLUDING ALL);
    INSERT INTO parents SELECT id, 'entry ' || id, 0, 1 FROM generate_series(0, {_ROWS // CHILDREN_EACH}) AS id;
    INSERT INTO children SELECT id, 'entry ' || id, id / {CHILDREN_EACH}, 1 FROM generate_series(0, {_ROWS - 1}) AS id;
    ANALYZE parents, children
"""

_first_keys = count(0, 2 * max(loop.size for loop in LOOPS.values() if not loop.is_query))


class Trial(NamedTuple):
    """A loop at one size, and how Quorate is called."""

    name: str
    size: int
    form: str = "blocking"
    has_models: bool = False


def _seconds_of(trial: Trial, call: Callable[[range], object], servers_s: Callable[[], float]) -> float:
    def call_once() -> None:
        first = 0 if LOOPS[trial.name].is_query else next(_first_keys)
        call(range(first, first + trial.size))

    call_once()  # The first call builds an index, and shows the client the profile of the function.
    began, calls = process_time() + servers_s(), 0
    own_began = process_time()
    while not calls or process_time() - own_began < _SAMPLE_S:
        call_once()
        calls += 1
    return (process_time() + servers_s() - began) / calls


def on_postgres(stack: ExitStack, folder: Path) -> Callable[[Trial], float]:
    """Start PostgreSQL, and return a function that times a trial. The servers end with the stack."""
    import psycopg

    from bench.adapters.postgres_shop import PostgresShop

    shop = PostgresShop(stack, folder, Network(stack, folder, has_delay=False))
    database = stack.enter_context(psycopg.connect(shop.door.dsn, autocommit=True))
    database.execute(_TABLES)

    def call(sql: str, keys: range) -> None:
        with database.transaction():
            for key in keys if "%(key)s" in sql else keys[:1]:
                cursor = database.execute(sql, {"key": key, "first": keys.start, "size": len(keys)}, prepare=True)
                if cursor.description:
                    cursor.fetchall()

    return lambda trial: _seconds_of(trial, lambda keys: call(LOOPS[trial.name].sql, keys), shop.processor_s)


def main() -> None:
    """Time trials on Quorate until the input ends."""
    folder = Path(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    logging.disable(logging.WARNING)  # The client would warn of slow calls, which are expected here.
    with ExitStack() as stack:
        shop = QuorateShop(stack, folder, Network(stack, folder, has_delay=False))
        client, runner = shop.door.client(stack), stack.enter_context(asyncio.Runner())
        ledgers = Ledger.on(client), ModelLedger.on(client)
        for ledger in ledgers:
            fill(ledger, _ROWS)

        def seconds_of(trial: Trial) -> float:
            loop, ledger = LOOPS[trial.name], ledgers[trial.has_models]
            return _seconds_of(trial, lambda keys: loop.run(ledger, keys, trial.form, runner), shop.processor_s)

        for line in sys.stdin:
            print(seconds_of(json.decode(line, type=Trial)), flush=True)


if __name__ == "__main__":
    main()
