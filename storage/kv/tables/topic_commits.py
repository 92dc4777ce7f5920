"""Gives the messages of a commit their keys (storage/kv/messages/topic_keys.py).

The store does this, because publishers would conflict if each had to read the topic's last id. From then on, a message
is an ordinary row that expires.
"""

from msgspec.structs import replace

from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX, TopicCommit
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.topic_keys import id_after, last_id_in, last_id_key, message_key
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.stored_values import value_of


def with_messages_as_rows(keys: Keyspace, commit: TopicCommit) -> TopicCommit:
    """Turn a commit's messages into ordinary writes, with the keys that follow each topic's last id in the store."""
    writes, expiries, last_ids = commit.writes.copy(), commit.expiries.copy(), dict[str, str]()
    # The slice limits the work for an oversized commit. It loses no message, because that many messages and their last
    # id are already too many rows, so the store will refuse the result.
    for topic, keep_ms, value in commit.messages[:ROWS_WRITTEN_MAX]:
        if not (previous := last_ids.get(topic)):
            stored = keys.stored(key_bytes(last_id_key(topic)))
            previous = last_id_in(stored and value_of(stored))
        key = message_key(topic, previous, commit.stamp)
        writes[key], expiries[key] = value, keep_ms
        last_ids[topic] = id_after(previous, commit.stamp)
    for topic, last_id in last_ids.items():
        writes[last_id_key(topic)] = last_id.encode()
    return replace(commit, writes=writes, expiries=expiries, messages=[])
