"""Shared bytes with a watch's id beside them are the response that a codec would make for that watch alone."""

import json

import pytest

from actors.web.etcd.encoded_events import EventBatch, Fanout
from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.grpc_codec import Codec
from actors.web.etcd.json_codec import dumps, plain
from actors.web.etcd.messages import WatchResponse
from actors.web.etcd.methods import METHODS
from storage.kv.messages.etcd_protocol import Event, EventType, KeyValue, ResponseHeader
from storage.kv.state.history import KeyChange

WATCH = next(method for method in METHODS if method.name == "Watch/Watch")


@pytest.mark.parametrize("watch_id", [0, 1, 127, 128, 1 << 40, (1 << 63) - 1, -2])
def test_each_watcher_gets_its_own_id_and_the_present_term(watch_id):
    """A client may choose any id."""
    encode, decode = Codec(WATCH).encode, messages_of(WATCH.route)[1].FromString
    news = EventBatch([KeyChange(7, b"k", None, None)], 9, prev_kv=False)
    for term in (3, 4):
        fanout = Fanout(ResponseHeader(1, 2, 10, term), [(watch_id, news)])
        events = [Event(EventType.DELETE, KeyValue(b"k", mod_revision=7))]
        alone = WatchResponse(ResponseHeader(1, 2, 9, term), watch_id, events=events)

        message = fanout.as_grpc(encode)
        assert (int.from_bytes(message[:5]), decode(message[5:])) == (len(message) - 5, decode(encode(alone)))
        assert [*map(json.loads, fanout.as_json())] == [json.loads(dumps({"result": plain(alone)}))]
