"""Keeps writers from outrunning the expiry, which gets only a part of a busy server's time.

While overdue keys are left, a commit removes one for each key that it writes with a deadline. It stops early when it
has done as much work as its own keys will cost to remove, so that a cheap commit stays cheap, even if the overdue rows
have many index entries.

A mixture of cheap and costly commits leaves some work to the background steps. If those fall far behind, a costly
commit does its full amount of work, however many small keys that takes. From then on the backlog cannot grow.

Delayed jobs and rows are counted separately, because moving a job to its queue costs several times as much as removing
a row.

A commit is said to *owe* that work, and to *pay* it by removing overdue keys. storage/kv/store.py calls
`pay_for_writes` after each commit while keys are overdue.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Final

from storage.kv.state.deadlines import is_waiting_item
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.overdue import EXPIRED_KEYS_MAX
from storage.kv.state.records import deadline_of, revision_of, value_of

_BYTES_PER_KEY: Final = 2_048
"""Removing this many bytes of a large row takes about as long as removing a small key."""
_FAR_BEHIND_MS: Final = 60_000
"""The background steps count as far behind once a row has been overdue for this long."""


def pay_for_writes(keys: Keyspace, written: Iterable[bytes], after: int) -> None:
    """Remove overdue keys in return for the written keys that have a deadline and have changed after this revision."""
    jobs = rows = cost = 0
    for key in written:
        if (record := keys.records.get(key)) and deadline_of(record) and revision_of(record) > after:
            if is_waiting_item(key):
                jobs += 1
            else:
                rows += 1
                cost += _removal_cost(keys, key, record)
    _move_jobs(keys, jobs)
    # Usually a commit removes no more rows than it has written. Far behind, only its cost limits their number.
    _remove_rows(keys, cost, most=cost if cost > rows and _is_far_behind(keys) else rows)


def _is_far_behind(keys: Keyspace) -> bool:
    return bool(keys.records.timers.due_rows(max(0, keys.wall_ms - _FAR_BEHIND_MS), 1))


def _move_jobs(keys: Keyspace, owed: int) -> None:
    """Move up to `owed` overdue items to their queues."""
    while owed > 0 and (due := keys.records.timers.due_item_count(keys.wall_ms)):
        owed -= keys.expire_due(min(owed, due))  # It takes the due items before any other key.


def _remove_rows(keys: Keyspace, owed: int, most: int) -> None:
    """Remove overdue rows, the oldest first, until their cost reaches `owed` or their number reaches `most`."""
    while owed > 0 and (due := keys.records.timers.due_rows(keys.wall_ms, min(owed, most, EXPIRED_KEYS_MAX))):
        most -= len(due)
        paid = []
        for key in due:
            cost = _removal_cost(keys, key, keys.records.get(key) or b"")
            if cost <= owed or _rounds_up(owed, cost, keys.revision):
                paid.append(key)
            if (owed := owed - cost) <= 0:
                break
        keys.settle(paid)


def _removal_cost(keys: Keyspace, key: bytes, record: bytes) -> int:
    """The work of removing a row, in small keys.

    Each index entry counts as one such key. If it counted for more, a commit to an indexed table would remove too many
    small keys.
    """
    entries = sum(index.items_in(value_of(record)) or 1 for index in keys.indexes.of_row(key))
    return 1 + entries + len(record) // _BYTES_PER_KEY


def _rounds_up(owed: int, cost: int, revision: int) -> bool:
    """Whether to remove a key that costs more than is owed. For a tenth of the cost, one commit in ten does so.

    If every commit did, a batch of small commits would stall the server. If none did, they could outrun the expiry.
    The revision decides, so that all servers agree without having to store the remainder.
    """
    return int.from_bytes(sha256(b"%d" % revision).digest()) % cost < owed
