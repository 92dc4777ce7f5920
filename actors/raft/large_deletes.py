"""Keeps a cluster below level 8 from beginning more large deletes than its store can remember.

Such a store removes the first keys of a further delete and forgets the rest, and servers of earlier releases must get
the same result. So the leader refuses the delete before it gets into the log, and the delete is sent again.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from actors.raft.apply.applier import NOT_APPLIED, Applier
from actors.raft.apply.revokes import store_commands_in
from actors.raft.core.entries import ForeignEntryError, decode_commands
from actors.raft.core.journal import Journal
from storage.kv.etcd.etcd_commands import sweeps_max
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.keys import span_of
from transport.util.decoding import tag_bytes

DELETE_TAG: Final = tag_bytes(etcd.DeleteRangeRequest)


def excess_deletes(proposals: Sequence[tuple[int, bytes]], journal: Journal, applier: Applier) -> list[int]:
    """The keys of the proposals that have to wait. Any delete of a range counts as large until it is applied."""
    counts = {key: count for key, envelope in proposals if DELETE_TAG in envelope and (count := _ranges_in(envelope))}
    if not counts or applier.store is None:
        return []
    keys, refused = applier.store.keyspace, []
    under_way = len(keys.sweeps)
    for data, _, _ in journal.entries(max(applier.applied, journal.anchor_index) + 1, journal.last_index):
        if DELETE_TAG in data:
            with suppress(ForeignEntryError):
                under_way += sum(map(_ranges_in, decode_commands(data)))
    for key, count in counts.items():
        # A request that exceeds the limit on its own would otherwise wait for ever.
        if under_way and under_way + count > sweeps_max(keys.level):
            refused.append(key)
        else:
            under_way += count
    return refused


def refusal_code(applier: Applier) -> str:
    """The answer to those proposals. Gateways retry NOT_APPLIED themselves, so a burst of small deletes never fails."""
    keys = None if applier.store is None else applier.store.keyspace
    return "overloaded" if keys and len(keys.sweeps) >= sweeps_max(keys.level) else NOT_APPLIED


def _ranges_in(envelope: bytes) -> int:
    """How many ranges the commands of an envelope may delete."""
    parts: list[object] = []
    for command in store_commands_in(envelope):
        with suppress(etcd.EtcdError):  # The store refuses that transaction.
            parts += etcd.parts_of(command) if isinstance(command, etcd.TxnRequest) else [command]
    return sum(isinstance(part, etcd.DeleteRangeRequest) and not _is_one_key_or_none(part) for part in parts)


def _is_one_key_or_none(delete: etcd.DeleteRangeRequest) -> bool:
    start, end = span_of(delete.key, delete.range_end)
    return start >= end or not delete.range_end
