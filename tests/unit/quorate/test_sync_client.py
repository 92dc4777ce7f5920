"""`quorate.SyncClient`: what `Client` does, without `await`, with the same names, results and errors."""

from __future__ import annotations

import inspect
from collections.abc import Iterator

import pytest

from quorate import (
    BadRequest,
    Compare,
    Conflict,
    Delete,
    Found,
    Get,
    KeyValue,
    Put,
    RequestFailed,
    SyncClient,
    SyncKeyValue,
    TooLarge,
)
from tests.unit.transport.client.fakes import WRITES, FakeServer, Script, ok
from transport.protocol import SESSION_OPEN


@pytest.fixture
def server() -> Iterator[FakeServer]:
    """A server with a real store."""
    with FakeServer(Script()) as server:
        yield server


def test_every_blocking_call_does_what_its_async_twin_does(server: FakeServer) -> None:
    """Each does what it does with `await`."""
    with SyncClient(server.address) as client:
        kv = client.kv
        assert kv.get("a") is None
        assert kv.put("a", "1") == 1
        assert kv.get("a") == Found("a", b"1", 1)
        assert kv.get_stale("a").age_s == 0
        assert kv.put_many({"b": "2", "c": b"3"}) == 2
        assert [item.key for item in kv.list("", start="b", limit=1).items] == ["b"]
        assert [item.key for item in kv.list_down("", limit=1).items] == ["c"]
        assert [item.key for item in kv.list_stale("b").answer.items] == ["b"]
        assert (kv.cas("a", "1", "x"), kv.cas("a", "1", "y"), kv.cas("new", None, "n")) == (True, False, True)
        assert kv.get("a", revision=1) == Found("a", b"1", 1)
        assert (kv.delete("b"), kv.delete("b")) == (True, False)
        answer = kv.txn([Compare("a", "value", "==", b"x")], [Put("a", b"z"), Get("a"), Delete("c")])
        assert (answer.succeeded, answer.results) == (True, [None, Found("a", b"z", answer.revision), True])
        assert client.members() == []


def test_errors_are_those_of_the_client(server: FakeServer) -> None:
    """What is wrong is said before anything is sent, or by the store."""
    with SyncClient(server.address) as client:
        client.kv.put("a", "1")
        with pytest.raises(Conflict) as lost:
            client.kv.put("a", "2", revision=0)
        assert lost.value.revision == 1
        with pytest.raises(TypeError, match="a value must be bytes or str, not int"):
            client.kv.put("a", 3)  # type: ignore[arg-type]
        with pytest.raises(BadRequest, match="Use txn"):
            client.kv.put("a", "3", revision=1, lease=1)
        with pytest.raises(TooLarge, match="the limit is"):
            client.kv.put("a", b"x" * 2_000_000)
        with pytest.raises(ValueError, match="timeout_s must be a number of seconds"):
            client.kv.put("a", "3", timeout_s=0)

    assert sum(request.op in WRITES for request in server.requests) == 2


def test_answers_of_another_state_machine_are_not_taken_for_the_stores() -> None:
    """Its answers are not taken for the store's."""
    with (
        FakeServer(lambda request: ok(request, [[b"7"], 1, 0] if request.op == "read" else [])) as server,
        SyncClient(server.address) as client,
        pytest.raises(RequestFailed, match="a different state machine"),
    ):
        client.kv.get("a")


def test_a_client_takes_one_address_by_keyword_or_none() -> None:
    """As programs of earlier releases give it; wrong arguments are named where they are given."""
    with FakeServer(Script()) as server, SyncClient(address=server.address, timeout_s=20) as client:
        assert client.kv.put("a", "1") == 1
    SyncClient().close()
    with pytest.raises(ValueError, match="timeout_s must be a number of seconds"):
        SyncClient(timeout_s=-1)


def test_writes_without_a_session_are_sent_once(server: FakeServer) -> None:
    """On request, each is sent once."""
    with SyncClient(server.address, exactly_once=False) as client:
        assert client.kv.put("a", "1") == 1
    assert SESSION_OPEN not in {request.op for request in server.requests}


@pytest.mark.parametrize("name", [name for name in vars(KeyValue) if name[0] != "_"])
def test_the_parameters_are_those_of_the_client(name: str) -> None:
    """So that code moves between the two by an `await`."""
    ours, theirs = (inspect.signature(getattr(kind, name)).parameters for kind in (SyncKeyValue, KeyValue))
    assert ours == theirs
