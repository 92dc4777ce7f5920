"""The keys of a topic, and the ids of its messages. This is a stored format.

    replicated/NAME/INSTANCE/TOPIC/PREVIOUS.STAMP    a message, which expires
    replicated/NAME/INSTANCE/.keys/TOPIC/last        the id of the last message, which stays

An id is NUMBER-STAMP. The number counts the topic's messages, and the stamp is a random id of the commit. A message's
key has the id of the previous message, so the messages form a chain, in which a listener notices any missing link. The
number alone would not be enough, because a topic uses its numbers again after a restore.

The last id tells a quiet topic from a topic whose messages have expired. It is kept beside the counters of `Table.add`,
so it outlasts `delete_instance`, and a listener also notices the messages that were deleted.
"""

import re
from typing import Final

STAMP_BYTES: Final = 6
START: Final = "0-000000000000"
"""The position before a topic's first message."""

TOPIC_RESTORED: Final = "~restored"
"""Follows a topic's prefix. The restore of an instance writes and removes this key if it changes the last id."""

_PADDED_CHARS: Final = 29
"""The length of an id in a key. Its number is padded to 16 digits, so that the keys sort in the order of the messages.
"""
_ID: Final = re.compile("(0|[1-9][0-9]{0,15})-[0-9a-f]{12}").fullmatch
_MESSAGE: Final = re.compile(r"([0-9]{16})-([0-9a-f]{12})\.([0-9a-f]{12})").fullmatch


def is_id(text: str) -> bool:
    """Whether a text has the form of an id."""
    return _ID(text) is not None


def number_of(message_id: str) -> int:
    """How many messages the topic has had up to this id."""
    return int(message_id.partition("-")[0])


def id_after(previous: str, stamp: bytes, count: int = 1) -> str:
    """The id of the last of `count` messages that a commit with this stamp publishes."""
    return f"{number_of(previous) + count}-{stamp.hex()}"


def last_id_key(topic: str) -> str:
    """The key of the last id of the topic with this prefix."""
    instance, _, name = topic[:-1].rpartition("/")
    return f"{instance}/.keys/{name}/last"


def topic_of_last_id(key: str) -> str:
    """The reverse of `last_id_key`."""
    instance, _, name, _ = key.rsplit("/", 3)
    return f"{instance}/{name}/"


def last_id_in(value: bytes | None) -> str:
    """The id in the value of that key. A missing or damaged value begins a new chain."""
    text = (value or b"").decode("latin-1")
    return text if _ID(text) else START


def message_key(topic: str, previous: str, stamp: bytes = b"") -> str:
    """The key of the message that follows an id. Without a stamp, this is the beginning of that key."""
    return f"{topic}{previous.zfill(_PADDED_CHARS)}.{stamp.hex()}"


def ids_in(name: str) -> tuple[str, str] | None:
    """The previous id and the message's own id, from a key without its topic. None if the key is not a message's."""
    found = _MESSAGE(name)
    return (f"{int(found[1])}-{found[2]}", f"{int(found[1]) + 1}-{found[3]}") if found else None
