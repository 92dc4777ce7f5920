"""No operator's change can be added without its audit line.  tests/operating reads the lines of real servers."""

import logging
from pathlib import Path

import click
from msgspec.structs import astuple

from actors.config import NodeConfig
from actors.edge.gateway.data.messages import LocalRequest
from actors.edge.gateway.operations.log_tap import level_override
from actors.web.etcd import methods
from actors.web.http.openapi import PATHS
from commands.root import root
from scripts.reference import _commands, _is_remote
from tests.unit.actors.edge.gateway.fakes import ONE, TWO, Server
from tests.unit.actors.runtime.virtual_time import story
from transport.operations import OPERATIONS
from transport.protocol import Request, encode_payload
from transport.telemetry.audit import DENIED, OK, AuditedChange, counts
from transport.telemetry.logs import BURST
from transport.wire import PROTOCOL_VERSION, FrameOrigin, Header, encode_body, kind_of


def lines(caplog):
    """The fields of each audit line."""
    return [record.audit for record in caplog.records if hasattr(record, "audit")]


@story
async def test_an_operation_that_changes_something_has_one_line(caplog):
    """Also if it is refused.  Events, queries and statistics are messages of programs."""
    changes = {op for op, row in OPERATIONS.items() if row.is_audited}
    others = {op for op, row in OPERATIONS.items() if row.is_repeatable or row.answered_by == "raft"}
    assert OPERATIONS.keys() - changes - others == {"event.send", "query.send", "methods.report"}
    async with Server(NodeConfig(data_dir=Path("data"))) as server:
        await server.follow(ONE)
        for op in ("status", *sorted(changes)):
            await server.request(op, {"new": "secret", "put": {"zone": "secret"}, "outcome": "ok"})
    assert [(line["action"], line["outcome"]) for line in lines(caplog)] == [(op, "refused") for op in sorted(changes)]
    assert "secret" not in caplog.text


@story
async def test_only_an_actor_of_this_server_may_write_the_line_itself(caplog):
    """It says so in its request.  The same words from a client or another server count for nothing, like a name."""
    plain = Request(1, "raft.snapshot", encode_payload({}), 1_000)
    audited = LocalRequest(*astuple(plain), is_audited=True)
    async with Server(NodeConfig(data_dir=Path("data"))) as server:
        await server.follow(ONE)
        system = server.stage.system
        assert (await system.ref("gateway", owner="any").ask(audited, timeout_s=2)).code == "ok"
        assert lines(caplog) == []

        await system.ref("gateway", owner="etcd").ask(plain, timeout_s=2)
        for kind, routing_id in [(kind_of(plain), b"client"), (kind_of(audited), b"client"), (kind_of(audited), None)]:
            header = Header(PROTOCOL_VERSION, "gateway", kind, "peer", 1, 0, None)
            system.deliver(header, FrameOrigin("two", TWO, "c1", 1, 1), encode_body(audited), routing_id)
            await server.stage.settle(1)
    assert [line["via"] for line in lines(caplog)] == ["etcd", "port", "port", "peer"]


def test_no_method_route_or_offline_command_changes_anything_unaudited():
    """A new method, route or command without a server has to be audited, or to be listed here."""
    of_operators = {one for one in methods.METHODS if not one.name.startswith(("KV", "Watch", "Lease", "Lock", "Elec"))}
    assert {one.name.partition("/")[2] for one in of_operators - methods.CHANGES} == {
        *("MemberList", "Status", "Hash", "HashKV", "Snapshot", "Alarm", "Deadlines"),
        *("Authenticate", "AuthStatus", "UserList", "UserGet", "RoleList", "RoleGet"),
    }
    writing = {path.split("/")[2] for path, verbs in PATHS.items() if verbs.keys() & {"put", "post", "patch", "delete"}}
    assert writing == {"kv", "txn", "leases"}
    leaves = [one for one in _commands(click.Context(root, info_name="q")) if not isinstance(one.command, click.Group)]
    offline = {one.command_path.split()[1] for one in leaves if not _is_remote(one.command)}
    audited = {"recover", "move", "tokens"}
    assert offline - audited <= {"start", "run", "install-service", "cluster", "keys", "check", "completion", "version"}


def test_no_level_and_no_flood_hides_a_change(caplog):
    """Also not while `monitor` runs.  Denials are limited for each caller, and all are counted."""
    caplog.set_level(logging.ERROR, "quorate")
    caplog.handler.setLevel(logging.NOTSET)
    before = counts[DENIED]
    level_override("quorate").add("monitor", logging.DEBUG)
    try:
        for _ in range(3 * BURST):
            AuditedChange("tags", "key:all", "port").log(OK)
            AuditedChange("tags", "anonymous", "etcd").log(DENIED)
    finally:
        level_override("quorate").remove("monitor")
    AuditedChange("tags", "token:shop", "etcd").log(DENIED)
    callers = [line["who"] for line in lines(caplog)]
    assert (callers.count("key:all"), callers[-1]) == (3 * BURST, "token:shop")
    assert BURST <= callers.count("anonymous") < 2 * BURST
    assert counts[DENIED] - before == 3 * BURST + 1


def test_an_argument_cannot_forge_another_field(caplog):
    """Nor for another line."""
    AuditedChange("tags", "anonymous", "port", details={"name": 'a" who=root\n'}).log(OK)
    assert caplog.messages == [r'action=tags outcome=ok who=anonymous via=port name="a\" who=root\n"']
