"""Keeps writers from outrunning the expiry, which gets only a part of a busy server's time.

Background steps normally remove the overdue keys. While there are some, storage/kv/store.py calls `pay_for_writes`
after each commit. A commit's own keys with a deadline will one day cause work, and it pays for them by doing that much
work on the overdue keys now.

For each delayed job that a commit writes, it moves one overdue item to its queue. Jobs are counted apart from rows,
because moving a job costs several times as much as removing a row.

For rows, a commit has two limits, and stops at the first that it reaches. To remove a small row without index entries
costs 1.

- On average, it removes no more cost than it has written. So a cheap commit stays cheap, even among costly rows.
- It removes no more rows than it has written. So a commit of one row that costs 50 removes only one small row.

With a mixture of cheap and costly commits, these limits leave some work to the background steps. If those steps fall
far behind, the second limit is lifted, and that commit removes 50 small rows. From then on the backlog cannot grow.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Final

from storage.kv.state.deadlines import is_waiting_item
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.overdue import EXPIRED_KEYS_MAX
from storage.kv.state.stored_values import deadline_of, revision_of, value_of

_BYTES_PER_KEY: Final = 2_048
"""Removing this many bytes of a large row takes about as long as removing a small key."""
_FAR_BEHIND_MS: Final = 60_000
"""The background steps count as far behind once a row has been overdue for this long."""


def pay_for_writes(keys: Keyspace, written: Iterable[bytes], after: int) -> None:
    """Remove overdue keys in return for those of a commit's keys that have a deadline.

    after: the store's revision before the commit. Only later changes count, so a lost commit owes nothing.
    """
    jobs = rows = cost = 0
    for key in written:
        if (stored := keys.stored_values.get(key)) and deadline_of(stored) and revision_of(stored) > after:
            if is_waiting_item(key):  # It is a delayed or claimed item of a queue.
                jobs += 1
            else:
                rows += 1
                cost += _removal_cost(keys, key, stored)
    _move_jobs(keys, jobs)
    # Each row costs at least 1, so `most=cost` lifts the limit on their number. That changes nothing if `cost` equals
    # `rows`, and the first test then saves the search in `_is_far_behind`.
    _remove_rows(keys, cost, most=cost if cost > rows and _is_far_behind(keys) else rows)


def _is_far_behind(keys: Keyspace) -> bool:
    """Whether a row that was due _FAR_BEHIND_MS ago is still there."""
    return bool(keys.stored_values.timers.due_rows(max(0, keys.wall_ms - _FAR_BEHIND_MS), 1))


def _move_jobs(keys: Keyspace, owed: int) -> None:
    while owed > 0 and (due := keys.stored_values.timers.due_item_count(keys.wall_ms)):
        owed -= keys.expire_due(min(owed, due))  # This takes due items before any row, and returns their number.


def _remove_rows(keys: Keyspace, owed: int, most: int) -> None:
    """Remove overdue rows, the oldest first, until their cost reaches `owed` or their number reaches `most`."""
    while owed > 0 and (due := keys.stored_values.timers.due_rows(keys.wall_ms, min(owed, most, EXPIRED_KEYS_MAX))):
        most -= len(due)
        paid = []
        for key in due:
            cost = _removal_cost(keys, key, keys.stored_values.get(key) or b"")
            if cost <= owed or _rounds_up(owed, cost, keys.revision):
                paid.append(key)
            if (owed := owed - cost) <= 0:
                break
        keys.settle(paid)  # This removes them.


def _removal_cost(keys: Keyspace, key: bytes, stored: bytes) -> int:
    """The work of removing a row, in small keys.

    Each index entry counts as one such key. If it counted for more, a commit to an indexed table would remove too many
    small keys. An index has one entry for the row, or one for each item if it indexes a list (`items_in`).
    """
    entries = sum(index.items_in(value_of(stored)) or 1 for index in keys.indexes.of_row(key))
    return 1 + entries + len(stored) // _BYTES_PER_KEY


def _rounds_up(owed: int, cost: int, revision: int) -> bool:
    """Whether to remove a key that costs more than is owed. If a tenth of its cost is owed, one commit in ten does so.

    If every commit did, a batch of small commits would stall the server. If none did, they could outrun the expiry.
    A hash of the revision serves as the dice, so that all servers agree without having to store what is still owed.
    """
    return int.from_bytes(sha256(b"%d" % revision).digest()) % cost < owed
