"""Tells a client which of the answers that it has kept are outdated (quorate/replicated/calls/read_cache.py).

The history has every change of a record. But overdue keys and large deletes hide records before they remove them, so
while there are any, clients may keep nothing. Between two revisions without them, the history is the whole difference.
"""

from __future__ import annotations

from typing import Final

from storage.kv.messages.commit_protocol import CacheFetch, CacheFetched, Fetched
from storage.kv.messages.keys import key_bytes
from storage.kv.state.keyspace import Keyspace

CHANGED_KEYS_MAX: Final = 1_024
CHANGED_BYTES_MAX: Final = 128 << 10
"""After more changes, a client starts again with nothing, because the list would cost more than it saves."""


def with_changes(keys: Keyspace, query: CacheFetch, answer: Fetched) -> CacheFetched:
    """Add the keys that have changed since the client's revision to an answer."""
    history = keys.history
    if keys.overdue_ms or keys.sweeps or answer.revision != keys.revision:
        return CacheFetched(answer, 0, None)
    if query.history != history.id or not history.floor <= query.since <= keys.revision:
        return CacheFetched(answer, history.id, None)
    if query.since == keys.revision:
        return CacheFetched(answer, history.id, [])
    changed = history.keys_after(query.since, CHANGED_KEYS_MAX)
    if changed is None or sum(map(len, changed)) > CHANGED_BYTES_MAX:
        return CacheFetched(answer, history.id, None)
    prefixes = tuple(map(key_bytes, query.prefixes))
    return CacheFetched(answer, history.id, [key for key in changed if key.startswith(prefixes)])
