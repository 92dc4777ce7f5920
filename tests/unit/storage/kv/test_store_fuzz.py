"""No command or query makes the store or its sessions raise, however odd its fields or bytes are.

The requests are made from the protocol's types, so a new command is covered at once. QUORATE_FUZZ_SEEDS runs more.
"""

from __future__ import annotations

import os
from random import Random
from typing import Any

import pytest
from msgspec import inspect

from storage.envelope import OPEN, RAW, SESSION
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import Query, commands_at, encode
from storage.kv.state.stored_values import REVISION_MAX
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from storage.sessions import SessionMachine
from transport.protocol import NONCE_BYTES

SEEDS = int(os.environ.get("QUORATE_FUZZ_SEEDS", "12"))
STEPS = 300
COMMANDS = inspect.type_info(commands_at(LEVEL))
QUERIES = inspect.type_info(Query | etcd.Query)
EDGES = [
    *(2**bits + step for bits in (16, 31, 32, 48, 52, 62, 63) for step in (-1, 0)),
    *(-1, -(2**63), 2**64 - 1, REVISION_MAX // 2, REVISION_MAX, etcd.TTL_MAX_S),
]
ODD_TEXTS = ["", "\0", "é", "\U0010ffff", "\\xff", "a" * 1024, "é" * 5000]
ODD_BYTES = [b"", b"\0", b"\0", b"\xff", b"\xed\xa0\x80", b"\xff" * 1024, b"a" * 70_000]


class Requests:
    """Makes requests of which most fit the store's state, so that they get past its first checks."""

    def __init__(self, rng: Random, store: KeyValueStore) -> None:
        self._rng = rng
        self._store = store

    def make(self, kind: inspect.Type) -> bytes:
        """One request, encoded."""
        return self.spoil(encode(self._value(kind, 0)))

    def spoil(self, data: bytes) -> bytes:
        """The same bytes, now and then with some of them replaced."""
        rng = self._rng
        at = rng.randrange(len(data))
        return data if rng.random() < 0.9 else data[:at] + rng.randbytes(rng.randrange(3)) + data[at + 1 :]

    def _value(self, kind: inspect.Type, depth: int) -> Any:
        rng = self._rng
        match kind:
            case inspect.UnionType():
                return self._value(rng.choice(kind.types), depth)
            case inspect.StructType():
                fields = [field for field in kind.fields if field.required or field.name == "key" or rng.random() < 0.4]
                if kind.cls is etcd.RequestOp:
                    fields = [rng.choice(kind.fields), *fields]
                return kind.cls(**{field.name: self._value(field.type, depth + 1) for field in fields})
            case inspect.ListType() | inspect.VarTupleType():
                return [self._value(kind.item_type, depth) for _ in range(rng.randrange(3) if depth < 6 else 0)]
            case inspect.DictType():
                return {self._value(kind.key_type, depth): self._value(kind.value_type, depth) for _ in range(2)}
            case inspect.NamedTupleType():
                return [self._value(field.type, depth) for field in kind.fields]
            case inspect.TupleType():
                return [self._value(item, depth) for item in kind.item_types]
        return rng.choice(self._choices(kind, is_odd=rng.random() < 0.2))

    def _choices(self, kind: inspect.Type, *, is_odd: bool) -> list[Any]:
        if isinstance(kind, inspect.LiteralType):
            return list(kind.values)
        if isinstance(kind, inspect.EnumType):
            return list(kind.cls)
        keys = self._store.keyspace
        near = [0, 0, 1, 2, 5000, keys.revision, keys.revision + 1, *[lease.id for lease in keys.leases][:4]]
        choices: dict[type, list[Any]] = {
            inspect.IntType: EDGES if is_odd else near,
            inspect.StrType: ODD_TEXTS if is_odd else ["a", "b", "c"],
            inspect.BytesType: ODD_BYTES if is_odd else [b"a", b"b", b"c"],
            inspect.BoolType: [False, True],
            inspect.NoneType: [None],
        }
        return choices[type(kind)]


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("seed", range(SEEDS))
def test_no_request_makes_the_store_raise(seed: int) -> None:
    """The level rises on the way, and each state that comes about can be saved and restored."""
    rng, store = Random(seed), KeyValueStore()
    machine, requests = SessionMachine(store), Requests(rng, store)
    session, sequence = machine.apply(OPEN + bytes(NONCE_BYTES))[1:], 1
    for step in range(STEPS):
        if step % 50 == 0:
            machine.at_cluster_level(min(LEVEL, 1 + seed % LEVEL + step // 100))
        machine.advance(machine.time_ms + rng.choice((1, 1, 1000)))
        commands = [requests.make(COMMANDS) for _ in range(rng.choice((1, 1, 1, 9)))]
        machine.apply(requests.spoil(SESSION + encode([session, sequence, sequence, commands])))
        sequence += len(commands)
        machine.apply(RAW + requests.make(COMMANDS))
        query = RAW + requests.make(QUERIES)
        machine.answer_bytes(query)
        machine.read(query)
        if step % 50 == 49:
            chunks = list(machine.snapshot())
            machine.restore(chunks)
            assert list(machine.snapshot()) == chunks
    assert store.revision > 20
