"""Holds back the answer to a revoke until the last key of its lease is gone.

A client that has revoked a lease expects its keys to be gone. But a lease with many keys ends in several steps, each an
entry of the log, and the store returns the result at the first step (storage/kv/store.py). So the applier offers every
answer to `hold`, and calls `take_finished` after later entries.

An answer is (the gateway's key for the request, code, result). An *envelope* is what a client's request puts into the
log: a first byte for its kind, and then one command or several commands of a session.
"""

from collections.abc import Iterator
from contextlib import suppress

from storage.envelope import SESSION
from storage.kv.messages.etcd_protocol import LeaseRevokeRequest
from storage.kv.messages.protocol import Limited, Revoke, decode_command
from storage.sessions import SessionMachine
from storage.state_machine import StateMachine
from transport.protocol import decode_commands
from transport.util.decoding import UNDECODABLE

_Answer = tuple[int, str, bytes]


class Revokes:
    """The answers that wait at one state machine. None do unless it is the key-value store."""

    def __init__(self, machine: StateMachine) -> None:
        self._sessions = machine if isinstance(machine, SessionMachine) else None
        self.held: list[tuple[list[int], _Answer]] = []
        """The held answers, each with the ids of the leases that have to be gone."""

    def hold(self, answer: _Answer, envelope: bytes) -> bool:
        """Keep the answer to an envelope if it has to wait."""
        # The store is looked up each time, because a restore replaces the instance of a program's subclass.
        store = None if self._sessions is None else self._sessions.any_store
        if store is None:
            return False
        # Every answer comes here, and usually no lease is ending. So the commands are decoded only if one is.
        next_to_end = store.keyspace.leases.next
        if next_to_end is None or next_to_end.ends_ms > store.time_ms:
            return False
        ending = [*filter(self._is_ending, _revoked_in(envelope))]
        if ending:
            self.held.append((ending, answer))
        return bool(ending)

    def take_finished(self) -> list[_Answer]:
        """The answers that wait no longer."""
        held, self.held = self.held, []
        finished = []
        for leases, answer in held:
            if any(map(self._is_ending, leases)):
                self.held.append((leases, answer))
            else:
                finished.append(answer)
        return finished

    def _is_ending(self, lease_id: int) -> bool:
        """Whether a lease has ended, but still has keys."""
        store = None if self._sessions is None else self._sessions.any_store
        if store is None:
            return False
        lease = store.keyspace.leases.get(lease_id)
        return lease is not None and lease.ends_ms <= store.time_ms


def _revoked_in(envelope: bytes) -> Iterator[int]:
    for command in store_commands_in(envelope):
        match command:
            case Revoke(lease) | LeaseRevokeRequest(lease):
                yield lease


def store_commands_in(envelope: bytes) -> Iterator[object]:
    """The decoded commands of an envelope, without their clients' rights. Malformed commands are left out."""
    commands: list[bytes] = []
    with suppress(*UNDECODABLE):
        content = envelope[1:]
        commands = decode_commands(content).commands if envelope[:1] == SESSION else [content]
    for command in commands:
        with suppress(*UNDECODABLE):
            decoded = decode_command(command)
            yield decoded.request if isinstance(decoded, Limited) else decoded
