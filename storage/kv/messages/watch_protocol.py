"""Decodes the three forms of a watch that a gateway answers.

Quorate's own is the query `Watch`, and etcd's is `RangeWatch`. The third, `RawWatch`, is sent only by the server
itself, which reads whole changes for the watchers of etcd's API.
"""

from msgspec import Struct

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.keys import Span
from storage.kv.messages.protocol import Query
from transport.util.decoding import Decode, decoder


class RawWatch(Struct, tag="raw_watch", array_like=True, frozen=True):
    """A watch of this server's feed (actors/web/etcd/feed.py), answered with `KeyChanges` or etcd's `Refusal`.

    after: the watch waits for changes of the span after this revision.
    until: if not 0, it is also answered when the history has no change of the span up to this revision.
    """

    span: Span
    after: int
    until: int = 0


decode_watch: Decode[Query | etcd.RangeWatch | RawWatch] = decoder(Query | etcd.RangeWatch | RawWatch)
