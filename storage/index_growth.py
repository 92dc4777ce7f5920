"""Estimates the size of indexes before they are built, from a sample of their rows. Only a leader asks.

Each size is the index's memory or, with `for_quota`, what the index counts towards the quota.
"""

from __future__ import annotations

import zlib
from itertools import islice
from typing import Final, NamedTuple

from storage.growth import puts_of
from storage.kv.messages.commit_protocol import Commit
from storage.kv.messages.index_entries import IndexDefinition, definition_in, table_of
from storage.kv.messages.keys import key_bytes, key_text, prefix_span
from storage.kv.state.indexes import AT_ONCE_ROWS, COUNTED_BUILDS, RAW_INDEX_FOLDER
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.records import value_of

_ENTRY_OVERHEAD_BYTES: Final = 10
_SAMPLED_PLACES: Final = 16
_ROWS_PER_PLACE: Final = 8


class NewIndexes(NamedTuple):
    """The indexes that one command defines."""

    size: int
    is_optional: bool
    """Whether no call depends on them: a program defines them ahead of their use."""


def new_indexes(command: object, keys: Keyspace, *, for_quota: bool) -> NewIndexes:
    """The indexes that a decoded command defines. Those of small tables count as nothing."""
    size = 0
    for key, value in {put for put in puts_of(command) if RAW_INDEX_FOLDER in put[0]}:
        table = key_bytes(table_of(key_text(key) + "/"))
        if not table or keys.indexes.get(key) or not (definition := definition_in(value)):
            continue
        if keys.records.count(*prefix_span(table)) > AT_ONCE_ROWS:
            size += _index_bytes(keys, definition, table, for_quota=for_quota)
    return NewIndexes(size, _is_early_build(command))


def unbuilt_index_bytes(keys: Keyspace, *, for_quota: bool) -> int:
    """What the builds in progress have yet to add. If there are very many, the first ones stand for all."""
    building = keys.indexes.building
    rests = [
        _index_bytes(keys, index.definition, index.table, for_quota=for_quota)
        - (index.size if for_quota else index.entries.memory())
        for index in islice(building.values(), COUNTED_BUILDS)
    ]
    return sum(max(0, rest) for rest in rests) * len(building) // max(len(rests), 1)


def _is_early_build(command: object) -> bool:
    """Whether a command is the commit with which a program defines an index ahead of its use.

    That commit has a count, and has found only the first key that it writes to be absent. A lookup that needs an index
    at once sends a put instead.
    """
    return isinstance(command, Commit) and bool(command.counts) and command.absent == [*command.writes][:1]


def _index_bytes(keys: Keyspace, definition: IndexDefinition, table: bytes, *, for_quota: bool) -> int:
    """The size of the entries of a sample of rows, scaled up to the whole table."""
    span = prefix_span(table)
    rows = keys.records.sample(*span, _SAMPLED_PLACES, _ROWS_PER_PLACE)
    entries = sorted(
        entry.encode() + key[len(table) :]
        for key, record in rows.items()
        for entry in definition.entries(value_of(record)) or ()
    )
    if not entries:
        return 0
    joined = b"".join(entries)
    sample_bytes = len(joined if for_quota else zlib.compress(joined)) + _ENTRY_OVERHEAD_BYTES * len(entries)
    return sample_bytes * keys.records.count(*span) // len(rows)
