"""What messages, the log and files carry as bytes: it decodes to what was encoded, and all other bytes lead to a value
or to the one error that its parser names."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import Struct
from msgspec.structs import replace

from actors.edge.gateway.admission.calls import READ
from actors.edge.gateway.operations.operations import Operations
from actors.gossip import coordinates
from actors.raft.core.configuration import Configuration
from actors.raft.core.entries import ForeignEntryError, decode_commands, encode_commands, time_of
from storage import envelope
from storage.kv.messages import protocol as kv_protocol
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from tests.unit.actors.edge.gateway.harness import CLIENT, Bench
from tests.unit.parsing.anything import damaged, value_of
from transport import protocol
from transport import protocol as attestation
from transport import protocol as session_protocol
from transport.client import requests as batches
from transport.client.frames import decode_answer
from transport.errors import KeyFileError
from transport.keys import Ring, RotationStage, decode_ring, encode_ring, generate, parse
from transport.util.decoding import UNDECODABLE, decoder
from transport.wire import PROTOCOL_VERSION, Header, WireError, encode_body, pack

KEYS = [parse(generate().encode(), "a key") for _ in range(2)]


class Form(Struct, frozen=True):
    """One kind of bytes.  errors: what its parser may raise, and nothing else."""

    make: Callable[[Random], Any]
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    errors: type[Exception] | tuple[type[Exception], ...] = ValueError


def of(kind: Any) -> Callable[[Random], Any]:
    """Makes values of a type."""
    return lambda rng: value_of(kind, rng)


def ring(rng: Random) -> Ring:
    """One at any stage of a rotation."""
    stage = rng.choice(list(RotationStage))
    return Ring(KEYS[0], None if stage is RotationStage.SETTLED else KEYS[1], stage, value_of(tuple[str, ...], rng))


def asked(consistency: str) -> Callable[[bytes], Any]:
    """The answer to one query, as a client reads it."""
    nobody: Any = None
    call = batches.Call(consistency, b"query", 0.0, nobody)
    return lambda payload: batches.decode_values([call], payload)


ANSWER = Header(PROTOCOL_VERSION, "", protocol.RESPONSE, "gateway", 0, -1, None)
FORMS = {
    "payload": Form(of(Any), protocol.encode_payload, protocol.decode_payload, WireError),
    "answer": Form(of(protocol.Response), lambda answer: pack(ANSWER, encode_body(answer)), decode_answer, WireError),
    "commands of a session": Form(
        of(session_protocol.SessionCommands), session_protocol.encode_commands, session_protocol.decode_commands
    ),
    "outcomes": Form(
        of(list[session_protocol.Outcome]), session_protocol.encode_outcomes, session_protocol.decode_outcomes
    ),
    "word": Form(
        lambda rng: (value_of(attestation.Attestation, rng), b"answer"),
        lambda value: attestation.encode_attestation(value[0]) + value[1],
        attestation.decode_attestation,
        WireError,
    ),
    "queries": Form(of(list[bytes]), envelope.wrap_queries, envelope.unwrap_queries),
    "store's command": Form(of(kv_protocol.Command), kv_protocol.encode, kv_protocol.decode_command, UNDECODABLE),
    "store's query": Form(of(kv_protocol.Query), kv_protocol.encode, kv_protocol.decode_query, UNDECODABLE),
    "store's result": Form(of(kv_protocol.KvResult), kv_protocol.encode, kv_protocol.decode_result),
    "log entry": Form(of(list[bytes]), encode_commands, decode_commands, ForeignEntryError),
    "configuration": Form(of(Configuration), Configuration.encode, Configuration.decode),
    "keyring": Form(ring, encode_ring, lambda data: decode_ring(data, "a file"), KeyFileError),
    **{
        f"arguments of {op}": Form(of(shape), protocol.encode_payload, decoder(shape))
        for op, (shape, _) in Operations(*[Mock()] * 5).table.items()
    },
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_what_is_encoded_decodes_to_the_same(seed: int, form: Form) -> None:
    """From end to end."""
    rng = Random(seed)
    for _ in range(60):
        value = form.make(rng)
        assert form.decode(form.encode(value)) == value


@pytest.mark.slow_after(10)
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_any_bytes_are_a_value_or_the_error(seed: int, form: Form) -> None:
    """Bytes that were damaged on the way, and bytes that never were any of this."""
    rng = Random(seed)
    for _ in range(200):
        for data in (damaged(form.encode(form.make(rng)), rng), rng.randbytes(rng.randint(0, 40))):
            try:
                form.decode(data)
            except form.errors:
                continue


@pytest.mark.parametrize("op", ["propose", READ, session_protocol.SESSION_OPEN, session_protocol.SESSION_PROPOSE])
def test_any_request_is_a_call_or_refused(seed: int, op: str) -> None:
    """The gateway tells its client; it does not end with it, and takes nobody else's requests along."""
    rng = Random(seed)
    sound = {
        "propose": list[bytes],
        READ: tuple[bytes | list[bytes], str],
        session_protocol.SESSION_OPEN: bytes,
        session_protocol.SESSION_PROPOSE: session_protocol.SessionCommands,
    }[op]
    bench = Bench()
    for request_id in range(200):
        payload = damaged(protocol.encode_payload(value_of(sound, rng)), rng)
        bench.core.request(bench.now, CLIENT, protocol.Request(request_id, op, payload, 100))
    bench.pass_time(1)
    bench.turn()

    assert len(bench.answers) == 200


@pytest.mark.parametrize("consistency", [protocol.LINEARIZABLE, protocol.STALE, protocol.ATTESTED, "status", "propose"])
def test_any_answer_is_a_value_or_an_error(seed: int, consistency: str) -> None:
    """A client reads what a server sends, and ends in one of the two errors that it is ready for."""
    rng = Random(seed)
    for _ in range(200):
        answer = protocol.encode_payload(
            value_of(rng.choice([tuple[bytes, int, int], tuple[list[bytes], int, int], list[bytes]]), rng)
        )
        try:
            asked(consistency)(damaged(answer, rng))
        except WireError, ValueError:
            continue


def test_any_command_and_query_has_an_answer(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    """Of the store, within sessions too: what is in the log must not end a server, as it would end all of them."""
    rng = Random(seed)
    store = SessionMachine(KeyValueStore())
    name = store.apply(envelope.OPEN + bytes(session_protocol.NONCE_BYTES))[1:]
    for _ in range(1_000):
        command = rng.choice([kv_protocol.Command, kv_protocol.Query])
        bare = damaged(kv_protocol.encode(value_of(command, rng)), rng)
        within = replace(value_of(session_protocol.SessionCommands, rng), session=name)
        session = damaged(session_protocol.encode_commands(within), rng)
        for wrapped in (envelope.RAW + bare, envelope.SESSION + session, rng.randbytes(9)):
            assert type(store.apply(wrapped)) is bytes
        assert type(store.read(envelope.RAW + bare)) is bytes
    assert caplog.messages == []


def test_the_log_tells_its_time(seed: int) -> None:
    """Beside the commands; whatever else an entry is has none."""
    rng = Random(seed)
    for _ in range(50):
        time_ms = rng.getrandbits(64)
        assert time_of(encode_commands([b"a"], time_ms)) == time_ms
        assert time_of(b"\x10" + rng.randbytes(20)) is None


def test_a_place_is_one_that_a_server_can_have(seed: int) -> None:
    """In single precision; of 44 bytes that are any, no NaN and nothing beyond the moon."""
    rng = Random(seed)
    for _ in range(500):
        vector = tuple(rng.uniform(-1, 1) for _ in range(coordinates.DIMENSIONS))
        place = coordinates.Coordinate(vector, rng.random(), rng.uniform(-1, 1), rng.random())
        packed = coordinates.pack(place)
        read = coordinates.unpack(packed)
        assert read is not None
        assert read.vector == pytest.approx(vector, rel=1e-6)
        assert coordinates.pack(read) == packed
        other = coordinates.unpack(rng.choice([rng.randbytes(44), damaged(packed, rng)]))
        assert other is None or other.is_sound
