"""For every check of `health`, the page gives the verdict of the command.

A real server makes the report, from a state of Raft, gossip or its actors into which the test has put one fault.
"""

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from actors.edge.gateway.operations import operations, reports
from quorate import Node, NodeConfig
from tests.ports import free_ports
from tests.support.command import run
from transport.protocol import Code

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(300)]

FAULTS = {
    "actors": ("Unhealthy", {"actors": [{"name": "events", "state": "restarting"}]}),
    "loop": ("Unhealthy", {"lag_s": 60.0}),
    "raft": ("Unhealthy", {"raft": None}),
    "leader": ("Unhealthy", {"raft": {"leader": ""}}),
    "quorum": ("Unhealthy", {"raft": {"quorum": False}}),
    "disk": ("Unhealthy", {"raft": {"storage_error": "the disk is full"}}),
    "history": ("Unhealthy", {"raft": {"divergence": "a leader has contradicted entry 9"}}),
    "level": ("Unhealthy", {"raft": {"level_error": "the level is too low"}}),
    "replica": ("Unhealthy", {"raft": {"quarantine": "this copy is in quarantine"}}),
    "apply": ("Unhealthy", {"raft": {"apply_error": "entry 9 fails"}}),
    "replicas": ("Replicas differ", {"raft": {"differences": ["s1 differs"]}}),
    "cluster": ("Two clusters", {"view": {"other_clusters": ["s1 is of another cluster"]}}),
    "commits": ("Writes are stalled", {"raft": {"commit_stalled_s": 600}}),
    "member": ("Not ready", {"view": None}),
    "configuration": ("Not ready", {"raft": {"peers": []}}),
    "applied": ("Not ready", {"raft": {"caught_up": False}}),
    "vote": ("Not ready", {"raft": {"role": "standby"}, "why_wait": "it waits for its vote"}),
    "restored": ("Not ready", {"raft": {"serves": False}}),
    "seal": ("Not ready", {"raft": {"sealed": True}}),
    "started": ("Not ready", {"is_starting": True}),
    "target": ("Not ready", {"may_serve": False}),
}


def test_every_check_has_a_fault():
    source = Path(reports.__file__).read_text()

    assert {*re.findall(r'(?:_check\(\s*|[( ]\()"(\w+)", (?!"check")', source)} == FAULTS.keys()


@pytest.fixture
def fault(monkeypatch):
    """What the server's reports are made from in place of its own state."""
    fault = {}

    def changed(state, name):
        changes = fault.get(name, {})
        return None if changes is None or state is None else replace(state, **changes)

    def health_report(server, raft, view, why_wait, *more):
        system = Mock(wraps=server.system)
        system.actors.return_value = fault.get("actors", server.system.actors())
        system.loop_lag_s.return_value = fault.get("lag_s", 0.0)
        system.loop_warnings.return_value = fault.get("warnings", [])
        real = {name: getattr(server, name) for name in ("identity", "config", "survivor")}
        ill = SimpleNamespace(**real, system=system, container_warnings=list, is_starting="is_starting" in fault)
        return reports.health_report(
            ill, changed(raft, "raft"), changed(view, "view"), fault.get("why_wait", why_wait), *more
        )

    def with_lease(report, error, *, may_serve):
        return reports.with_lease(report, error, may_serve=fault.get("may_serve", may_serve))

    monkeypatch.setattr(operations, "health_report", health_report)
    monkeypatch.setattr(operations, "with_lease", with_lease)
    return fault


async def test_the_page_agrees_with_the_command(browser, fault, tmp_path):
    port = free_ports(2)

    def look(name, title):
        done = run("health", "--address", f"127.0.0.1:{port}")
        failed = dict(re.findall(r"^\[-\](\w+): (.*)", done.out, re.MULTILINE))
        passed = done.out.count("[+]")
        assert name in failed
        seen = browser.wait(
            name, lambda seen: seen["title"] == title and all(why in seen["verdict"] for why in failed.values())
        )
        assert (done.code, seen["level"]) == ((0, "warn") if title == "Not ready" else (5, "bad")), name
        assert seen["checks"] == f"{passed} of {passed + len(failed)} checks pass"

    def try_all():
        browser.visit(f"http://127.0.0.1:{port + 1}/")
        assert browser.wait("its health", lambda seen: seen["title"] == "Healthy")["further"] == ""
        for name, (title, changes) in FAULTS.items():
            fault.clear()
            fault.update(changes)
            look(name, title)
        fault["warnings"] = ["one", "two"]
        seen = browser.wait("the further warnings", lambda seen: seen["further"] == "2 more warnings")
        assert seen["warnings"] == ["Warning: one.", "Warning: two."]

    async with Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{port}")):
        await asyncio.to_thread(try_all)


async def test_the_page_does_not_guess_at_members_and_marks_a_quarantine(browser, monkeypatch, tmp_path):
    port = free_ports(2)

    def refuse(*_):
        raise operations.OperationError(Code.FAILED, "it is not loaded")

    def look():
        with monkeypatch.context() as patch:
            patch.setattr(operations, "peer_rows", refuse)
            browser.visit(f"http://127.0.0.1:{port + 1}/")
            assert "voter" not in browser.wait("its health", lambda seen: seen["title"] == "Healthy")["verdict"]
        browser.wait("the voters", lambda seen: "If one more voter fails" in seen["verdict"])
        monkeypatch.setattr("actors.raft.status._is_quarantined", lambda *_: True)
        browser.wait("the quarantine", lambda seen: "leader, in quarantine" in seen["servers"][0])

    async with Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{port}")):
        await asyncio.to_thread(look)
