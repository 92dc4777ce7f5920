"""Holds back the answer to a revoke until the last key of its lease is gone.

A client that has revoked a lease expects its keys to be gone. But a lease with many keys ends in several steps, each an
entry of the log, and the store returns the result at the first step (storage/kv/store.py). Meanwhile the store still
lists the lease, with an `ends_ms` that the store's time has reached. So the applier (applier.py) offers every answer to
`hold`, and calls `take_finished` after later entries.

An answer is (the gateway's number for the request, a code such as "ok", the result). One answer covers a whole
envelope, so it may have to wait for several leases.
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
    """The held answers of one state machine. Only the key-value store has leases, so other machines hold none."""

    def __init__(self, machine: StateMachine) -> None:
        self._sessions = machine if isinstance(machine, SessionMachine) else None
        self.held: list[tuple[list[int], _Answer]] = []
        """The held answers, each with the ids of the leases that have to be gone."""

    def hold(self, answer: _Answer, envelope: bytes) -> bool:
        """Keep the answer if the envelope has revoked a lease that is still ending. Return whether it was kept."""
        # `any_store` is the key-value store, or an instance of a program's subclass of it. We look it up each time,
        # because a restore replaces such an instance.
        store = None if self._sessions is None else self._sessions.any_store
        if store is None:
            return False
        # Every answer comes here, so we avoid decoding its commands. `next` is the lease with the earliest end, and if
        # even that end lies ahead, no lease is ending.
        next_to_end = store.keyspace.leases.next
        if next_to_end is None or next_to_end.ends_ms > store.time_ms:
            return False
        ending = [*filter(self._is_ending, _revoked_in(envelope))]
        if ending:
            self.held.append((ending, answer))
        return bool(ending)

    def take_finished(self) -> list[_Answer]:
        """Remove and return the held answers whose leases are all gone."""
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
    """The decoded commands of an envelope. Malformed commands are left out.

    If a client's rights are limited, its command is wrapped in `Limited`, and this yields the command inside.
    """
    commands: list[bytes] = []
    with suppress(*UNDECODABLE):
        content = envelope[1:]
        commands = decode_commands(content).commands if envelope[:1] == SESSION else [content]
    for command in commands:
        with suppress(*UNDECODABLE):
            decoded = decode_command(command)
            yield decoded.request if isinstance(decoded, Limited) else decoded
