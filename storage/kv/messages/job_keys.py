"""How the key of a job is stored, from level 8 on. This is a stored format.

A job key has at most one waiting job, and at most one claimed job. The store knows only a digest of the key, because a
key is users' text, and consumers log the names of items. That digest appears in two of the store's keys:

    …/outbox/PLACE.key=DIGEST        the job's item, whose name has the tag `.key=DIGEST` in every state
    …/~queue/outbox/keys/DIGEST      the locator

The tag's dot sorts before all digits, so a tag never changes the order of the places. In this module, `queue` is the
prefix of the ready items, `…/outbox/`. The queue's *side prefix*, `…/~queue/outbox/`, holds its other items and its
locators.

The rules for these jobs are in storage/kv/state/keyed_jobs.py.
"""

import re
from hashlib import sha256
from typing import Final, NamedTuple

from msgspec import json

from storage.kv.messages.layout import queue_of, side_prefix
from transport.util.decoding import UNDECODABLE

TAG_START: Final = ".key="
TAG_PATTERN: Final = r"\.key=[0-9a-f]{32}"
_TAGGED: Final = re.compile(rf"({TAG_PATTERN})(?:~failures=[0-9]+)?(?:~lost)?\Z")
"""Matches the end of an item's name from its tag on. The count of failures and the mark of a lost claim may follow."""
_NOTES: Final = re.compile(r"~notes=([0-9]{1,18}),([0-9]{1,19}),([01]),([01]),([0-9]{1,19})\Z")
"""Matches the five fields of `KeyNotes`, as `Locator.encode` writes them."""
_READY: Final = "ready/"
_decode_pair: Final = json.Decoder(tuple[str, str]).decode


def tag_for(job_key: str) -> str:
    """The tag of the jobs to which a program has given this key."""
    return TAG_START + sha256(job_key.encode(errors="surrogatepass")).hexdigest()[:32]


def tag_in(item: str) -> str:
    """The tag in an item's stored key or name; "" if it has none."""
    return found[1] if (found := _TAGGED.search(item)) else ""


def without_tag(item: str) -> str:
    """An item's stored key or name up to its tag."""
    return _TAGGED.sub("", item)


def locator_key(queue: str, tag: str) -> str:
    """Where the locator of a tag is stored."""
    return f"{side_prefix(queue)}keys/{tag[len(TAG_START) :]}"


def locator_key_of(item: str) -> str:
    """Where the locator of an item is stored, given the item's key; "" if the item has no tag."""
    return locator_key(queue, tag) if (tag := tag_in(item)) and (queue := queue_of(item)) else ""


class KeyNotes(NamedTuple):
    """What a locator remembers while its jobs replace each other, from level 9 on."""

    failures: int = 0
    """How many attempts have failed since a job last succeeded, raised `Retry` or was dead-lettered."""
    retry_at_ms: int = 0
    """The wall time at which the pause after the last of those attempts ends."""
    is_lost: bool = False
    """Whether the last claim ran out. `failures` does not count that yet."""
    is_cancelled: bool = False
    """Whether the claimed job must not return, because the job that replaced it has been removed."""
    due_since: int = 0
    """The revision from which the waiting job's age counts, or 0 if its item's own revisions tell. They do not once the
    job has moved to another key, as when it has to wait for the claimed job."""


NO_NOTES: Final = KeyNotes()


class Locator(NamedTuple):
    """The stored keys of the two jobs that one key can have; "" for a job that it lacks.

    Its value is a pair in JSON, such as `["ready/NAME", "claimed/TOKEN/NAME~notes=2,0,0,0,0"]`. The paths lack their
    queue, so that a locator can never lead to the data of another queue or tenant. The notes are appended to the second
    path, because clients of 0.8.0 expect a pair and use only its first path.
    """

    waiting: str = ""
    claimed: str = ""
    notes: KeyNotes = NO_NOTES

    @classmethod
    def decode(cls, queue: str, value: bytes | None, *, has_notes: bool = True) -> Locator:
        """Read a locator. One that is absent or malformed names no jobs. has_notes: False below level 9."""
        try:
            waiting, claimed = _decode_pair(value) if value else ("", "")
        except UNDECODABLE:
            return cls()
        notes = NO_NOTES
        if has_notes and (found := _NOTES.search(claimed)):
            failures, retry_at_ms, is_lost, is_cancelled, due_since = map(int, found.groups())
            notes = KeyNotes(failures, retry_at_ms, bool(is_lost), bool(is_cancelled), due_since)
            claimed = claimed[: found.start()]
        return cls(waiting and _absolute(queue, waiting), claimed and _absolute(queue, claimed), notes)

    def encode(self, queue: str) -> bytes | None:
        """The value to store; None if the key has no jobs left."""
        waiting, claimed, notes = self
        if not (waiting or claimed):
            return None
        suffix = "" if notes == NO_NOTES else "~notes=" + ",".join(f"{note:d}" for note in notes)
        return json.encode((waiting and _relative(queue, waiting), (claimed and _relative(queue, claimed)) + suffix))


def _absolute(queue: str, path: str) -> str:
    """The full key for a path in a locator. A path is "ready/NAME", or else is relative to the side prefix."""
    return queue + path[len(_READY) :] if path.startswith(_READY) else side_prefix(queue) + path


def _relative(queue: str, key: str) -> str:
    return _READY + key[len(queue) :] if key.startswith(queue) else key[len(side_prefix(queue)) :]
