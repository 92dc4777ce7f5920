"""Finds the SQL transaction that a new task belongs to.

Django does not say which database a task belongs to. If 'default' has an open transaction, the task joins that one.
Otherwise it joins the only open transaction, and is refused if there are several.
"""

from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.transaction import TransactionManagementError


def open_transaction() -> Any:
    """The connection with the calling thread's transaction, or None outside a transaction. This sends no SQL."""
    used = {connection.alias: connection for connection in connections.all(initialized_only=True)}
    # With autocommit off, 'default' counts as open even if this thread has not used it yet (see `_is_open`).
    if not connections.settings[DEFAULT_DB_ALIAS]["AUTOCOMMIT"]:
        used[DEFAULT_DB_ALIAS] = connections[DEFAULT_DB_ALIAS]
    opened = [alias for alias, connection in used.items() if _is_open(connection)]
    if DEFAULT_DB_ALIAS in opened:
        return used[DEFAULT_DB_ALIAS]
    if len(opened) > 1:
        raise TransactionManagementError(
            f"the task was not enqueued, because the databases {sorted(opened)} all have an open transaction, and a "
            "task can belong to only one. Enqueue it while only one of them is open, or inside a transaction of "
            "'default'"
        )
    return used[opened[0]] if opened else None


def runs_commit_hooks(connection: Any) -> bool:
    """Whether Django will call `on_commit`'s functions at the commit. With autocommit off, it does not."""
    return bool(connection.in_atomic_block and connection.commit_on_exit)


def _is_open(connection: Any) -> bool:
    """Whether a connection is in a transaction that a new task should wait for."""
    if connection.in_atomic_block:
        # A TestCase never commits, so its tasks would never run.
        return not any(atomic._from_testcase for atomic in connection.atomic_blocks)
    if connection.connection is None:
        # It has not connected yet. With autocommit off, the task may be the first write of a transaction. We assume
        # that only for 'default', because nobody would commit another database that is not used.
        return connection.alias == DEFAULT_DB_ALIAS and not connection.settings_dict["AUTOCOMMIT"]
    return not connection.autocommit
