"""Holds back the answer to a revoke until the last key of its lease is gone.

A large lease ends in steps, one with each entry (storage/kv/store.py). Its result is made at the first step, and waits
here.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import cast

from storage.envelope import SESSION
from storage.kv.messages.etcd_protocol import LeaseRevokeRequest
from storage.kv.messages.protocol import Limited, Revoke, decode_command
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from storage.state_machine import StateMachine
from transport.protocol import decode_commands
from transport.util.decoding import UNDECODABLE

_Answer = tuple[int, str, bytes]


class Revokes:
    """The answers that wait at one state machine. None do unless it is the key-value store."""

    def __init__(self, machine: StateMachine) -> None:
        is_store = isinstance(machine, SessionMachine) and isinstance(machine.inner, KeyValueStore)
        self._sessions = cast("SessionMachine", machine) if is_store else None
        self.held: list[tuple[int, _Answer]] = []
        """The held answers, each with the log's time up to which all leases have to be gone."""

    @property
    def _store(self) -> KeyValueStore | None:
        # Looked up each time: a restore replaces the instance of a program's subclass.
        return None if self._sessions is None else cast("KeyValueStore", self._sessions.inner)

    def hold(self, answer: _Answer, envelope: bytes | None = None) -> bool:
        """Keep an answer if it has to wait. Without its envelope, any answer may be that of a revoke."""
        store = self._store
        # Every answer comes here, and most stores have no lease.
        if store is None or store.next_end_ms is None or not self._is_ending(store.time_ms):
            return False
        if envelope is not None and not any(map(store.keyspace.leases.get, _revoked_in(envelope))):
            return False
        self.held.append((store.time_ms, answer))
        return True

    def take_finished(self) -> list[_Answer]:
        """The answers that wait no longer."""
        finished = [answer for time_ms, answer in self.held if not self._is_ending(time_ms)]
        del self.held[: len(finished)]
        return finished

    def _is_ending(self, time_ms: int) -> bool:
        store = self._store
        lease = None if store is None else store.keyspace.leases.next
        return lease is not None and lease.ends_ms <= time_ms


def _revoked_in(envelope: bytes) -> Iterator[int]:
    commands: list[bytes] = []
    with suppress(*UNDECODABLE):
        commands = decode_commands(envelope[1:]).commands if envelope[:1] == SESSION else [envelope[1:]]
    for command in commands:
        with suppress(*UNDECODABLE):
            match decode_command(command):
                case Revoke(lease) | LeaseRevokeRequest(lease) | Limited(Revoke(lease) | LeaseRevokeRequest(lease)):
                    yield lease
