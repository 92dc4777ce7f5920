"""A machine with sessions around a state machine that writes down what it applies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from storage.envelope import EXPIRED, OPEN, SESSION
from storage.errors import BadSnapshotError
from storage.sessions import SessionLimits, SessionMachine
from storage.state_machine import StateMachine
from transport.protocol import NONCE_BYTES, Outcome, SessionCommands, decode_outcomes, encode_commands

NONCE = bytes(NONCE_BYTES)


class Diary(StateMachine):
    """Writes down what is applied, and answers with how much that is."""

    def __init__(self) -> None:
        self.lines: list[bytes] = []

    def apply(self, command: bytes) -> bytes:
        """Write it down; b"raise" raises, with a text that differs between servers."""
        if command == b"raise":
            raise ValueError(f"at {id(self):x}")
        self.lines.append(command)
        return b"%d" % len(self.lines)

    def read(self, query: bytes) -> bytes:
        """A line by its number, or as many bytes as that."""
        return bytes(int(query[1:])) if query[:1] == b"x" else self.lines[int(query)]

    def snapshot(self) -> Iterable[bytes]:
        """A chunk a line."""
        return iter(list(self.lines))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """b"bad" is no line."""
        lines = list(chunks)
        if b"bad" in lines:
            raise BadSnapshotError("a bad line")
        self.lines = lines


class Bench:
    """A machine with sessions around a diary."""

    def __init__(self, **limits: int) -> None:
        self.diary = Diary()
        self.machine = SessionMachine(self.diary, SessionLimits(**limits))

    def open(self, nonce: bytes = NONCE) -> bytes:
        """A new session."""
        result = self.machine.apply(OPEN + nonce)
        assert result[:1] == OPEN
        return result[1:]

    def send(self, session: bytes, first: int, *commands: bytes, acknowledged: int = 1) -> Sequence[Outcome] | None:
        """What becomes of commands; None: the session has expired."""
        result = self.machine.apply(envelope(session, first, *commands, acknowledged=acknowledged))
        if result == EXPIRED:
            return None
        assert result[:1] == SESSION
        return decode_outcomes(result[1:])

    def restored(self) -> Bench:
        """Another server, set to a snapshot of this one."""
        other = Bench()
        other.machine = SessionMachine(other.diary, self.machine._limits)
        other.machine.restore(list(self.machine.snapshot()))
        return other


def envelope(session: bytes, first: int, *commands: bytes, acknowledged: int = 1) -> bytes:
    """Commands as they are in the log."""
    return SESSION + encode_commands(SessionCommands(session, acknowledged, first, list(commands)))
