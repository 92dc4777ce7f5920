"""etcd's requests as they are on the wire, for load generators.

Numbers of fields: etcd's api/etcdserverpb/rpc.proto, release 3.4.
"""

from __future__ import annotations

import json
import struct
from base64 import b64encode
from enum import StrEnum

from bench.workloads.loads import KEY, VALUE, Kind, Load, batch_keys

SPREAD_KEYS = [f"key/{number:04}" for number in range(200)]
"""The keys that a client cycles through, unless it sends the same bytes."""

_LENGTH_DELIMITED = 2
_MOD_REVISION_IS_POSITIVE = b"\x08\x01\x10\x02", b"\x30\x00"
"""A Compare's fields before and after its key: GREATER and MOD, and 0."""
_SUCCEEDED = b"\x10\x01"


class Api(StrEnum):
    """The two ways to call etcd.  JSON goes over HTTP/1.1, with a connection for each caller."""

    GRPC = "gRPC"
    JSON = "JSON"


def json_path(load: Load) -> str:
    """The method that a load without batches calls."""
    return "/v3/kv/range" if load.kind is Kind.GET else "/v3/kv/put"


def json_body(load: Load) -> bytes:
    """One request of a load without batches."""
    fields = {"key": KEY.encode()} | ({"value": VALUE} if load.kind is Kind.PUT else {})
    return json.dumps({name: b64encode(data).decode() for name, data in fields.items()}).encode()


def path(load: Load) -> str:
    """The method that a load calls.  A batch is a transaction: etcd has no other way to take several puts at once."""
    if load.kind is Kind.GET:
        return "/etcdserverpb.KV/Range"
    return "/etcdserverpb.KV/Put" if load.kind is Kind.PUT and load.batch == 1 else "/etcdserverpb.KV/Txn"


def frame(load: Load, key: str = KEY) -> bytes:
    """One request of a load: not compressed, its length, the message."""
    message = _message(load, key.encode())
    return b"\0" + struct.pack(">I", len(message)) + message


def is_done(load: Load, answer: bytes | bytearray) -> bool:
    """Whether an answer, with gRPC's prefix, has the value that was read, or says that the comparison has held."""
    if load.kind is Kind.TXN:
        return answer[7 + answer[6] :].startswith(_SUCCEEDED)  # after the header
    return VALUE in answer if load.kind is Kind.GET else bool(answer)


def _message(load: Load, key: bytes) -> bytes:
    read = _field(1, key)
    if load.kind is Kind.GET:
        return read
    if load.kind is Kind.TXN:
        compare = _field(3, key).join(_MOD_REVISION_IS_POSITIVE)
        return _field(1, compare) + _field(2, _field(2, read + _field(2, VALUE))) + _field(3, _field(1, read))
    if load.batch == 1:
        return read + _field(2, VALUE)
    puts = [_field(1, one.encode()) + _field(2, VALUE) for one in batch_keys(load)]
    # TxnRequest.success holds RequestOps, whose request_put is field 2.
    return b"".join(_field(2, _field(2, put)) for put in puts)


def _field(number: int, payload: bytes) -> bytes:
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(len(payload)) + payload


def _varint(number: int) -> bytes:
    low, rest = number & 0x7F, number >> 7
    return bytes([low | 0x80]) + _varint(rest) if rest else bytes([low])
