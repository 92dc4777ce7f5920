"""Cached headers are those that were sent."""

import random

import pytest
from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from actors.web.etcd.grpc import headers
from actors.web.etcd.grpc.frames import ProtocolError
from actors.web.etcd.grpc.headers import HeaderDecoder, header_block


def without_table():
    """An encoder and a decoder, after the client has given its table up."""
    encoder, decoder = Encoder(), HeaderDecoder()
    encoder.header_table_size = 0
    decoder.decode(encoder.encode([]))
    return encoder, decoder


def test_a_call_never_gets_the_headers_of_another():
    """The same bytes mean another token once a table has moved, and on another connection."""
    chance, connections = random.Random(1), [(Encoder(), HeaderDecoder()) for _ in range(3)]
    for _ in range(3_000):
        encoder, decoder = chance.choice(connections)
        if chance.random() < 0.05:
            encoder.header_table_size = chance.choice([0, 0, 40, 100, 200])
        sent = [(b"token", b"%d" % chance.randrange(4)), NeverIndexedHeaderTuple(b":path", b"/a")]
        sent.append((b"content-type", chance.choice([b"application/grpc", b"application/json"])))
        sent.append((b"note", chance.choice([b"", b"@" + headers._TIMEOUT_NAME + b"\1xyz", b"n" * 200])))
        timeout = b"grpc-timeout", b"%dm" % chance.randrange(1_000)

        block = encoder.encode(chance.sample([*sent, timeout], 5), huffman=chance.random() < 0.7)
        found, timeout_s = decoder.decode(block)

        unread = [timeout] if sent[2][1] == b"application/grpc" else []
        assert {**found.headers, **dict(unread)} == dict([*sent, timeout])
        assert timeout_s == pytest.approx(int(timeout[1][:-1]) / 1_000)


def test_a_changing_deadline_needs_no_decoding(monkeypatch):
    """The speed of Go's clients depends on it."""
    encoder, decoder = without_table()
    call = {":path": "/a", "content-type": "application/grpc"}
    blocks = [encoder.encode(call | {"grpc-timeout": f"{left}u", "token": "t"}) for left in (9, 4_999_871)]
    decoder.decode(blocks[0])
    monkeypatch.delattr(Decoder, "decode")

    found, timeout_s = decoder.decode(blocks[1])

    assert (found.headers[b"token"], timeout_s) == (b"t", pytest.approx(4.999871))


@pytest.mark.parametrize("huffman", [True, False])
def test_a_timeout_is_up_to_eight_digits_and_a_unit(huffman):
    """With a table and without."""
    seconds = {"2H": 7_200, "2M": 120, "99999999S": 99_999_999, "2m": 2e-3, "02u": 2e-6, "2n": 2e-9, "0S": 0}
    seconds |= dict.fromkeys(["", "S", "5", "5s", "-5S", "1.5S", "5 S", "123456789S", "5S\n"], headers.BAD_TIMEOUT)
    for encoder, decoder in (without_table(), (Encoder(), HeaderDecoder())):
        for text, wanted in seconds.items():
            block = encoder.encode({"content-type": "application/grpc", "grpc-timeout": text}, huffman=huffman)
            assert decoder.decode(block)[1] == pytest.approx(wanted), text


@pytest.mark.parametrize("block", [b"\xbe", b"\x82\x21", b"\x40\x05ab", b"\x82\xff", b"\x90" * 1_000])
def test_a_bad_block_is_refused_without_a_table_too(block):
    """An entry of the table, a late size, two that end too soon, and one that grows too large."""
    with pytest.raises(ProtocolError):
        without_table()[1].decode(block)


def test_a_block_of_ours_suits_a_client_without_a_table():
    """Twice, since a second block must not refer to the first."""
    decoder = Decoder()
    decoder.max_allowed_table_size = 0

    assert [decoder.decode(header_block({"a": "b" * 300})) for _ in range(2)] == [[("a", "b" * 300)]] * 2
