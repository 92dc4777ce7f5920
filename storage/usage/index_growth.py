"""Estimates the size of indexes before they are built, from a sample of their rows.

A program creates an index by writing its definition to a key in an `~index/` folder. That command is tiny, but the
index may need much memory. So before the leader appends the command, it checks that there is room for the new indexes
(`new_indexes`), and for the rest of those that are being built (`unbuilt_index_bytes`).

Each size is the index's compressed memory or, with `for_quota`, the uncompressed bytes that the quota counts.
"""

import zlib
from itertools import islice
from typing import Final, NamedTuple

from storage.kv.messages.commit_protocol import Commit
from storage.kv.messages.index_entries import IndexDefinition, definition_in, table_of
from storage.kv.messages.keys import key_bytes, key_text, prefix_span
from storage.kv.state.indexes import AT_ONCE_ROWS, COUNTED_BUILDS, RAW_INDEX_FOLDER
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import value_of
from storage.usage.growth import puts_of

_ENTRY_OVERHEAD_BYTES: Final = 10
_SAMPLED_SPOTS: Final = 16
_ROWS_PER_SPOT: Final = 8


class NewIndexes(NamedTuple):
    """The indexes that one command defines."""

    size: int
    is_optional: bool
    """Whether a program defines them ahead of their use. No call needs them yet, so the leader refuses them sooner."""


def new_indexes(command: object, keys: Keyspace, *, for_quota: bool) -> NewIndexes:
    """The indexes that a decoded command defines. Those of small tables count as nothing."""
    size = 0
    for key, value in {put for put in puts_of(command) if RAW_INDEX_FOLDER in put[0]}:
        # `table_of` takes a key below a definition, hence the slash. It gives "" if the key is no definition's.
        table = key_bytes(table_of(key_text(key) + "/"))
        if not table or keys.indexes.get(key) or not (definition := definition_in(value)):
            continue  # The key is another one in that folder, its index exists already, or its value is no definition.
        if keys.stored_values.count(*prefix_span(table)) > AT_ONCE_ROWS:
            size += _index_bytes(keys, definition, table, for_quota=for_quota)
    return NewIndexes(size, _is_early_build(command))


def unbuilt_index_bytes(keys: Keyspace, *, for_quota: bool) -> int:
    """What the builds in progress have yet to add: for each, its estimated size less what it has already.

    Only the first COUNTED_BUILDS are looked at, and their sum is scaled up to the number of all builds.
    """
    building = keys.indexes.building
    rests = [
        _index_bytes(keys, index.definition, index.table, for_quota=for_quota)
        - (index.size if for_quota else index.entries.memory())
        for index in islice(building.values(), COUNTED_BUILDS)
    ]
    return sum(max(0, rest) for rest in rests) * len(building) // max(len(rests), 1)


def _is_early_build(command: object) -> bool:
    """Whether a command is the commit with which a program defines an index ahead of its use.

    No field says so, and the commit is recognized by its form (quorate/replicated/calls/early_builds.py). It validates
    a count, and the only key that it requires to be absent is the first that it writes, which is the definition. A
    lookup that needs an index at once sends a put instead.
    """
    return isinstance(command, Commit) and bool(command.counts) and command.absent == [*command.writes][:1]


def _index_bytes(keys: Keyspace, definition: IndexDefinition, table: bytes, *, for_quota: bool) -> int:
    """The size of the entries of a sample of rows, scaled up to the whole table."""
    span = prefix_span(table)
    rows = keys.stored_values.sample(*span, _SAMPLED_SPOTS, _ROWS_PER_SPOT)
    # An index stores each entry followed by the name of its row. It keeps them sorted, which helps their compression.
    entries = sorted(
        entry.encode() + key[len(table) :]
        for key, stored in rows.items()
        for entry in definition.entries(value_of(stored)) or ()
    )
    if not entries:
        return 0
    joined = b"".join(entries)
    sample_bytes = len(joined if for_quota else zlib.compress(joined)) + _ENTRY_OVERHEAD_BYTES * len(entries)
    return sample_bytes * keys.stored_values.count(*span) // len(rows)
