"""Holds the watches that wait for a change (watches.py), finds those that a change answers, and encodes their answers.

A watch waits on a span. There may be thousands of watches, so a change must not be compared with each. `Spans` finds a
single key in a dict, and a range by the prefix that all its keys share. All watches on one span then get the same
changes, and usually the same bytes (`ChangesFor`).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from attrs import define

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.keys import ALL_KEYS, Span, is_one_key, shared_prefix
from storage.kv.messages.protocol import Changes, Failed, encode
from storage.kv.state.history import KeyChange, KeyChanges
from storage.kv.state.stored_values import key_value
from storage.kv.store import change_of
from transport.protocol import Code, Response, encode_payload

if TYPE_CHECKING:
    from actors.runtime.actor import Sender

_MEASURED_CHANGES = 16
"""`ChangesFor.size` adds up at most so many changes, and estimates the size of more."""

_revision = attrgetter("revision")


@define(eq=False)
class PendingWatch:
    """A client's request for the changes of the keys in a span after a revision."""

    sender: Sender
    request_id: int
    span: Span = ALL_KEYS
    after: int = 0
    """It wants the changes after this revision.  watches.py raises it as it finds that the span had none."""
    is_etcd: bool = False
    """Whether the answer is in the form of etcd's API."""
    prev_kv: bool = False
    """Whether each of etcd's events also has the key as it was before."""
    is_raw: bool = False
    """Whether the answer has the stored values as they are, for the feed of etcd's API (actors/web/etcd/feed.py)."""
    until: int = 0
    """If not 0, it does not wait for new changes, but is answered once the history is searched up to this revision."""
    is_open: bool = True
    """Whether it has no answer yet."""

    def compacted(self, failed: Failed) -> Response:
        """The answer when the history has dropped changes that the watch needs.  failed: the store's refusal."""
        # The store names the last revision that it has dropped, and etcd the first at which a watch can start.
        answer = etcd.Refusal(*etcd.COMPACTED, failed.revision + 1) if self.is_etcd else failed
        return Response(self.request_id, Code.OK, encode_payload(encode(answer)))


class ChangesFor:
    """The changes in one span, for all watches on it.  revision: no change up to it is missing.

    The changes are in order of revision. Each has the key's stored value from `before` and `after` the change. None
    means that the key did not exist.
    """

    def __init__(self, changes: Sequence[KeyChange], revision: int) -> None:
        self._changes = changes
        self._revision = revision
        self._encoded: dict[tuple[bool, bool, bool], tuple[int, bytes]] = {}
        """The last encoded answer, with the position in `_changes` at which it begins. There is one for each
        combination of a watch's (is_etcd, prev_kv, is_raw)."""

    def size(self, average: int) -> int:
        """About how many bytes the changes have.

        If there are many, each counts as `average` bytes, because thousands of spans may ask in one turn.
        """
        if len(self._changes) > _MEASURED_CHANGES:
            return average * len(self._changes)
        return sum(len(change.before or b"") + len(change.after or b"") for change in self._changes)

    def response(self, pending: PendingWatch) -> Response:
        """Answer with the changes after the watch's revision.  Most watches get the same, and share its encoding."""
        first = bisect_right(self._changes, pending.after, key=_revision)
        form = pending.is_etcd, pending.prev_kv, pending.is_raw
        if form not in self._encoded or self._encoded[form][0] != first:
            self._encoded[form] = first, encode_payload(encode(self._answer(pending, self._changes[first:])))
        return Response(pending.request_id, Code.OK, self._encoded[form][1])

    def _answer(self, pending: PendingWatch, changes: Sequence[KeyChange]) -> Changes | etcd.Events | KeyChanges:
        if pending.is_raw:
            return KeyChanges([*changes], self._revision)
        if pending.is_etcd:
            return etcd.Events([*events_of(changes, prev_kv=pending.prev_kv)], self._revision)
        return Changes([*map(change_of, changes)], self._revision)


def events_of(changes: Sequence[KeyChange], *, prev_kv: bool) -> Iterator[etcd.Event]:
    """The changes as etcd's watchers see them."""
    # A transaction may change a key twice.  etcd's prev_kv is the key before the revision, in both events.
    stored_values: dict[tuple[int, bytes], bytes | None] = {}
    for change in changes:
        stored = stored_values.setdefault((change.revision, change.key), change.before) if prev_kv else None
        before = key_value(change.key, stored) if stored else None
        if change.after is None:
            yield etcd.Event(etcd.EventType.DELETE, etcd.KeyValue(change.key, mod_revision=change.revision), before)
        else:
            yield etcd.Event(etcd.EventType.PUT, key_value(change.key, change.after), before)


class PendingWatches:
    """Watches by span."""

    def __init__(self, watches: Iterable[PendingWatch] = ()) -> None:
        self._groups: dict[Span, dict[PendingWatch, None]] = {}
        """The watches of each span, as an ordered set.  No group is empty, and `_spans` holds exactly these spans."""
        self._spans = Spans()
        for pending in watches:
            self.add(pending)

    def __bool__(self) -> bool:
        return bool(self._groups)

    def __contains__(self, pending: PendingWatch) -> bool:
        return pending in self._groups.get(pending.span, ())

    def __iter__(self) -> Iterator[PendingWatch]:
        return (pending for group in self._groups.values() for pending in group)

    def add(self, pending: PendingWatch) -> None:
        """Add a watch."""
        span = pending.span
        if span not in self._groups:
            self._groups[span] = {}
            self._spans.add(span)
        self._groups[span][pending] = None

    def remove(self, pending: PendingWatch) -> None:
        """Remove a watch, which must be present."""
        span = pending.span
        del self._groups[span][pending]
        if not self._groups[span]:
            del self._groups[span]
            self._spans.remove(span)

    def take(self, answer: KeyChanges) -> Iterator[tuple[list[PendingWatch], ChangesFor]]:
        """Remove the watches that these changes answer; yields them by span, with their changes."""
        for span, concerned in self._spans.by_span(answer.changes).items():
            last = concerned[-1].revision
            taken = [pending for pending in self._groups[span] if pending.after < last]
            for pending in taken:
                self.remove(pending)
            yield taken, ChangesFor(concerned, answer.revision)

    def take_before(self, revision: float) -> list[PendingWatch]:
        """Remove and return the watches whose revision is lower than this one."""
        taken = [pending for pending in self if pending.after < revision]
        for pending in taken:
            self.remove(pending)
        return taken


class Spans:
    """A set of spans that quickly finds those which contain a key.

    A range is filed under the prefix that all its keys share.  So a key is looked up once for each length that such a
    prefix has, and is then compared only with the ranges that are filed there.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, Span] = {}
        """The spans that are a single key, by that key."""
        self._ranges: dict[bytes, dict[Span, None]] = {}
        """The other spans, by the prefix that their keys share."""
        self._prefix_sizes: dict[int, int] = {}
        """How many ranges have a prefix of each length."""

    def add(self, span: Span) -> None:
        """Add a span, which must be new."""
        if is_one_key(span):
            self._keys[span[0]] = span
            return
        prefix = shared_prefix(span)
        self._ranges.setdefault(prefix, {})[span] = None
        self._prefix_sizes[len(prefix)] = self._prefix_sizes.get(len(prefix), 0) + 1

    def remove(self, span: Span) -> None:
        """Remove a span, which must be present."""
        if is_one_key(span):
            del self._keys[span[0]]
            return
        prefix = shared_prefix(span)
        del self._ranges[prefix][span]
        if not self._ranges[prefix]:
            del self._ranges[prefix]
        self._prefix_sizes[len(prefix)] -= 1
        if not self._prefix_sizes[len(prefix)]:
            del self._prefix_sizes[len(prefix)]

    def by_span(self, changes: Iterable[KeyChange]) -> dict[Span, list[KeyChange]]:
        """The changes, in order, of each span that has any."""
        by_span: dict[Span, list[KeyChange]] = {}
        by_prefix: dict[bytes, list[KeyChange]] = {}
        for change in changes:
            key = change.key
            if key in self._keys:
                by_span.setdefault(self._keys[key], []).append(change)
            for size in self._prefix_sizes:
                if size <= len(key) and key[:size] in self._ranges:
                    by_prefix.setdefault(key[:size], []).append(change)
        for prefix, concerned in by_prefix.items():
            by_span.update(_group_by_span(concerned, self._ranges[prefix]))
        return by_span


def _group_by_span(changes: list[KeyChange], spans: Iterable[Span]) -> Iterator[tuple[Span, list[KeyChange]]]:
    """Group the changes, in order, by the spans that contain them.

    The keys are sorted once, so that each span takes two bisections. `positions` leads from a sorted key to its change.
    """
    keys = [change.key for change in changes]
    positions = sorted(range(len(keys)), key=keys.__getitem__)
    keys.sort()
    for span in spans:
        low, high = bisect_left(keys, span[0]), bisect_left(keys, span[1])
        if high - low == len(keys):
            yield span, changes
        elif low < high:
            yield span, [changes[position] for position in sorted(positions[low:high])]
