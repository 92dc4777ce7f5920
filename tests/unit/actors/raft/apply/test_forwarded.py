"""A follower answers a forwarded command when it applies it, if no other copy can have another result."""

from __future__ import annotations

import pytest

from actors.raft.apply.applier import Applier
from actors.raft.core import entries
from actors.raft.core.messages import APPLIED_HERE, ExpectForwarded
from storage.envelope import OPEN, SESSION
from storage.kv.messages.protocol import put
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from transport.protocol import SEQUENCES_MAX, SessionCommands, encode_commands


@pytest.mark.parametrize(
    ("sequence", "is_expired", "is_answered"), [(2, False, True), (2, True, False), (SEQUENCES_MAX + 2, False, False)]
)
def test_only_a_result_that_the_session_remembers_is_answered(sequence, is_expired, is_answered):
    machine = SessionMachine(KeyValueStore())
    applier, session = Applier(machine), bytes(16) if is_expired else machine.apply(OPEN + bytes(8))[1:]
    other, own = (SESSION + encode_commands(SessionCommands(session, 1, n, [put("a", b"")[:]])) for n in (1, sequence))
    applier.expect_forwarded(ExpectForwarded([(7, session, sequence, 1)]))

    applier.apply([(entries.encode_commands([other, own, own], 0, 0), 1, 1)])

    assert applier.take_answers() == [(7, APPLIED_HERE, machine.apply(own))] * is_answered
