"""What becomes of a deeply nested command does not depend on the server's stack."""

import pytest

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import encode
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL


def nested_put(depth: int) -> bytes:
    """A put with an unknown field."""
    return encode(["put", "k", b"v", 0, None])[:-1] + b"\x91" * depth + b"\xc0"


def nested_txn(depth: int) -> bytes:
    """A put within transactions, each of which takes three levels."""
    op = etcd.RequestOp(request_put=etcd.PutRequest(b"k", b"\x91" * 1000))
    for _ in range(depth // 3):
        op = etcd.RequestOp(request_txn=etcd.TxnRequest(success=[op]))
    return encode(op.request_txn)


def outcome(command: bytes, frames: int = 0, level: int = LEVEL) -> tuple[list[bytes], int]:
    """The result and the number of keys at a server whose stack is deeper by `frames`."""
    if frames:
        return outcome(command, frames - 1, level)
    store = KeyValueStore()
    store.at_cluster_level(level)
    return store.apply_puts([command]) or [store.apply(command)], len(store)


@pytest.mark.parametrize("depth", [100, 510, 515, 800])
def test_results_do_not_depend_on_stack_depth(depth: int) -> None:
    """Also about a command that is cut short."""
    for command in (nested_put(depth), nested_txn(depth), nested_put(depth)[:-1]):
        assert outcome(command) == outcome(command, frames=300)


def test_the_limit_spares_valid_transactions_and_earlier_levels() -> None:
    """Old logs give the state that they gave before."""
    assert outcome(nested_txn(3 * 128))[1] == 1
    assert outcome(nested_put(600), level=2)[1] == 1
    assert outcome(nested_put(600))[1] == 0
