"""An error at any line of apply, snapshot or restore is never a result, and leaves no wrong state in use."""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest

from actors.raft.apply.applier import Applier
from actors.raft.apply.replays import PAUSE_MAX_S, WARNS_S, Replays, StateLostError
from actors.raft.core.configuration import Configuration
from actors.raft.core.entries import encode_commands, encode_configuration
from storage.disk.log_table import Entry
from storage.envelope import OPEN, RAW, SESSION
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import Cas, Delete, Grant, Put, Txn, encode, get, put
from storage.kv.state.history import History
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from storage.sessions import SessionMachine
from tests.unit.project.sources import ROOT
from transport.protocol import NONCE_BYTES

OPENING = OPEN + bytes(NONCE_BYTES)
SESSION_ID = SessionMachine(KeyValueStore()).apply(OPENING)[1:]
TRACED = tuple(str(ROOT / part) for part in ("storage", "transport/util/decoding.py", "actors/raft/core/entries.py"))

Line = tuple[str, int]


class OwnStore(KeyValueStore):
    """A subclass counts as a program's own state machine."""


def in_session(first: int, *commands: object) -> bytes:
    """Commands of the one session."""
    return SESSION + encode([SESSION_ID, first, first, [*map(encode, commands)]])


def log_of(*envelopes: bytes, level: int = LEVEL) -> list[Entry]:
    """A log that sets the level, opens the session, and then has one envelope a second."""
    data = [encode_commands([one], 1000 * second) for second, one in enumerate([OPENING, *envelopes])]
    first = encode_configuration(Configuration((), level).encode())
    return [(one, index, 1) for index, one in enumerate([first, *data], 1)]


LOG = log_of(
    in_session(1, *(Put(f"k{n}", b"v") for n in range(8))),
    in_session(9, Grant(60_000), etcd.LeaseGrantRequest(2, 7), Put("leased", b"v", 7), Cas("k0", b"v", b"w")),
    RAW + encode(Txn([], [Put("t", b"v"), Delete("k1")], [])),
    RAW + encode(etcd.TxnRequest(success=[etcd.RequestOp(request_put=etcd.PutRequest(b"e", b"v"))])),
    in_session(13, etcd.DeleteRangeRequest(b"k2", b"k5", prev_kv=True), etcd.CompactionRequest(3)),
)


@contextmanager
def traced(at_line: Callable[[Line], None]) -> Iterator[None]:
    """Call `at_line` before each line of the state machines; what it raises is raised there."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            at_line((frame.f_code.co_filename, frame.f_lineno))
        # Python passes on no error of a finalizer.
        return trace if frame.f_code.co_filename.startswith(TRACED) and frame.f_code.co_name != "__del__" else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def faults(work: Callable[[], object], error: type[Exception]) -> Iterator[Callable[[Line], None]]:
    """For each line that `work` runs, a function for `traced` that raises there."""
    lines: set[Line] = set()
    with traced(lines.add):
        work()
    assert len(lines) > 40
    for wanted in sorted(lines):

        def fault(line: Line, wanted: Line = wanted) -> None:
            if line == wanted:
                raise error(line)

        yield fault


def applied(kind: type[KeyValueStore] = KeyValueStore) -> Applier:
    """An applier behind the whole log."""
    applier = Applier(SessionMachine(kind()))
    applier.apply(LOG)
    return applier


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "error"), [(KeyValueStore, MemoryError), (KeyValueStore, RuntimeError), (OwnStore, MemoryError)]
)
def test_an_error_at_any_line_of_apply_drops_the_state(kind: type[KeyValueStore], error: type[Exception]) -> None:
    """It can be neither read nor saved afterwards."""
    applied(kind)  # This fills caches, whose lines run only once.
    first = Applier(SessionMachine(kind()))
    for fault in faults(lambda: first.apply(LOG), error):
        applier = Applier(SessionMachine(kind()))
        with pytest.raises(StateLostError) as lost, traced(fault):
            applier.apply(LOG)
        assert applier.applied == lost.value.index - 1
        with pytest.raises(RuntimeError, match="dropped"):
            applier.machine.read(RAW + get("k0"))
        with pytest.raises(RuntimeError, match="dropped"):
            applier.machine.snapshot()


def test_an_error_at_any_line_of_a_snapshot_fails_it_and_changes_nothing() -> None:
    """The next snapshot is whole."""
    machine = applied().machine
    whole = list(machine.snapshot())
    for fault in faults(lambda: list(machine.snapshot()), MemoryError):
        with pytest.raises(MemoryError), traced(fault):
            list(machine.snapshot())
        assert list(machine.snapshot()) == whole


def test_an_error_at_any_line_of_a_restore_fails_it() -> None:
    """It is not taken for a damaged snapshot either."""
    whole = list(applied().machine.snapshot())
    first = SessionMachine(KeyValueStore())
    for fault in faults(lambda: first.restore(whole), MemoryError):
        machine = SessionMachine(KeyValueStore())
        with pytest.raises(MemoryError), traced(fault):
            machine.restore(whole)


def caused_by(cause: Exception) -> Exception:
    """An error as a library wraps it."""
    error = ValueError("cannot parse")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "is_result"),
    [
        (OSError(errno.EMFILE, "too many open files"), False),
        (caused_by(MemoryError()), False),
        (ExceptionGroup("both", [KeyError(), MemoryError()]), False),
        (PermissionError("not your account"), True),
        (RecursionError(), True),
    ],
)
def test_a_programs_error_is_a_result_unless_the_machine_lacks_something(error: Exception, is_result: bool) -> None:
    """A client must not be able to stop all servers with deeply nested JSON."""

    class Raising(KeyValueStore):
        def apply(self, command: bytes) -> bytes:
            raise error

    applier = Applier(SessionMachine(Raising()))
    if is_result:
        applier.apply(LOG)
        assert applier.applied == len(LOG)
    else:
        with pytest.raises(StateLostError):
            applier.apply(LOG)


@pytest.mark.parametrize(("level", "keys"), [(2, 2), (LEVEL, 1)])
def test_a_bug_of_the_store_fails_its_command_after_two_replays(
    level: int, keys: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From level 3 on nothing of the command stays. The client's second copy causes no further replay."""
    add = History.add

    def add_with_bug(self: History, revision: int, key: bytes, *records: Any) -> None:
        if key == b"bad":
            raise IndexError
        add(self, revision, key, *records)

    monkeypatch.setattr(History, "add", add_with_bug)
    bad = in_session(1, etcd.TxnRequest(success=[etcd.RequestOp(request_put=etcd.PutRequest(b"bad"))]))
    log, replays = log_of(bad, bad, RAW + put("good", b"v"), level=level), Replays()
    for _ in range(2):
        with pytest.raises(StateLostError) as lost:
            Applier(SessionMachine(KeyValueStore()), replays.failing).apply(log)
        replays.failed(lost.value, 0.0)

    store = KeyValueStore()
    applier = Applier(SessionMachine(store), replays.failing)
    applier.expect(4, 1, [0])
    applier.apply(log)

    assert b"the state machine raised" in applier.take_answers()[0][2]
    assert len(store) == keys
    assert replays.retry_at == 0.0


def test_a_lasting_shortage_is_never_skipped_and_is_tried_ever_more_slowly() -> None:
    """The server is unhealthy until it has got past the entry."""
    replays, pauses = Replays(), []
    for _ in range(9):
        replays.failed(StateLostError(7, 0, MemoryError()), 0.0)
        pauses.append(replays.retry_at)

    assert pauses == [0, 1, 2, 4, 8, 16, 32, PAUSE_MAX_S, PAUSE_MAX_S]
    assert not replays.failing
    assert "entry 7 failed with MemoryError" in replays.error(applied=6)
    assert not replays.error(applied=7)
    assert replays.warnings(1.0)
    assert not replays.warnings(WARNS_S)
