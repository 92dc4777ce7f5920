"""Fuzz HTTP/2's core and its header decoder, guided by coverage: make fuzz, or python -m tests.fuzz.http2 -help=1

An input is a script: frames and loose bytes of a client, between what the server does.  libFuzzer writes one that
fails to build/fuzz/, and runs it again if it is given that file's name.
"""

import sys
from contextlib import suppress
from io import BytesIO
from pathlib import Path

from hpack import Decoder, HPACKError
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, RstStreamFrame

from actors.web.etcd.grpc import frames, headers, http2
from actors.web.etcd.grpc.frames import FIRST_WINDOW, PREFACE, Http2ErrorCode, ProtocolError, frame
from actors.web.etcd.grpc.headers import HeaderDecoder, header_block
from actors.web.etcd.grpc.http2 import Http2
from actors.web.etcd.grpc.limits import HEADER_BYTES_MAX

CORPUS = Path("build/fuzz/http2")
STREAMS_MAX = 4
BLOCK = header_block({":status": "200"})
REQUEST = b"\x83\x86\x84"  # POST, http and /
TIMEOUT_NAME = headers._TIMEOUT_NAME


def _frame(kind, flags, stream, payload=b""):
    return bytes([1, kind, flags, stream, len(payload)]) + payload


def _acts(*acts):
    return b"".join(bytes([5, what, 0, 0, 9]) for what in acts)


_FIELDS = b"\x83\x0f\x10\x10application/grpc\x40\1a\1b", b"\x40T\2\x31u", b"\x04\2/a"
_OPEN = b"\x48\0" + _frame(frames.SETTINGS, 0, 0, b"\0\4\0\0\0\x20") + _frame(frames.HEADERS, 4, 1, REQUEST)
EXAMPLES = [
    b"\0\1\x20\x22" + b"".join(_FIELDS) + b"\x19" + _FIELDS[0],
    b"\0\x19" + _FIELDS[0] + b"\1\xbe\2\x20\x82\1\xbe",
    _OPEN + _frame(frames.DATA, 9, 1, b"\1body\0") + _acts(1, 7, 1),
    _OPEN + b"\1\0\0\1\xf0x\x40\0" * 3 + b"\5\1\0\x70\0" + b"\1\0\0\1\xf0x\x40\0" * 2 + _acts(1, 5),
    _OPEN + _acts(3, 3, 3) + _frame(frames.WINDOW_UPDATE, 0, 1, b"\0\0\1\0") + _acts(3, 5, 1),
    _OPEN + _frame(frames.HEADERS, 0x21, 3, bytes(5)) + _frame(frames.CONTINUATION, 4, 3, REQUEST) + _acts(6, 0, 7),
    _OPEN + _frame(frames.PING, 0, 0, bytes(8)) + _frame(frames.RST_STREAM, 0, 1, bytes(4)) + _acts(1),
]
"""Where the search begins."""


class Script(BytesIO):
    """An input, which goes on with zeros after its end."""

    def number(self, size=1):
        return int.from_bytes(self.read(size))

    def payload(self):
        """A few bytes, or many by repeating them."""
        size = self.number()
        return self.read(size) if size < 240 else (self.read(size - 239) * self.number(2))[:17_000]


def check(data):
    """Raises AssertionError, or whatever the code raises that it should not."""
    for cache in (headers._around_timeout, headers._without_table, headers._field):
        cache.cache_clear()
    if data[:1] < b"\x40":
        check_headers(data[1:])
    else:
        assert play(data[1:], 1 << 20) == play(data[1:], data[0] - 0x3F), "it matters where the bytes are cut"


def check_headers(data):
    """The decoder and its caches agree with `hpack` alone.  Only the value of `grpc-timeout` may go unread."""
    script, ours, theirs = Script(data), HeaderDecoder(), Decoder(HEADER_BYTES_MAX)
    while script.tell() < len(data):
        block = script.payload().replace(b"T", TIMEOUT_NAME)
        found = wanted = None
        with suppress(ProtocolError):
            found = {**ours.decode(block)[0].headers, b"grpc-timeout": b""}
        with suppress(HPACKError):
            wanted = {**dict(theirs.decode(block, raw=True)), b"grpc-timeout": b""}
        assert found == wanted or (wanted is None and TIMEOUT_NAME in block)
        if wanted is None:
            return


def play(data, step):
    """Run a script with the client's bytes in pieces of `step`.  Returns what the server has read and written."""
    script, h2, told, output = Script(data), Http2(STREAMS_MAX), [], bytearray()
    sent, asked = b"" if script.number() == 255 else PREFACE, 0
    while script.tell() < len(data):
        match script.number() % 8:
            case 0:
                sent += script.payload()
            case 1 | 2 | 3 | 4:
                sent += frame(script.number() % 12, script.number(), script.number() % 16, script.payload())
            case _:
                pieces = max(step, len(sent) // 20)
                try:
                    for start in range(0, len(sent), pieces):
                        h2.receive(sent[start : start + pieces])
                except ProtocolError as error:
                    return told, error.reason
                sent, asked = b"", max(asked, act(script, h2, told))
                output += h2.take_output()
                assert len(h2.streams) <= STREAMS_MAX
                assert h2.send_window >= 0
                assert all(len(one.unread) <= asked + FIRST_WINDOW for one in h2.streams.values())
    return told, responses_in(output)


def act(script, h2, told):
    """Do one thing as the server.  Returns how many bytes it has asked for."""
    what, which, size = script.number() % 8, script.number(), script.number(2) * 2
    if what == 0:
        h2.go_away()
    if not h2.streams:
        return 0
    stream = [*h2.streams.values()][which % len(h2.streams)]
    told.append((stream.id, sorted(stream.headers.items()), stream.is_whole))
    if what in (1, 2):
        told.append(h2.read(stream, size))
        assert told[-1] is not None or len(stream.unread) + stream.receive_window >= size, "the client could not go on"
        return size
    if what in (3, 4):
        room = min(stream.send_window, h2.send_window)
        assert h2.send_data(stream, bytes(size)) == max(0, min(room, size, frames.PAYLOAD_BYTES_MAX))
    elif what == 5:
        h2.end(stream, BLOCK * (size % 4 // 2))
    elif what == 6:
        h2.reset(stream, Http2ErrorCode.INTERNAL_ERROR)
    elif stream.is_whole:
        told.append(h2.respond(stream, BLOCK, bytes(size), BLOCK))
    return 0


def responses_in(output):
    """Another library reads all frames.  None follows the end of its response, and GOAWAY never takes more back."""
    rest, ended, last, found = memoryview(output), set(), frames.INT31, []
    while rest:
        one, size = Frame.parse_frame_header(rest[:9])
        one.parse_body(rest[9 : 9 + size])
        assert size <= frames.PAYLOAD_BYTES_MAX
        rest = rest[9 + size :]
        if isinstance(one, GoAwayFrame):
            assert one.last_stream_id <= last
            last = one.last_stream_id
        if isinstance(one, DataFrame | HeadersFrame):
            assert one.stream_id not in ended
        if isinstance(one, RstStreamFrame) or "END_STREAM" in one.flags:
            ended.add(one.stream_id)
        if one.stream_id:
            found.append((one.type, one.stream_id, size))
    return found


if __name__ == "__main__":
    import atheris
    import hpack

    for module in (frames, headers, http2, hpack.hpack, hpack.table):
        for member in [*vars(module).values()]:
            for function in vars(member).values() if isinstance(member, type) else [member]:
                function = getattr(function, "__wrapped__", function)
                if hasattr(function, "__code__") and function.__module__ == module.__name__:
                    atheris.instrument_func(function)
    CORPUS.mkdir(parents=True, exist_ok=True)
    for number, example in enumerate(EXAMPLES):
        (CORPUS / f"example-{number}").write_bytes(example)
    inputs = [] if any(not one.startswith("-") for one in sys.argv[1:]) else [str(CORPUS)]
    atheris.Setup([sys.argv[0], f"-artifact_prefix={CORPUS.parent}/", "-max_len=512", *sys.argv[1:], *inputs], check)
    atheris.Fuzz()
