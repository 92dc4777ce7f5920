"""One real server: its command line, and what tests and benchmarks ask it."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from storage.kv.messages.protocol import Changed, Found, Page, decode_result, delete, get, list_keys, put
from tests.support.command import PROGRAM, Outcome, environment, run
from tests.support.launcher import Launched, can_launch
from tests.support.process import Process, spawn, wait_for
from tests.support.waiting import DEADLINE_S, PERIOD_S, wait_until
from transport.client.errors import NoLeader, NotFound, OutcomeUnknown
from transport.client.one_server import OneServerClient
from transport.errors import QuorateError
from transport.keys import load
from transport.protocol import Stale

HOST = "127.0.0.1"
ASK_TIMEOUT_S = 30.0
LOOK_TIMEOUT_S = 2.0
CRASH_TIMEOUT_S = 5.0
REFUSAL_TIMEOUT_S = 1.0
PAGE = 1_000
LEADER_LINE = re.compile(r"quorate\.raft: term (\d+): (\S+) leads")


class Server(Process):
    """A server with its own folder under `folder`; `options` are further options of `start`.

    These hold from its next start on:
    program: what it runs; another release's can be put here (releases.py).
    under: a command that runs the program, such as `nsenter`.
    variables: what is added to its environment.
    """

    has_own_session = True
    """Linux may share the processors by session, so this bears on what a benchmark measures."""

    def __init__(self, folder: Path, name: str, port: int, *options: str, key: Path | None = None) -> None:
        super().__init__(folder, name)
        self.port = port
        self.address = f"{HOST}:{port}"
        self.http = f"{HOST}:{port + 1}"
        self.data_dir = folder / name
        self.key = key
        self.options = options
        self.program: tuple[str, ...] = PROGRAM
        self.under: tuple[str, ...] = ()
        self.variables = {"QUORATE_FAULT_HOOKS": "1"}

    # --- the process ------------------------------------------------------------------------------------------------

    @property
    def command(self) -> list[str]:
        """The command line, as a user would type it."""
        line = ["start", "--name", self.name, "--bind", self.address, "--data-dir", str(self.data_dir), *self.options]
        return [*line, "--key", str(self.key)] if self.key else line

    def _environment(self) -> dict[str, str]:
        return environment(self.variables)

    def _spawn(self) -> subprocess.Popen[bytes] | Launched:
        program, env = [*self.under, *self.program], self._environment()
        line = [*program, *self.command]
        if self.cwd is None and can_launch(program, self.variables):
            return Launched(line, env, self.log, self.log)
        return spawn(line, self.log, cwd=self.cwd, env=env, start_new_session=self.has_own_session)

    # --- what it says -----------------------------------------------------------------------------------------------

    def client(self, timeout_s: float = ASK_TIMEOUT_S) -> OneServerClient:
        """A client of this very server, to be used in a `with`."""
        return OneServerClient(self.address, key=load(self.key) if self.key else None, timeout_s=timeout_s)

    def ask(self, op: str, arguments: Mapping[str, Any] | None = None, *, timeout_s: float = ASK_TIMEOUT_S) -> Any:
        """The answer of this very server to one operation."""
        with self.client(timeout_s) as client:
            return client.call(op, arguments)

    def status(self, timeout_s: float = ASK_TIMEOUT_S) -> dict[str, Any]:
        """What this server says of itself."""
        status: dict[str, Any] = self.ask("status", timeout_s=timeout_s)
        return status

    def look(self) -> dict[str, Any] | None:
        """What this server says of itself, or None when it says nothing."""
        try:
            return self.status(LOOK_TIMEOUT_S)
        except QuorateError:
            return None

    def is_ready(self) -> bool:
        """Whether it says that it can serve."""
        return bool(self.ask("health")["ready"])

    def wait_status(self, what: str, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Wait until something holds of what this server says of itself; returns what it said."""
        return self._wait_answer("status", what, holds)

    def wait_health(self, what: str, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Wait until something holds of this server's health, and return that report."""
        return self._wait_answer("health", what, holds)

    def wait_ready(self) -> None:
        """Wait until this server says that it can serve."""
        self.wait_health("it is ready", lambda health: health["ready"])

    def wait_report(self, words: str) -> Outcome:
        """Type `health` until it prints these words, and return how it ended then."""
        return wait_until(f"{self} reports {words!r}", lambda: words in (said := self.cli("health")).out and said)

    def wait_role(self, role: str) -> dict[str, Any]:
        """Wait until this server has a role, and return its status."""
        return self.wait_status(f"its role is {role}", lambda status: status["role"] == role)

    def wait_voters(self, *names: str) -> None:
        """Wait until exactly these servers vote, as far as this server knows."""
        self.wait_status(f"the voters are {names}", lambda status: sorted(status["voters"]) == sorted(names))

    def wait_members(self, **statuses: str) -> None:
        """Wait until this server lists exactly these members, as in `wait_members(s0="alive", s1="failed")`."""

        def are_listed(rows: list[dict[str, Any]]) -> bool:
            return sorted((row["name"], row["status"]) for row in rows) == sorted(statuses.items())

        self._wait_answer("members", f"the members are {statuses}", are_listed)

    def _wait_answer(self, op: str, what: str, holds: Callable[[Any], bool]) -> Any:
        answer = None

        def has_come() -> bool:
            nonlocal answer
            answer = self.ask(op, timeout_s=LOOK_TIMEOUT_S)
            return holds(answer)

        try:
            wait_until(f"{self}: {what}", has_come)
        except AssertionError as error:
            error.add_note(f"the last answer to {op} was {answer}")
            raise
        return answer

    def wait_member(self, other: Server, *statuses: str) -> None:
        """Wait until this server sees another in one of these statuses; "gone" stands for not at all."""

        def seen() -> bool:
            rows = [row["status"] for row in self.ask("members") if row["name"] == other.name]
            return bool(rows and rows[0] in statuses) or (not rows and "gone" in statuses)

        wait_until(f"{self} sees {other} as {' or '.join(statuses)}", seen)

    def cli(self, *arguments: str, stdin: bytes = b"") -> Outcome:
        """A command of the command line, for this server."""
        key = ["--key", str(self.key)] if self.key else []
        return run(*arguments, "--address", self.address, *key, stdin=stdin)

    def check_replicas_agree(self) -> None:
        """Run `verify` until it has compared all servers, and fail at once if replicas differ.

        The leader leaves out a server that is too busy to answer, for example while it applies a large command.
        """

        def has_compared_all() -> bool:
            outcome = self.cli("verify")
            assert outcome.code != 5, outcome
            return outcome.code == 0

        wait_until("`verify` compares all servers", has_compared_all)

    def refuses(self, code: int, *arguments: str) -> Outcome:
        """Type a command until it ends with this code, and return how.

        A busy server may give its reason later than the command waits for it. The command must not succeed meanwhile.
        """

        def refused() -> Outcome | None:
            outcome = self.cli(*arguments)
            assert outcome.code != 0, outcome
            return outcome if outcome.code == code else None

        return wait_until(f"{self} refuses {' '.join(arguments)} with {code}", refused)

    def fails_with(self, words: str, *arguments: str) -> Outcome:
        """Type a command with a short timeout until its error has these words.  It must not succeed meanwhile."""

        def refused() -> Outcome | None:
            outcome = self.cli(*arguments, "--timeout", f"{REFUSAL_TIMEOUT_S:g}")
            assert outcome.code != 0, outcome
            return outcome if words in outcome.error else None

        return wait_until(f"{' '.join(arguments)} at {self} fails with {words!r}", refused)

    def has_no_leader_for(self, words: str, call: Callable[[OneServerClient], object]) -> None:
        """Make a call until it raises NoLeader with these words.  It must not succeed meanwhile.

        The reason comes at the call's deadline, so a busy server may give it too late.
        """

        def refused() -> bool:
            try:
                with self.client(REFUSAL_TIMEOUT_S) as client:
                    call(client)
            except NoLeader as error:
                return words in str(error)
            raise AssertionError(f"{self} has served a call")

        wait_until(f"{self} refuses a call with {words!r}", refused)

    def wait_log(self, pattern: str) -> re.Match[str]:
        """Wait until the log has a line that matches."""
        return wait_until(f"{self} logs {pattern!r}", lambda: re.search(pattern, self.log_text()))

    def leaders_logged(self) -> set[tuple[int, str]]:
        """The leaders this server has seen, as (term, name or the beginning of an id)."""
        found = LEADER_LINE.findall(self.log_text())
        return {(int(term), leader) for term, leader in found if leader != "nobody"}

    def actor(self, name: str) -> dict[str, Any]:
        """One row of `actors list`. Raises NotFound for an actor that a server has not started yet."""
        rows: dict[str, dict[str, Any]] = {row["name"]: row for row in self.ask("actors.list")}
        if name not in rows:
            raise NotFound(f"{self} has no actor {name} yet")
        return rows[name]

    def crash(self, actor: str) -> None:
        """Make an actor fail, by the fault hook."""
        # What the crash takes down with it may be what would have answered.
        with suppress(OutcomeUnknown):
            self.ask("fault.crash", {"actor": actor}, timeout_s=CRASH_TIMEOUT_S)

    # --- its store --------------------------------------------------------------------------------------------------

    def put(self, key: str, value: str | bytes) -> int:
        """Set a key through this server; returns the revision."""
        with self.client() as client:
            result = decode_result(client.propose(put(key, value.encode() if isinstance(value, str) else value)))
        assert isinstance(result, Changed), result
        return result.revision

    def get(self, key: str) -> bytes | None:
        """A key's value through this server, or None."""
        with self.client() as client:
            return _value(client.read(get(key)))

    def get_stale(self, key: str) -> Stale[bytes | None]:
        """A key's value in this server's own copy, or None, with its age."""
        with self.client() as client:
            stale = client.read_stale(get(key))
        return Stale(_value(stale.answer), stale.age_s)

    def delete(self, key: str) -> None:
        """Remove a key through this server."""
        with self.client() as client:
            result = decode_result(client.propose(delete(key)))
        assert isinstance(result, Changed), result

    def state(self) -> dict[str, tuple[bytes, int]]:
        """Everything in this server's own copy: key to value and revision."""
        found: dict[str, tuple[bytes, int]] = {}
        start = ""
        with self.client() as client:
            while True:
                page = decode_result(client.read_stale(list_keys("", start, PAGE)).answer)
                assert isinstance(page, Page), page
                found |= {item.key: (item.value, item.revision) for item in page.items}
                if not page.next:
                    return found
                start = page.next


def found_together(servers: Sequence[Server], *options: str) -> None:
    """Give all the same options: these, and those by which they found one cluster."""
    peers = [f"--peer={server.address}" for server in servers]
    for server in servers:
        server.options = (*options, f"--bootstrap-expect={len(servers)}", *peers)


def start_ready(*servers: Server, timeout_s: float = DEADLINE_S, period_s: float = PERIOD_S) -> None:
    """Start all at once, and wait until they are ready."""
    for server in servers:
        server.start()
    wait_for(servers, f"{[*servers]} are ready", lambda: all(one.is_ready() for one in servers), timeout_s, period_s)


def _value(encoded: bytes) -> bytes | None:
    result = decode_result(encoded)
    return result.value if isinstance(result, Found) else None
