"""HTTP/2's core beside the library `h2`, and its bounds."""

import random
from collections import defaultdict

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError as RefusedByH2
from h2.settings import SettingCodes
from hpack import Encoder

from actors.web.etcd.grpc import frames as f
from actors.web.etcd.grpc import limits
from actors.web.etcd.grpc.frames import PREFACE, Http2ErrorCode, ProtocolError, frame
from actors.web.etcd.grpc.headers import header_block
from actors.web.etcd.grpc.http2 import Http2
from tests.fuzz.http2 import EXAMPLES, check

REQUEST = {":method": "POST", ":scheme": "http", ":authority": "localhost", ":path": "/a"}
BLOCK, BEGIN, TRAILERS = map(header_block, (REQUEST, {":status": "200"}, {"grpc-status": "0"}))
HELLO = PREFACE + frame(f.SETTINGS)
PING = frame(f.PING, payload=bytes(8))


def opened(stream, flags=0):
    """The frame that begins a request."""
    return frame(f.HEADERS, f.END_HEADERS | flags, stream, BLOCK)


def setting(name, value):
    """A frame with one setting."""
    return frame(f.SETTINGS, payload=f.SETTING.pack(name, value))


class Conversation:
    """A client of `h2` sends requests, and the core sends each body back. Bytes travel late, and in any pieces."""

    def __init__(self, chance):
        self.chance, self.client, self.server = chance, H2Connection(), Http2(100)
        self.client.initiate_connection()
        self.up, self.down = bytearray(), bytearray()
        self.requests, self.unsent, self.given_up, self.ended = {}, {}, set(), set()
        self.taken, self.answering, self.echoed = defaultdict(bytes), {}, defaultdict(bytes)
        self.pings = 0

    def open(self):
        chance, stream = self.chance, self.client.get_next_available_stream_id()
        headers = REQUEST | {"token": f"t{chance.randrange(3)}", "long": "~" * chance.choice([0, 0, 0, 1_500])}
        timeout = {"grpc-timeout": f"{chance.randrange(10**8)}u"}
        weight = chance.choice([None, 7])
        self.client.send_headers(stream, [*headers.items(), *timeout.items()], priority_weight=weight)
        self.unsent[stream] = body = chance.randbytes(chance.choice([0, 1, 300, 16_384, 70_000, 200_000]))
        self.requests[stream] = {name.encode(): value.encode() for name, value in headers.items()}, body

    def send(self):
        for stream, rest in [*self.unsent.items()]:
            pad = self.chance.choice([None, None, 0, 200])
            room = min(self.client.local_flow_control_window(stream), 16_384) - (0 if pad is None else pad + 1)
            if not rest:
                del self.unsent[stream]
                if self.chance.random() < 0.3:
                    self.client.send_headers(stream, [("trailer", "x")], end_stream=True)
                else:
                    self.client.end_stream(stream)
            elif room > 0:
                size = self.chance.choice([0, 1, room, room, room])
                self.client.send_data(stream, rest[: min(size, room)], pad_length=pad)
                self.unsent[stream] = rest[min(size, room) :]

    def disturb(self):
        chance, client = self.chance, self.client
        match chance.randrange(4):
            case 0:
                client.ping(chance.randbytes(8))
                self.pings += 1
            case 1:
                client.update_settings({SettingCodes.HEADER_TABLE_SIZE: chance.choice([0, 100, 4_096])})
            case 2:
                client.prioritize(chance.randrange(1, 99, 2), weight=3)
            case 3 if under_way := sorted(self.requests.keys() - self.ended - self.given_up):
                client.reset_stream(stream := chance.choice(under_way))
                self.given_up.add(stream)
                self.unsent.pop(stream, None)

    def piece(self, wire):
        size = self.chance.choice([1, 8, 100, 20_000, 1 << 20, 1 << 20])
        data = bytes(wire[:size])
        del wire[:size]
        return data

    def serve(self):
        self.up += self.client.data_to_send()
        self.server.receive(self.piece(self.up))
        for number, stream in [*self.server.streams.items()]:
            if number in self.answering:
                self.answering[number] = rest = self.answering[number][self.send_some(stream) :]
                if not rest:
                    self.server.end(stream, self.chance.choice([TRAILERS, b""]))
            elif data := self.server.read(stream, self.chance.choice([5, 20_000, 150_000])):
                self.taken[number] += data
            elif data is not None:
                headers = {name: value for name, value in stream.headers.items() if name != b"grpc-timeout"}
                assert (headers, self.taken[number]) == self.requests[number]
                if not self.server.respond(stream, BEGIN, self.taken[number], TRAILERS):
                    self.server.send_headers(stream, BEGIN)
                    self.answering[number] = self.taken[number]

    def send_some(self, stream):
        return self.server.send_data(stream, self.answering[stream.id])

    def hear(self):
        self.down += self.server.take_output()
        for event in self.client.receive_data(self.piece(self.down)):
            assert not isinstance(event, events.StreamReset | events.ConnectionTerminated)
            if isinstance(event, events.DataReceived):
                self.echoed[event.stream_id] += event.data
                self.client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.StreamEnded):
                self.ended.add(event.stream_id)
            self.pings -= isinstance(event, events.PingAckReceived)


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("seed", range(20))
def test_every_request_of_h2_arrives_and_every_answer_returns(seed):
    """`h2` raises if the core exceeds a window, or sends a frame out of place."""
    chance = random.Random(seed)
    talk = Conversation(chance)
    talk.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: chance.choice([9_000, 65_535, 1 << 20])})
    for _ in range(150):
        chance.choices([talk.open, talk.disturb, talk.send, talk.serve, talk.hear], [1, 1, 4, 4, 4])[0]()
    for _ in range(5_000):
        if talk.ended | talk.given_up == talk.requests.keys() and not (talk.pings or talk.server.streams):
            break
        for step in (talk.send, talk.serve, talk.hear):
            step()
    else:
        pytest.fail("the two wait for each other")

    assert all(talk.echoed[stream] == talk.requests[stream][1] for stream in talk.ended)


def odd_frame(chance):
    """A frame that may be wrong in its stream, its flags or its size. Streams 1 and 3 are open."""
    kind = chance.choice(
        [f.DATA, f.RST_STREAM, f.SETTINGS, f.PUSH_PROMISE, f.PING, f.WINDOW_UPDATE, f.CONTINUATION, 77]
    )
    payload = chance.choice([b"", bytes(4), b"\0\0\0\1", b"\x7f\xff\xff\xff", b"\1" * 8, b"\x09" * 5, bytes(16_385)])
    if kind == f.SETTINGS and chance.random() < 0.8:
        payload = f.SETTING.pack(chance.randrange(1, 7), chance.choice([0, 1, 2, 16_384, 1 << 24, 1 << 31]))
    return frame(kind, chance.choice([0, 0, 1, 8, 9]), chance.choice([0, 1, 3]), payload)


def test_a_frame_is_refused_if_h2_refuses_it():
    """And only then. Where `h2` resets a stream, the core ends the connection."""
    chance, verdicts = random.Random(1), set()
    for odd in {odd_frame(chance) for _ in range(1_500)}:
        data = HELLO + opened(1) + opened(3, f.END_STREAM) + odd
        theirs = H2Connection(H2Configuration(client_side=False))
        theirs.initiate_connection()
        try:
            is_refused = any(getattr(event, "remote_reset", True) is False for event in theirs.receive_data(data))
        except RefusedByH2:
            is_refused = True
        verdicts.add(is_refused)

        if is_refused:
            with pytest.raises(ProtocolError):
                Http2(10).receive(data)
        else:
            Http2(10).receive(data)
    assert verdicts == {True, False}


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (frame(f.HEADERS, 0, 3) + frame(f.CONTINUATION, 0, 3) * (limits.CONTINUATIONS_MAX + 1), "ENHANCE_YOUR_CALM"),
        (frame(f.HEADERS, 0, 3, bytes(9_000)) + frame(f.CONTINUATION, 0, 3, bytes(9_000)), "ENHANCE_YOUR_CALM"),
        (frame(f.HEADERS, f.END_HEADERS, 3, b"\x90" * 1_000), "ENHANCE_YOUR_CALM"),
        (frame(f.SETTINGS, payload=f.SETTING.pack(9, 0) * (limits.SETTINGS_MAX + 1)), "ENHANCE_YOUR_CALM"),
        (frame(f.HEADERS, 0, 3) + PING, "PROTOCOL_ERROR"),
        (frame(f.HEADERS, f.END_HEADERS, 3, b"\xff"), "COMPRESSION_ERROR"),
        (frame(f.DATA, 0, 1, bytes(16_384)) * 4, "FLOW_CONTROL_ERROR"),
        (frame(f.DATA, 0, 3), "PROTOCOL_ERROR"),
        (frame(f.RST_STREAM, 0, 3, bytes(4)), "PROTOCOL_ERROR"),
        (opened(2), "PROTOCOL_ERROR"),
        (frame(f.DATA, f.END_STREAM, 1) + opened(1), "PROTOCOL_ERROR"),
    ],
    ids=lambda value: value if type(value) is str else "",
)
def test_a_breach_has_its_reason(data, reason):
    """Endless or oversized headers, too many settings, data beyond the window, and streams that cannot be."""
    with pytest.raises(ProtocolError) as raised:
        Http2(10).receive(HELLO + opened(1) + data)

    assert raised.value.reason.name == reason


HEAD = [*REQUEST.items()]
GRPC = ("content-type", "application/grpc")
MALFORMED = {
    # No client of gRPC or of HTTP/2 sends these, and a proxy may read them differently than this server.
    **{f"no {name}": [[one for one in HEAD if one[0] != name]] for name in (":method", ":scheme", ":path")},
    "an empty path": [[*HEAD[:3], (":path", "")]],
    "a relative path": [[*HEAD[:3], (":path", "a")]],
    "two paths": [[*HEAD, (":path", "/b")]],
    "a pseudo-header of responses": [[*HEAD, (":status", "200")]],
    "an unknown pseudo-header": [[*HEAD, (":other", "x")]],
    "a late pseudo-header": [[*HEAD[:3], GRPC, HEAD[3]]],
    "a pseudo-header after the timeout": [[*HEAD[:3], ("grpc-timeout", "1S"), HEAD[3], GRPC]],
    "CONNECT with a path": [[(":method", "CONNECT"), *HEAD[1:]]],
    **{f"the name {name!r}": [[*HEAD, (name, "x")]] for name in ("Token", "", "a b", "a:b", "a\x7f", "\xe4")},
    **{f"the value {value!r}": [[*HEAD, ("a", value)]] for value in ("a\rb", "a\nb", "a\0b")},
    **{
        f"{name}, which is HTTP/1's": [[*HEAD, (name, "x")]]
        for name in ("connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade", "te")
    },
    "a length that is no number": [[*HEAD, ("content-length", "-1")]],
    "two lengths": [[*HEAD, ("content-length", "1"), ("content-length", "2")], b"ab"],
    "no body for its length": [[*HEAD, ("content-length", "2")]],
    "a short body": [[*HEAD, ("content-length", "2")], b"a"],
    "a short body before trailers": [[*HEAD, ("content-length", "2")], b"a", [("a", "b")]],
    "a long body": [[*HEAD, ("content-length", "2")], b"abc", b""],
    "a pseudo-header in trailers": [HEAD, [(":path", "/b")]],
    "trailers before the end": [HEAD, [("a", "b")], b""],
}
TOLERATED = {
    # The RFC calls these malformed too, but real clients send them.
    "spaces around a value, as in a pasted token": [[*HEAD, ("token", " t\t")]],
    "a host that is not the authority, as after a proxy has rewritten one": [[*HEAD, ("host", "other")]],
    "no authority, as from a proxy of HTTP/1.0": [[*HEAD[:2], HEAD[3]]],
    # These are well-formed.
    "te: trailers": [[*HEAD, ("te", "trailers")]],
    "an empty value, and one that is not ASCII": [[*HEAD, ("a", ""), ("b", "\xe4")]],
    "a repeated field": [[*HEAD, ("a", "1"), ("a", "2")]],
    "a true length, and trailers": [[*HEAD, ("content-length", "2")], b"a", b"b", [("a", "b")]],
    "CONNECT": [[(":method", "CONNECT"), HEAD[2]]],
}


@pytest.mark.parametrize("table_bytes", [0, 4_096])
def test_a_malformed_request_loses_its_stream_and_no_other(table_bytes):
    """RFC 9113, section 8.  A request is a list of header blocks and data, of which the last ends it."""
    server, encoder = Http2(100), Encoder()
    encoder.header_table_size = table_bytes
    server.receive(HELLO)
    for count, (name, parts) in enumerate((TOLERATED | MALFORMED).items()):
        number = 1 + 2 * count
        server.take_output()
        for place, part in enumerate(parts, 1):
            end = f.END_STREAM if place == len(parts) else 0
            if isinstance(part, bytes):
                server.receive(frame(f.DATA, end, number, part))
            else:
                server.receive(frame(f.HEADERS, f.END_HEADERS | end, number, encoder.encode(part)))

        refusal = frame(f.RST_STREAM, 0, number, Http2ErrorCode.PROTOCOL_ERROR.to_bytes(4))
        assert server.take_output() == (refusal if name in MALFORMED else b""), name
    assert [stream.is_whole for stream in server.streams.values()] == [True] * len(TOLERATED)


@pytest.mark.parametrize(
    "flood",
    [
        lambda _: PING,
        lambda _: frame(f.SETTINGS),
        lambda _: frame(f.DATA, 0, 1),
        lambda _: frame(77),
        lambda number: opened(number) + frame(f.RST_STREAM, 0, number, bytes(4)),
    ],
    ids=["pings", "settings", "empty", "unknown", "resets"],
)
def test_frames_without_a_request_run_out_of_credit(flood):
    """The connection is slowed down for each of them (tests/etcd/test_grpc.py)."""
    server = Http2(10)
    server.receive(PREFACE + opened(1))

    news = server.receive(b"".join(flood(3 + 2 * count) for count in range(limits.CONTROL_FRAMES_MAX + 7)))

    assert server.unearned == 7
    assert [stream.id for stream in news if stream.is_open] in ([], [1]), "no call begins for a stream that was reset"


def test_a_ping_and_an_update_for_each_answer_are_free():
    """Go's clients measure the link so."""
    server = Http2(10)
    server.receive(HELLO)
    for number in range(1, 4 * limits.CONTROL_FRAMES_MAX, 2):
        (stream,) = server.receive(PING + frame(f.WINDOW_UPDATE, payload=b"\0\0\0\1") + opened(number, f.END_STREAM))
        assert server.respond(stream, BEGIN, b"x", TRAILERS)
        assert not server.unearned


def test_headers_may_come_in_several_frames():
    """Cut anywhere, also inside a field."""
    for cut in range(len(BLOCK)):
        first = frame(f.HEADERS, f.END_STREAM, 1, BLOCK[:cut])

        (stream,) = Http2(10).receive(HELLO + first + frame(f.CONTINUATION, f.END_HEADERS, 1, BLOCK[cut:]))

        assert (stream.headers[b":path"], stream.is_whole) == (b"/a", True)


def test_a_smaller_window_holds_an_answer_back():
    """A setting changes the windows of open streams, also to less than nothing."""
    server = Http2(10)
    (stream,) = server.receive(HELLO + opened(1))
    assert server.send_data(stream, bytes(100)) == 100

    server.receive(setting(f.INITIAL_WINDOW_SIZE, 40))
    assert server.send_data(stream, bytes(100)) == 0
    server.receive(frame(f.WINDOW_UPDATE, 0, 1, (70).to_bytes(4)))
    assert server.has_new_room
    assert server.send_data(stream, bytes(100)) == 10


def test_streams_outlive_a_goaway_of_either_side():
    """After the server's, new ones are refused in a way that lets the client send them elsewhere."""
    server = Http2(10)
    (stream,) = server.receive(HELLO + opened(1) + frame(f.GOAWAY, payload=bytes(8)))
    server.go_away()
    server.take_output()

    assert server.receive(opened(3) + frame(f.DATA, 0, 3, b"late") + frame(f.DATA, 0, 1, b"more")) == [stream]
    assert server.read(stream, 4) == b"more"
    assert server.take_output() == frame(f.RST_STREAM, 0, 3, Http2ErrorCode.REFUSED_STREAM.to_bytes(4))


def test_the_fuzz_target_holds_near_its_examples():
    """`make fuzz` looks for better ones."""
    chance = random.Random(1)
    for _ in range(500):
        data = bytearray(chance.choice(EXAMPLES))
        for _ in range(chance.randrange(4)):
            data[chance.randrange(len(data))] = chance.choice([0, 1, 4, 8, chance.randrange(256)])
        check(bytes(data))
