"""Turns the headers If-Match and If-None-Match (RFC 9110, section 13) into conditional commands of the store.

A key's entity tag is the revision of its last change, in quotes.  api.py parses the headers with `Preconditions.of`.
For a read, it compares them with the revision that it has found.  For a write, it sends the command that
`Preconditions.write` builds.  The store compares when it applies that command, so nothing can change the key between
the comparison and the write.

A transaction needs all of its comparisons to hold, so it cannot say "one of these tags".  That condition is sent as its
opposite.  For example, `If-Match: "3", "5"` becomes: if the revision is not 3 and not 5, read the key, and otherwise
write it.

A stale read returns a weak tag, such as `W/"3"`. As the RFC demands, a weak tag counts for If-None-Match, but never
satisfies If-Match.
"""

import re
from typing import Final

from aiohttp import web
from attrs import frozen

from actors.web.http.checks import ApiError
from storage.kv.messages import protocol as store
from transport.protocol import Code
from transport.util.text import shortened

MATCH: Final = "If-Match"
NONE_MATCH: Final = "If-None-Match"
ABSENT: Final = 0
"""The revision of a key that is not there."""

_TAG: Final = re.compile(r'(W/)?"([\x21\x23-\x7e\x80-\U0010ffff]*)"')
"""An entity tag.  Group 1 marks a weak one, and group 2 is its text, without quotes, spaces or control characters."""


def tag_of(revision: int) -> str:
    """A key's entity tag."""
    return f'"{revision}"'


@frozen
class EntityTags:
    """The revisions that one of the headers lists.  Other tags match no key, and are left out."""

    is_any: bool
    """Whether the header is `*`, which matches any key that exists."""
    strong: frozenset[int]
    weak: frozenset[int]
    """The tags with `W/` in front, which stale reads return."""


@frozen
class Preconditions:
    """The headers of a request, None for one that is not given."""

    match: EntityTags | None
    none_match: EntityTags | None

    @classmethod
    def of(cls, request: web.Request) -> Preconditions | None:
        """Parse the headers; None if there are none.  Raises ApiError for a malformed list of tags."""
        match, none_match = _tags(request, MATCH), _tags(request, NONE_MATCH)
        return None if match is None and none_match is None else cls(match, none_match)

    def is_matched(self, revision: int) -> bool:
        """Whether If-Match holds for a key that is there.  A weak tag matches nothing here."""
        return self.match is None or self.match.is_any or revision in self.match.strong

    def is_known(self, revision: int) -> bool:
        """Whether If-None-Match has this revision, so that the client has the value already."""
        tags = self.none_match
        return tags is not None and (tags.is_any or revision in tags.strong | tags.weak)

    def write(self, write: store.Put | store.Delete, revision: int | None) -> ConditionalWrite:
        """The command that changes the key if the conditions hold.

        revision: the parameter `?revision=`, which the key's revision must equal too, or None.
        """
        # The conditions are reduced to two sets.  The key's revision must be in `wanted`, where None allows any, and
        # must not be in `unwanted`.  `*` is a condition on the revision ABSENT.
        wanted = None if revision is None else frozenset({revision})
        unwanted: frozenset[int] = frozenset()
        if self.match is not None and self.match.is_any:
            unwanted |= {ABSENT}
        elif self.match is not None:
            wanted = self.match.strong if wanted is None else wanted & self.match.strong
        if self.none_match is not None and self.none_match.is_any:
            wanted = frozenset({ABSENT}) if wanted is None else wanted & {ABSENT}
        elif self.none_match is not None:
            unwanted |= self.none_match.strong | self.none_match.weak
        # The branch that does not write reads the key, so that the error can name its revision.
        key, look = write.key, store.Get(write.key)
        if wanted is None:
            # Write if the revision is none of the unwanted ones.
            return ConditionalWrite(store.txn(_none_of(key, unwanted), [write], [look]), is_then=True)
        wanted -= unwanted
        if len(wanted) == 1:
            # This is the usual case, and it gets a plain conditional command.  A transaction repeats the key, and so
            # would have no room for the longest key with the largest value.
            (only,) = wanted
            return ConditionalWrite(command_of(write, only), is_then=True)
        # "One of these" is sent as its opposite.  If the conditions contradict each other, `wanted` is empty.  Then
        # there are no comparisons that could fail, so the transaction only reads.
        return ConditionalWrite(store.txn(_none_of(key, wanted), [look], [write]), is_then=False)


@frozen
class ConditionalWrite:
    """A conditional command, and how to read its result.

    is_then: if the command is a transaction, whether the write is in the branch for comparisons that hold.
    """

    command: bytes
    is_then: bool

    def outcome(self, result: store.Changed | store.Answered | store.Failed) -> tuple[bool, int]:
        """Return (True, the revision of the write), or else (False, the revision that the key has)."""
        # Only a transaction is `Answered`.  A plain command has either changed the key or met a conflict.
        if not isinstance(result, store.Answered):
            return isinstance(result, store.Changed), result.revision
        (done,) = result.results
        if result.succeeded is not self.is_then:  # The branch that only reads the key has run.
            return False, done.revision if isinstance(done, store.Found) else ABSENT
        # A delete returns False if the key did not exist.
        return (False, ABSENT) if done is False else (True, result.revision)


def command_of(write: store.Put | store.Delete, revision: int | None) -> bytes:
    """The command for a write.  revision: what the key's must be, None for any."""
    if isinstance(write, store.Put) and write.lease:
        if revision is None:
            return store.put(write.key, write.value, write.lease)
        # The store's conditional put takes no lease.
        return store.txn([store.Compare(write.key, "revision", "==", revision)], [write], [store.Get(write.key)])
    if isinstance(write, store.Put):
        return store.put(write.key, write.value) if revision is None else store.put_if(write.key, write.value, revision)
    return store.delete(write.key) if revision is None else store.delete_if(write.key, revision)


def _none_of(key: str, revisions: frozenset[int]) -> list[store.Compare]:
    return [store.Compare(key, "revision", "!=", revision) for revision in sorted(revisions)]


def _tags(request: web.Request, name: str) -> EntityTags | None:
    """Parse one of the two headers; None if the request does not have it."""
    lines = request.headers.getall(name, None)
    if lines is None:
        return None
    # Several headers of one name are one list.
    text = ",".join(lines)
    if text.strip(" \t") == "*":
        return EntityTags(is_any=True, strong=frozenset(), weak=frozenset())
    tags = _TAG.findall(text)
    # Between two commas there must be one tag or nothing.  A tag may itself contain a comma, so each is first replaced
    # by a NUL, which no header has.
    if not tags or any(part.strip(" \t") not in ("", "\0") for part in _TAG.sub("\0", text).split(",")):
        why = f'{name} must be * or an ETag from a response, as in {name}: "7", not {shortened(text)}'
        raise ApiError(400, Code.BAD_REQUEST, why)
    # Only a tag that `tag_of` could have made can match a key.
    revisions = [(weak, int(tag)) for weak, tag in tags if re.fullmatch("[1-9][0-9]{0,17}", tag)]
    strong = frozenset(revision for weak, revision in revisions if not weak)
    return EntityTags(is_any=False, strong=strong, weak=frozenset(revision for weak, revision in revisions if weak))
