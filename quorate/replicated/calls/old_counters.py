"""Gives an expiry to the rows of a `Counters(ttl_s=...)` that have none.

Such a row comes from before the declaration, from a replica of the previous release, or from an import. The next `add`
would give it its expiry. But a rate limit that is already reached gets no further `add`, and so would refuse its user
for ever. A fetch does not show deadlines, so the client asks for them separately, after a run has read such rows
without changing them. It does that in the background, and at most once in each TTL for a row. At level 11, an `add`
cannot give an existing row its expiry, so the client asks about the changed rows too (counter_fallback.py).
"""

import asyncio
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import batched
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

from quorate.client import Client
from quorate.internals import finish_before_close, may_write
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages.commit_protocol import KeyedCommit
from storage.kv.messages.etcd_protocol import DeadlinesRequest, EtcdError
from storage.kv.messages.keys import all_key_bytes
from storage.kv.messages.protocol import LIST_LIMIT_MAX, encode, etcd_result
from storage.kv.store import KeyValueStore
from transport.client.errors import ClientError
from transport.protocol import ForStore
from transport.system.forks import is_uwsgi_master

_REMEMBERED_MAX: Final = 10_000
_RECHECK_MAX_S: Final = 60.0
"""A row with a long TTL is checked again after this time, in case the last check has failed."""

_next_checks: Final[WeakKeyDictionary[Client, dict[str, float]]] = WeakKeyDictionary()
"""For each client, from when on each row that it has lately checked is due again."""


def rows_to_check(run: Transaction, *, has_raised: bool) -> dict[str, int]:
    """The rows of expiring counters that a run has found and will not write, each with its TTL in ms."""
    written = () if has_raised else run.writes
    return {
        key: ttl_ms
        for key, ttl_ms in run.seen_expiring.items()
        if key not in written and (run.read.get(key) is not None or key in run.scanned)
    }


def expire_in_cluster(client: Client, rows: dict[str, int]) -> None:
    """Begin to give these rows their expiries if they have none. This neither waits nor raises."""
    now, next_checks = monotonic(), _next_checks.setdefault(client, {})
    due = {key: ttl_ms for key, ttl_ms in rows.items() if next_checks.get(key, now) <= now and may_write(client, key)}
    if not due or is_uwsgi_master():  # uWSGI's master must have no thread when it forks.
        return
    if len(next_checks) > _REMEMBERED_MAX:
        next_checks.clear()
    next_checks.update((key, now + min(ttl_ms / 1_000, _RECHECK_MAX_S)) for key, ttl_ms in due.items())
    with suppress(ClientError):
        for some in batched(due.items(), LIST_LIMIT_MAX, strict=False):
            finish_before_close(client, submit(client, partial(_expire, client, dict(some)), Context()))


async def _expire(client: Client, rows: dict[str, int]) -> None:
    with suppress(ClientError, EtcdError):
        commits = _commits(rows, await client.read(ForStore(_query(rows))))
        await asyncio.gather(*(client.propose(ForStore(commit)) for commit in commits), return_exceptions=True)


def expire_in_store(store: KeyValueStore, rows: dict[str, int]) -> None:
    """Give these rows of a store in memory their expiries if they have none."""
    for commit in _commits(rows, store.read(_query(rows))):
        store.apply(commit)


def _query(rows: dict[str, int]) -> bytes:
    return encode(DeadlinesRequest(all_key_bytes([*rows])))


def _commits(rows: dict[str, int], answer: bytes) -> list[bytes]:
    """A commit for each row without a deadline, which adds 0 and sets the expiry.

    A row that has just expired has no deadline either. Its commit loses by the count, and so does not bring it back.
    """
    found = etcd_result(answer)
    return [
        encode(KeyedCommit(found.header.revision, counts=[(key, key + "\0", 1)], writes={key: 0}, expiries={key: ttl}))
        for (key, ttl), deadline in zip(rows.items(), found.deadlines, strict=True)
        if not deadline
    ]
