"""Every message that actors, servers and clients send each other: what is encoded decodes to the same, and no bytes
lead to anything but a message or a WireError."""

from __future__ import annotations

import tracemalloc
from importlib import import_module
from pathlib import Path
from random import Random

import pytest

from tests.unit.parsing.anything import damaged, value_of
from transport import wire
from transport.wire import WireError, decode_body, encode_body, pack, unpack

ROOT = Path(__file__).parents[3]
PACKAGES = ("actors", "quorate", "storage", "transport")


def _kinds() -> dict[str, type]:
    """Every registered class, by its kind."""
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            if "@message(" in path.read_text():
                import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    return {name: kind.type for name, kind in wire._kinds.items() if kind.type.__module__.startswith(PACKAGES)}


KINDS = _kinds()


def test_every_message_survives_the_round_trip(seed: int) -> None:
    """With whatever its fields can hold."""
    rng = Random(seed)
    for kind, cls in KINDS.items():
        for _ in range(20):
            message = value_of(cls, rng)
            assert decode_body(kind, encode_body(message)) == message


def test_a_damaged_message_is_a_message_or_an_error(seed: int) -> None:
    """And what is read of it can be sent on."""
    rng = Random(seed)
    for kind, cls in KINDS.items():
        for _ in range(40):
            body = damaged(encode_body(value_of(cls, rng)), rng)
            try:
                message = decode_body(kind, body)
            except WireError:
                continue
            assert isinstance(message, cls)
            encode_body(message)


def test_a_damaged_frame_is_a_frame_or_an_error(seed: int) -> None:
    """Its header, whose length stands in front, and what follows."""
    rng = Random(seed)
    for _ in range(2_000):
        header = value_of(wire.Header, rng)
        frame = pack(header, b"body")
        if header.version == wire.PROTOCOL_VERSION:
            assert unpack(frame) == (header, b"body")
        try:
            unpack(damaged(frame, rng))
        except WireError:
            continue


@pytest.mark.parametrize("lie", [b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"])
def test_a_length_that_is_not_true_takes_no_memory(lie: bytes) -> None:
    """Of 4 GiB that are said to follow, none do."""
    bodies = {kind: [lie, b"\x91" + lie, b"\x92\x01" + lie, b"\x93\x01\xa1a" + lie] for kind in KINDS}
    for kind in KINDS:
        wire.decoder_of(kind)
    tracemalloc.start()
    try:
        for kind, some in bodies.items():
            for body in some:
                with pytest.raises(WireError):
                    decode_body(kind, body)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 1 << 20
