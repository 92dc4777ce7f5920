"""Keeps writers from outrunning the expiry, which gets only a part of a busy server's time.

While overdue keys are left, a commit removes as much as its own keys will cost to remove when they expire. So the work
that is left does not grow, and a cheap commit stays cheap, even if the overdue rows have many index entries.
"""

from collections.abc import Iterable
from hashlib import sha256

from storage.kv.state.indexes import KEYS_PER_ENTRY
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.records import deadline_of, revision_of
from storage.kv.state.table_index import ROW_BYTES


def pay_for_writes(keys: Keyspace, written: Iterable[bytes], after: int) -> None:
    """Remove overdue keys in return for the written keys that have a deadline and have changed after this revision."""
    owed = 0
    for key in written:
        if (record := keys.records.get(key)) and deadline_of(record) and revision_of(record) > after:
            owed += _removal_cost(keys, key, record)
    while owed > 0 and (due := keys.next_due(owed)):
        paid = []
        for key in due:
            cost = _removal_cost(keys, key, keys.records.get(key) or b"")
            if cost <= owed or _rounds_up(owed, cost, keys.revision):
                paid.append(key)
            if (owed := owed - cost) <= 0:
                break
        keys.settle(paid)


def _removal_cost(keys: Keyspace, key: bytes, record: bytes) -> int:
    """The unit is a small key without index entries."""
    return 1 + len(record) // ROW_BYTES + KEYS_PER_ENTRY * keys.indexes.step_cost(key, record)


def _rounds_up(owed: int, cost: int, revision: int) -> bool:
    """Whether to remove a key that costs more than is owed. For a tenth of the cost, one commit in ten does so.

    If every commit did, a batch of small commits would stall the server. If none did, they could outrun the expiry.
    The revision decides, so that all servers agree without having to store the remainder.
    """
    return int.from_bytes(sha256(b"%d" % revision).digest()) % cost < owed
