"""Encodes the events of etcd's watches, once for all watchers that get the same ones.

Responses to a thousand watchers of `/jobs/` differ only in the field `watch_id`.  So feed.py gives them all one
`EventBatch`, which keeps its encoded form without that field.  watch.py gathers the batches of one stream in a
`Fanout`, which adds each watcher's id to the shared bytes.

A `KeyChange` is the store's form of an event. It has the key's stored values from before and after the change, each of
which may be None. A watcher with the option `prev_kv` wants the value before too.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator
from functools import lru_cache
from operator import attrgetter
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from actors.edge.gateway.data.pending_watches import events_of
from actors.web.etcd.json_codec import dumps, plain
from actors.web.etcd.messages import FilterType, WatchResponse
from storage.kv.messages.etcd_protocol import ResponseHeader
from storage.kv.state.history import LEFT_OUT, KeyChange

FRAGMENT_BYTES: Final = 1 << 20
"""If a watcher has the option `fragment`, news beyond this size are split into several responses."""

_CHANGE_BYTES: Final = 200
"""About what a change takes beside its key and values."""
_WATCH_ID_TAG: Final = 2 << 3
"""The byte that begins `watch_id` in protobuf.  It has the field's number, 2, and three zero bits for a varint."""

_Encode = Callable[[WatchResponse], bytes]


class EventBatch:
    """The events of one response.

    revision: no change up to this revision is missing.  is_fragment: the next response continues this one.  `first` and
    `last` are the revisions of the first and the last event, and `size` is about their bytes.  All three are 0 without
    events.
    """

    __slots__ = ("_changes", "_encoded", "_is_fragment", "_prev_kv", "first", "last", "revision", "size")

    def __init__(self, changes: list[KeyChange], revision: int, *, prev_kv: bool, is_fragment: bool = False) -> None:
        self._changes = changes
        self._prev_kv = prev_kv
        self._is_fragment = is_fragment
        self._encoded: dict[_Encode, tuple[int, bytes]] = {}
        """For each encoder, Raft's term and the response that was encoded with it.  The response is encoded again in a
        new term, because Patroni takes a falling term for a stale server."""
        self.revision = revision
        self.first = changes[0].revision if changes else 0
        self.last = changes[-1].revision if changes else 0
        self.size = sum(map(_size, changes))

    @classmethod
    def of(cls, changes: list[KeyChange], revision: int, prev_kv: bool, filters: Collection[FilterType]) -> EventBatch:
        """What a watch with these options gets of the changes.  If that is nothing, the size is 0."""
        if FilterType.NOPUT in filters or FilterType.NODELETE in filters:
            changes = _filtered(changes, filters)
        if not prev_kv:
            # The values before the changes are dropped, so that they take no memory while the batch is kept.
            changes = [KeyChange(change.revision, change.key, None, change.after) for change in changes]
        return cls(changes, revision, prev_kv=prev_kv)

    @property
    def lacks_previous(self) -> bool:
        """Whether the store's answer had no room for a value that `prev_kv` asks for.  feed.py then asks again."""
        return self._prev_kv and any(change.before == LEFT_OUT for change in self._changes)

    def after(self, revision: int) -> EventBatch:
        """The part after a revision."""
        if revision < self.first:
            return self
        start = bisect_right(self._changes, revision, key=attrgetter("revision"))
        return EventBatch(self._changes[start:], self.revision, prev_kv=self._prev_kv)

    def fragments(self) -> Iterator[EventBatch]:
        """The same events in parts of about FRAGMENT_BYTES."""
        changes, start, size = _with_first_values(self._changes), 0, 0
        for end, change in enumerate(changes):
            size += _size(change)
            if size > FRAGMENT_BYTES and start < end:
                yield EventBatch(changes[start:end], self.revision, prev_kv=self._prev_kv, is_fragment=True)
                start, size = end, _size(change)
        yield EventBatch(changes[start:], self.revision, prev_kv=self._prev_kv)

    def encoded(self, encode: _Encode, header: ResponseHeader) -> bytes:
        """The response without a watch's id."""
        known = self._encoded.get(encode)
        if known is None or known[0] != header.raft_term:
            events = [*events_of(self._changes, prev_kv=self._prev_kv)]
            response = WatchResponse(replace(header, revision=self.revision), fragment=self._is_fragment, events=events)
            known = self._encoded[encode] = header.raft_term, encode(response)
        return known[1]


class Fanout(Struct):
    """Responses with events that leave on one stream together.  deliveries: pairs of a watch's id and its news."""

    header: ResponseHeader
    deliveries: list[tuple[int, EventBatch]]

    def as_grpc(self, encode: _Encode) -> bytes:
        """All messages, each behind gRPC's prefix of a zero byte and its length.

        Protobuf takes fields in any order, so the id can simply go in front of the shared bytes.
        """
        parts: list[bytes] = []
        for watch_id, news in self.deliveries:
            own, shared = _id_field(watch_id), news.encoded(encode, self.header)
            parts += (len(own) + len(shared)).to_bytes(5), own, shared
        return b"".join(parts)

    def as_json(self) -> Iterator[bytes]:
        """A line for each response."""
        for watch_id, news in self.deliveries:
            # etcd's JSON leaves out a field that is 0.
            own = b',"watch_id":"%d"' % watch_id if watch_id else b""
            yield b'{"result":{%b%b}}\n' % (news.encoded(_json_fields, self.header), own)


def room_for(size: int, *, is_json: bool) -> int:
    """The memory to reserve while news of this size are sent.

    They exist three times: as changes, in their encoded form, and as a watcher's copy of that.  JSON is a third larger,
    and its connection keeps one more copy.
    """
    return size * (5 if is_json else 3)


def _size(change: KeyChange) -> int:
    size = _CHANGE_BYTES + len(change.key) + len(change.after or b"")
    return size + len(change.key) + len(change.before) if change.before else size


def _filtered(changes: list[KeyChange], filters: Collection[FilterType]) -> list[KeyChange]:
    wants_puts = FilterType.NOPUT not in filters
    wants_deletes = FilterType.NODELETE not in filters
    changes = _with_first_values(changes)
    return [change for change in changes if (wants_deletes if change.after is None else wants_puts)]


def _with_first_values(changes: list[KeyChange]) -> list[KeyChange]:
    """Give all changes of a key within one revision the value from before that revision.

    That is the `prev_kv` of each of them in etcd.  It would be lost if a filter or a fragment parted a later change
    from the first.
    """
    stored_values: dict[tuple[int, bytes], bytes | None] = {}
    return [
        replace(change, before=stored_values.setdefault((change.revision, change.key), change.before))
        for change in changes
    ]


def _json_fields(response: WatchResponse) -> bytes:
    """The response as JSON without its outer braces, so that a field can be added."""
    return dumps(plain(response))[1:-1]


@lru_cache(maxsize=1 << 14)
def _id_field(watch_id: int) -> bytes:
    """The field `watch_id` in protobuf: its tag, and then seven bits to a byte, the lowest first."""
    # Protobuf writes a negative number as its 64-bit two's complement.
    field, rest = bytearray([_WATCH_ID_TAG]), watch_id % (1 << 64)
    while rest >> 7:
        field.append(rest & 0x7F | 0x80)
        rest >>= 7
    field.append(rest)
    return bytes(field)
