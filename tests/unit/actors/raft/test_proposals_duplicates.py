"""Copies of a session's commands: which of them are appended, and what the others are answered with."""

from __future__ import annotations

import pytest

from storage.envelope import EXPIRED, OPEN, SESSION
from storage.kv.messages.protocol import Changed, decode_result, put
from storage.sessions import SessionLimits
from tests.simulation.server import sessions_of
from tests.unit.actors.raft import core_harness as stage_module
from tests.unit.actors.raft.core_harness import Stage, StageServer
from transport.protocol import NONCE_BYTES, SessionCommands, decode_outcomes, encode_commands


class Desk(Stage):
    """A stage whose servers have sessions around a store, and one session of a client."""

    def __init__(self, answers: dict[int, tuple[str, bytes]]) -> None:
        super().__init__()
        self.answers = answers
        self.elect("s0")
        self.ask("s0", (1, OPEN + bytes(NONCE_BYTES)))
        self.settle()
        self.session = answers.pop(1)[1][1:]

    def ask(self, id_: str, *proposals: tuple[int, bytes]) -> None:
        """Commands by their keys, for one turn of a server."""
        self[id_].proposing.waiting.extend(proposals)
        self.step(id_)

    def command(self, first: int, *keys: str) -> bytes:
        """Puts of the session."""
        return SESSION + encode_commands(SessionCommands(self.session, 1, first, [put(key, b"") for key in keys]))

    def revisions(self, key: int) -> list[int]:
        """What an answer says."""
        code, result = self.answers.pop(key)
        assert (code, result[:1]) == ("ok", SESSION)
        outcomes = decode_outcomes(result[1:])
        changed = [decode_result(outcome) for outcome in outcomes if isinstance(outcome, bytes)]
        return [one.revision for one in changed if isinstance(one, Changed)]


@pytest.fixture
def desk(monkeypatch: pytest.MonkeyPatch) -> Desk:
    """Three servers; s0 leads."""
    answers: dict[int, tuple[str, bytes]] = {}

    def take_answers(server: StageServer) -> list[object]:
        answers.update((key, (code, result)) for key, code, result in server.applier.take_answers())
        return []

    monkeypatch.setattr(stage_module, "Values", sessions_of(SessionLimits(sessions_max=1)))
    monkeypatch.setattr(StageServer, "take_answers", take_answers)
    return Desk(answers)


def test_a_copy_joins_the_entry_under_way_however_it_is_cut(desk: Desk) -> None:
    """All of them are answered at the same time, with what each command came to."""
    desk.ask("s0", (10, desk.command(1, "a", "b")), (11, desk.command(3, "c")))
    last = desk.last_index("s0")

    desk.ask("s0", (12, desk.command(1, "a", "b", "c")), (13, desk.command(2, "b")))
    assert desk.last_index("s0") == last
    assert not desk.answers
    desk.settle()

    assert [desk.revisions(key) for key in (10, 11, 12, 13)] == [[1, 2], [3], [1, 2, 3], [2]]


def test_copies_that_come_in_one_turn_are_appended_once(desk: Desk) -> None:
    """The server stood still, and finds all of them in its mailbox."""
    last = desk.last_index("s0")
    desk.ask("s0", *((key, desk.command(1, "a")) for key in (10, 11, 12)))

    assert desk.last_index("s0") == last + 1
    desk.settle()
    assert [desk.revisions(key) for key in (10, 11, 12)] == [[1], [1], [1]]


def test_a_copy_of_what_is_applied_is_answered_at_once(desk: Desk) -> None:
    """It need not travel again."""
    desk.ask("s0", (10, desk.command(1, "a")))
    desk.settle()
    last = desk.last_index("s0")

    desk.ask("s0", (11, desk.command(1, "a")))

    assert desk.revisions(10) == desk.revisions(11) == [1]
    assert desk.last_index("s0") == last


def test_a_copy_with_something_new_in_it_is_appended(desk: Desk) -> None:
    """Part of it never arrived; what did is applied once all the same."""
    desk.ask("s0", (10, desk.command(1, "a")))
    desk.ask("s0", (11, desk.command(1, "a", "b")))
    desk.settle()

    assert [desk.revisions(10), desk.revisions(11)] == [[1], [1, 2]]


def test_a_new_leader_knows_what_its_predecessor_had_under_way(desk: Desk) -> None:
    """The leader dies with a command that one other server has: its client sends it again, and it is not doubled."""
    desk.ask("s0", (10, desk.command(1, "a")))
    desk.deliver(lambda letter: letter.target == "s1")
    desk.lose()
    desk.cut_off.add("s0")
    desk.call_election("s1")
    while not desk["s1"].leads:
        desk.deliver()
    last = desk.last_index("s1")

    desk.ask("s1", (11, desk.command(1, "a")))

    assert desk.last_index("s1") == last
    desk.settle()
    assert desk.revisions(11) == [1]


def test_a_copy_of_what_was_lost_with_its_leader_may_be_sent_again(desk: Desk) -> None:
    """Another server leads meanwhile, without that entry: the copy came to nothing, for certain."""
    desk.cut_off.add("s0")
    desk.ask("s0", (10, desk.command(1, "a")))
    desk.ask("s0", (11, desk.command(1, "a")))
    desk.lose()
    desk.elect("s1")
    desk.cut_off.clear()
    desk.pass_time(0.5)

    assert [desk.answers[key][0] for key in (10, 11)] == ["not_leader", "not_leader"]
    desk.ask("s1", (12, desk.command(1, "a")))
    desk.settle()
    assert desk.revisions(12) == [1]


def test_copies_of_an_expired_session_hear_so_although_nothing_else_is_proposed(desk: Desk) -> None:
    """A server that stood still finds both in its mailbox, and nothing is remembered of either."""
    desk.ask("s0", (1, OPEN + b"another one's"[:NONCE_BYTES]))
    desk.settle()

    desk.ask("s0", (10, desk.command(1, "a")), (11, desk.command(1, "a")))
    desk.settle()
    assert [desk.answers.pop(key) for key in (10, 11)] == [("ok", EXPIRED), ("not_leader", b"")]

    desk.ask("s0", (12, desk.command(1, "a")))
    desk.settle()
    assert desk.answers[12] == ("ok", EXPIRED)
