"""Roles and prefixes: which operations and keys each of them allows."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from actors.edge.gateway.admission.lease_rights import NoLeasesError, rights_of, with_rights
from actors.edge.gateway.admission.permissions import missing_right, why_refused
from actors.edge.gateway.admission.rate_limit import RateLimit
from actors.edge.gateway.operations.operations import Operations
from actors.shared.app import STORE
from actors.shared.identity import Identity
from storage.kv.messages import protocol as kv
from transport.keys import Role
from transport.operations import OPERATIONS
from transport.protocol import Request, SessionCommands, encode_commands, encode_payload


def asked(op: str, payload: Any = None) -> Request:
    """A client's request."""
    return Request(1, op, encode_payload({} if payload is None else payload), 1_000)


def test_every_operation_has_a_role() -> None:
    """A new operation needs one, too."""
    operations = Operations(*[Mock()] * 5).table
    assert operations.keys() == {
        op for op, row in OPERATIONS.items() if row.answered_by not in ("raft", "watches", "links")
    }


def test_arguments_of_operations_keep_their_names() -> None:
    """Clients of earlier releases send them; "=" marks those that may be left out."""
    table = Operations(*[Mock()] * 5).table
    given = {
        op: " ".join(one.name + "=" * (not one.required) for one in msgspec.structs.fields(shape))
        for op, (shape, _) in table.items()
    }

    assert all(shape.__struct_config__.forbid_unknown_fields for shape, _ in table.values())
    assert {op: names for op, names in given.items() if names} == {
        "backup": "view start= of= keep=",
        "restore": "stage revision force= replace= instance=",
        "compact": "stage revision force= replace= instance=",
        "members": "why=",
        "health": "prefixes=",
        "sizes": "prefixes=",
        "methods": "prefixes=",
        "methods.local": "prefixes=",
        "methods.report": "methods",
        "methods.instances": "prefixes=",
        "methods.instances.local": "prefixes=",
        "sizes.instances": "first= last= prefixes=",
        "rtt": "start to=",
        "tags": "put= remove=",
        "monitor": "level= cursor= wait_s=",
        "join": "peers",
        "force_leave": "name prune=",
        "raft.snapshot": "only_if_used=",
        "raft.transfer": "name=",
        "raft.remove": "name=",
        "replicas.keep": "name",
        "recover.plan": "force=",
        "recover.begin": "cluster_id last_index force=",
        "actors.kill": "target",
        "keys.step": "member stage new proof",
        "event.send": "name payload= coalesce=",
        "event.watch": "cursor= wait_s= recent=",
        "query.send": "name payload= timeout_s= nodes= tags= ack= relays=",
        "query.follow": "query cursor= wait_s=",
        "fault.cut": "address inbound= outbound=",
        "fault.crash": "actor",
    }


@pytest.mark.parametrize("op", OPERATIONS)
def test_a_role_allows_its_operations_and_those_of_lesser_ones(op: str) -> None:
    """For all keys; and what is not known yet takes an operator."""
    ranks: list[Role] = ["read", "write", "operate"]
    for role in ranks:
        allowed = ranks.index(role) >= ranks.index(OPERATIONS[op].role)
        assert why_refused(role, [""], asked(op), STORE) == (
            "" if allowed else f"may {role}, not {OPERATIONS[op].role}"
        )
    assert why_refused("write", [""], asked("of.tomorrow"), STORE)


KEYED = [
    kv.put("{}", b"v"),
    kv.put_many({"shop/a": b"", "{}": b""}),
    kv.delete("{}"),
    kv.cas("{}", None, b"v"),
    kv.put_if("{}", b"v", 1),
    kv.delete_if("{}", 1),
    kv.txn([kv.Compare("{}", "revision", "==", 0)], [kv.Put("shop/a", b"")]),
    kv.txn([], [kv.Get("{}")]),
    kv.txn([], [kv.Put("shop/a", b"")], [kv.Delete("{}")]),
]
QUERIES = [kv.get("{}"), kv.list_keys("{}"), kv.list_down("{}"), kv.watch("{}", 0, is_prefix=True)]


def about(command: bytes, key: str) -> bytes:
    """The same command about a key of as many bytes."""
    assert len(key) == len("lamp/b")
    template = command.replace(b"\xa2{}", b"\xa6" + key.encode())
    assert template != command
    return template


@pytest.mark.parametrize("command", KEYED, ids=lambda command: kv.decode_command(command).__class__.__name__)
def test_a_prefix_holds_every_command_to_its_keys(command: bytes) -> None:
    """However it comes, and whichever of its keys is another's."""
    for key, is_allowed in (("shop/b", True), ("lamp/b", False)):
        bare = about(command, key)
        session = Request(1, "session.propose", encode_commands(SessionCommands(b"s" * 16, 1, 1, [bare])), 1_000)
        for request in (asked("propose", [kv.put("shop/c", b""), bare]), session):
            why = why_refused("write", ["shop/"], request, STORE)
            assert why == ("" if is_allowed else "only allows keys that begin with 'shop/', not 'lamp/b'")


@pytest.mark.parametrize("query", QUERIES, ids=lambda query: kv.decode_query(query).__class__.__name__)
def test_a_prefix_holds_every_query_to_its_keys(query: bytes) -> None:
    """Alone, with others, and as a watch."""
    for key, is_allowed in (("shop/b", True), ("lamp/b", False), ("lamp/b", False)):
        bare = about(query, key)
        requests = [asked("read", [bare, "stale"]), asked("read", [[bare], "linearizable"]), asked("watch", bare)]
        assert [not why_refused("read", ["shop/"], request, STORE) for request in requests] == [is_allowed] * 3


@pytest.mark.parametrize(
    "request_",
    [
        asked("propose", [kv.encode(kv.Limited(kv.Revoke(1), rights_of(("",))))]),
        asked("read", [kv.encode(kv.LimitedQuery(kv.LeaseOf(1), rights_of(("",)))), "stale"]),
        asked("read", [kv.list_keys(""), "stale"]),
        asked("read", [kv.list_keys("sho"), "stale"]),
        asked("event.watch"),
        asked("event.send"),
        asked("info"),
    ],
)
def test_what_is_about_all_keys_takes_all_keys(request_: Request) -> None:
    """So does a request that names rights of its own."""
    assert why_refused("write", ["shop/"], request_, STORE)
    assert not why_refused("write", ["shop/", ""], request_, STORE)


def test_no_rights_reach_a_programs_own_store() -> None:
    identity, shop = Identity("1", "s1", "", 1, app="Own"), rights_of(("shop/",))
    request = asked("propose", [kv.put("shop/a", b"", 1)])
    assert with_rights(request, shop, identity) is request
    with pytest.raises(NoLeasesError, match="covers all keys"):
        with_rights(asked("propose", [kv.revoke(1)]), shop, identity)


def test_renewals_with_rights_are_free_of_the_rate_limit() -> None:
    """A busy client keeps its locks."""
    renewal = kv.encode(kv.Limited(kv.Renew(1), rights_of(("shop/",))))
    assert RateLimit(1, lambda: 0.0).share("shop", [renewal] * 3, whole=False) == range(3)


def test_prefixes_mean_nothing_to_other_state_machines() -> None:
    """Their commands may look like the store's, and be about something else; nonsense is about nothing."""
    assert why_refused("write", ["shop/"], asked("propose", [kv.put("shop/a", b"")]), "Counter")
    assert "cannot tell which keys" in why_refused("write", ["shop/"], asked("propose", [b"\xff"]), STORE)
    assert "cannot tell which keys" in why_refused("write", ["shop/"], asked("propose", 7), STORE)


@pytest.mark.parametrize("table", ["sessions/", "~index/sessions/", "~queue/jobs/"])
def test_a_refusal_names_the_table_but_not_its_row(table: str) -> None:
    """A method may have read the row's key from another row."""
    why = missing_right("read", ["replicated/site/acme/"], "read", [f"replicated/site/other/{table}s3cret/x"])
    assert why.endswith(f"not this key under 'replicated/site/other/{table}'")
