"""Tells a client which entries of its read cache are outdated (quorate/replicated/calls/read_cache.py).

A client sends the revision of its cache along with a fetch, and the answer lists the keys that have changed since. For
example, if the cache is at revision 40 and the store at 43, the client drops the keys that revisions 41 to 43 have
written. The rest of its cache is then valid at revision 43. The client also names the prefixes that it caches, and the
list has only keys under those.

The list comes from the server's history, which has every change of a key. But a key can vanish from reads before that
change is made: when its deadline has passed (`overdue_ms`), or when a large delete has yet to reach it (`sweeps`). So
clients may cache nothing while there are such keys.

Each history has a random id, which the client sends back. Another id means another server or a restart, whose revisions
this history cannot vouch for. The history reaches back to its `floor`.
"""

from typing import Final

from storage.kv.messages.commit_protocol import CacheFetch, CacheFetched, Fetched
from storage.kv.messages.keys import key_bytes
from storage.kv.state.keyspace import Keyspace

CHANGED_KEYS_MAX: Final = 1_024
CHANGED_BYTES_MAX: Final = 128 << 10
"""After more changes, a client starts again with nothing, because the list would cost more than it saves."""

_NOT_CACHEABLE: Final = 0
"""In place of a history's id, this tells the client not to cache the answer."""


def with_changes(keys: Keyspace, query: CacheFetch, answer: Fetched) -> CacheFetched:
    """Add the keys that have changed since the client's revision to an answer.

    With `changed=None`, the client drops its whole cache. With an empty list, it keeps all of it.
    """
    history = keys.history
    # The list leads up to the present revision, so it does not fit the answer to a fetch of an earlier one.
    is_of_past = answer.revision != keys.revision
    if keys.overdue_ms or keys.sweeps or is_of_past:
        return CacheFetched(answer, _NOT_CACHEABLE, changed=None)
    if query.history != history.id or not history.floor <= query.since <= keys.revision:
        return CacheFetched(answer, history.id, changed=None)  # This history cannot tell what has changed.
    if query.since == keys.revision:
        return CacheFetched(answer, history.id, [])
    changed = history.keys_after(query.since, CHANGED_KEYS_MAX)  # It is None if there are more.
    if changed is None or sum(map(len, changed)) > CHANGED_BYTES_MAX:
        return CacheFetched(answer, history.id, changed=None)
    prefixes = tuple(map(key_bytes, query.prefixes))
    return CacheFetched(answer, history.id, [key for key in changed if key.startswith(prefixes)])
