"""Waits for the SQL transactions of the calling thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db import connections


def call_after_commit(function: Callable[[], object]) -> bool:
    """Call a function once all open transactions have committed. Return False, and do nothing, if none is open."""
    waiting = [connection for connection in connections.all(initialized_only=True) if _will_commit(connection)]

    def count_commit() -> None:
        waiting.pop()
        if not waiting:
            function()

    for connection in waiting:
        connection.on_commit(count_commit)
    return bool(waiting)


def _will_commit(connection: Any) -> bool:
    """Django commits neither the transaction of a `TestCase`, nor a transaction that began with autocommit off."""
    is_in_test = any(block._from_testcase for block in connection.atomic_blocks)
    return connection.in_atomic_block and connection.commit_on_exit and not is_in_test
