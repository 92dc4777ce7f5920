"""Every command shows what others wrote without obeying it: no cursor moves, and no line is forged.

A relay stands between the commands and a real server, and puts the same hostile text behind every text of an answer.
So a command that is new is tried too, and fails here until it is said how it is called.
"""

from __future__ import annotations

import json
import os
import pty
import subprocess
import termios
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any

import click
import pytest

from commands.root import root
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.layout import INDEXES, ROOT
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S
from tests.unit.transport.client.fakes import FakeServer, ok
from transport.client.errors import ClientError
from transport.keys import generate
from transport.protocol import Request, Response, decode_payload

pytestmark = pytest.mark.cluster

TITLE = "\x1b]0;owned\x07"
HOSTILE = f"{TITLE}\x9b2J\r\nFORGED: line\u2028FORGED: line\rFORGED: line"

READ_BY_COMMANDS = {
    "id",
    "cursor",
    "time",
    "type",
    "event",
    "level",
    "status",
    "query",
    "role",
    "state",
    "stage",
    "node_id",
    "verdict",
}
"""Fields that a command works with, besides showing them."""

CHANGING = {
    "join": {"joined": [HOSTILE], "failed": {HOSTILE: HOSTILE}},
    "leave": {},
    "force_leave": {"name": HOSTILE, "status": HOSTILE, "keeps_vote": True},
    "raft.remove": {"reason": HOSTILE},
    "raft.transfer": {},
    "raft.snapshot": {"reason": HOSTILE},
    "actors.kill": {"result": HOSTILE},
}
"""What is answered to operations that the real server is not to carry out."""

FOLLOWED = {"monitor", "event.watch"}
ARGUMENTS = {
    "rtt": ["s0"],
    "tags set": ["a=b"],
    "tags unset": ["a"],
    "join": ["127.0.0.1:1"],
    "force-leave": ["x"],
    "event send": ["deploy", HOSTILE],
    "event watch": ["--recent"],
    "query": ["load"],
    "reachability": ["--verbose"],
    "raft remove": ["x"],
    "replicas keep": ["x"],
    "kv cas": ["k", "old", "new"],
    "kv delete": ["nothing"],
    "kv get": [f"k{HOSTILE}"],
    "kv put": ["k", "v"],
    "kv txn": ["txn.json"],
    "kv watch": ["k", "--after", "0"],
    "lock": ["l", "--", "true"],
    "elect": ["l", "--", "true"],
    "lease grant": ["10"],
    "lease keep": ["1"],
    "lease revoke": ["1"],
    "lease show": ["1"],
    "actors kill": ["raft@1"],
    "keys rotate": ["--finish", "--key", "cluster.key"],
    "page": ["--for", "0.01"],
    "backup": ["kept"],
    "restore": ["kept"],
    "export": ["-"],
    "import": ["rows.jsonl"],
    "index list": ["shop"],
    "index drop": ["shop", "items", "nothing"],
    "debug bundle": ["bundle.tar.gz"],
}
ENDLESS = (["kv", "watch"], ["members", "--watch"], ["top", "--address"])
"""What goes on until it is interrupted."""

DIRECT = {"kv watch", "lock", "elect", "export", "import", "index list", "index drop"}
"""What finds its servers by itself, and so needs true addresses."""


def remote_commands() -> list[str]:
    """All commands that talk to a server."""

    def walk(command: click.Command, words: list[str]) -> Iterator[str]:
        if isinstance(command, click.Group):
            for name in command.list_commands(click.Context(command)):
                child = command.get_command(click.Context(command), name)
                assert child is not None
                yield from walk(child, [*words, name])
        elif any("--address" in option.opts for option in command.params):
            yield " ".join(words)

    return list(walk(root, []))


def poisoned(value: Any) -> Any:
    """The answer with the hostile text behind each text that is only shown."""
    if isinstance(value, dict):
        return {key: one if key in READ_BY_COMMANDS else poisoned(one) for key, one in value.items()}
    if isinstance(value, list):
        return [poisoned(one) for one in value]
    return value + HOSTILE if isinstance(value, str) else value


class Relay:
    """Answers what the real server does, made hostile."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._seen: Counter[str] = Counter()

    def __call__(self, request: Request) -> Response:
        self._seen[request.op] += 1
        if request.op in FOLLOWED and self._seen[request.op] % 2 == 0:
            return Response(request.id, "refused", b"", HOSTILE)
        if request.op in CHANGING:
            return ok(request, CHANGING[request.op])
        try:
            return ok(request, poisoned(self._server.ask(request.op, decode_payload(request.payload))))
        except ClientError as error:
            return Response(request.id, "refused", b"", f"{error}{HOSTILE}")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server that holds hostile keys and values."""
    cluster = Cluster(tmp_path_factory.mktemp("hostile") / "cluster")
    try:
        cluster.form(1)
        one = cluster.servers[0]
        one.put(f"k{HOSTILE}", f"v{HOSTILE}")
        index = IndexDefinition([IndexPart(f"name{HOSTILE}", "plain", None)])
        one.put(f"{ROOT}shop/default/{INDEXES}items/{index.digest}", index.value.decode())
        yield one
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def address(server: Server) -> Iterator[str]:
    """Of the relay before it."""
    with FakeServer(Relay(server)) as relay:
        yield relay.address


def written(arguments: list[str], *, to_terminal: bool) -> str:
    """All that a command writes to a terminal, or into a pipe; one without an end has a process, which is ended."""
    ours, theirs = pty.openpty() if to_terminal else os.pipe()
    if to_terminal:
        termios.tcsetwinsize(theirs, (50, 250))
    found = bytearray()
    seen = threading.Event()

    def read() -> None:
        # Linux says by an error that nobody has the other end of a terminal any more.
        with suppress(OSError):
            while part := os.read(ours, 65_536):
                found.extend(part)
                if b"FORGED" in found:
                    seen.set()

    reader = threading.Thread(target=read)
    reader.start()
    with open(theirs, "w", encoding="utf-8") as stream:
        if arguments[:2] in ENDLESS:
            process = subprocess.Popen([*PROGRAM, *arguments], stdin=stream, stdout=stream, stderr=stream)
            has_shown = seen.wait(DEADLINE_S)
            process.terminate()
            process.wait(DEADLINE_S)
            assert has_shown, arguments
        else:
            with redirect_stdout(stream), redirect_stderr(stream), suppress(SystemExit):
                root.main(arguments)
    reader.join()
    os.close(ours)
    return found.decode("utf-8", "replace")


def forged(text: str) -> list[str]:
    """Lines that a hostile text has begun."""
    return [line for line in text.splitlines() if line.startswith("FORGED")]


def is_endless(command: str) -> bool:
    """Whether it runs until it is interrupted, and so needs a process of its own."""
    return [*command.split(), "--address"][:2] in ENDLESS


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(command, marks=[pytest.mark.slow] if is_endless(command) else [])
        for command in (*remote_commands(), "members --watch")
    ],
)
def test_no_command_obeys_what_others_wrote(
    command: str, server: Server, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At a terminal nothing of it but text is left; in a pipe, and as JSON, no line is its own."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "txn.json").write_text(json.dumps({"then": [{"op": "get", "key": f"k{HOSTILE}"}]}))
    (tmp_path / "rows.jsonl").write_text(json.dumps({"key": "k", HOSTILE: 1}))
    (tmp_path / "cluster.key").write_text(generate())
    at = server.address if command in DIRECT else address
    # Some commands wait out their timeout, but an endless command must get its answer, also from a busy server.
    timeout_s = DEADLINE_S if is_endless(command) else 2
    line = [*command.split(), "--address", at, "--timeout", f"{timeout_s:g}", *ARGUMENTS.get(command, [])]

    shown = written(line, to_terminal=True)
    piped = written(line, to_terminal=False)

    assert "Usage:" not in shown, "say in ARGUMENTS how it is called"
    assert "FORGED" in shown or not command.startswith("index"), "the command has not met the hostile index"
    assert "Traceback" not in shown + piped
    assert [obeyed for obeyed in ("\x1b]", "\x07", "\x9b", "\u2028") if obeyed in shown] == []
    if command != "kv get":  # The lines of the one value are all that it prints.
        assert forged(shown) == forged(piped) == []


@pytest.mark.slow
def test_a_value_is_piped_byte_for_byte(server: Server) -> None:
    """And JSON means what was stored, though no reader takes a part of it for a line."""
    assert server.cli("kv", "get", f"k{HOSTILE}").out == f"v{HOSTILE}"
    (line,) = server.cli("kv", "list", f"k{HOSTILE}", "--format", "jsonl").out.splitlines()
    assert json.loads(line)["value"] == f"v{HOSTILE}"
