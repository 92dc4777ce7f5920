"""Sessions around a state machine: a command that is sent twice is applied once, and what expires is never guessed."""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Iterable

import pytest

from storage.envelope import EXPIRED, MALFORMED, OPEN, RAW, SESSION, wrap_queries
from storage.errors import BadSnapshotError
from storage.kv.messages.protocol import get, list_down, list_keys, put
from storage.kv.store import KeyValueStore
from storage.sessions import CommandError, SessionMachine
from storage.state_machine import SNAPSHOT_CHUNK_BYTES_MAX, StateMachine, frozen_view
from tests.unit.storage.harness import NONCE, Bench, Diary, envelope
from transport.protocol import (
    ANSWERED_BEFORE,
    NONCE_BYTES,
    NOT_NOW,
    Failure,
    decode_outcomes,
)


def test_a_command_sent_twice_is_applied_once() -> None:
    """The second time it is answered with the first result, alone or among new ones."""
    bench = Bench()
    session = bench.open()
    assert bench.send(session, 1, b"a", b"b") == [b"1", b"2"]

    assert bench.send(session, 1, b"a", b"b") == [b"1", b"2"]
    assert bench.send(session, 2, b"b", b"c") == [b"2", b"3"]
    assert bench.diary.lines == [b"a", b"b", b"c"]


def test_commands_may_overtake_each_other() -> None:
    """Of two frames under way at once the later one may be first in the log."""
    bench = Bench()
    session = bench.open()

    assert bench.send(session, 3, b"c") == [b"1"]
    assert bench.send(session, 1, b"a", b"b", b"c") == [b"2", b"3", b"1"]
    assert bench.diary.lines == [b"c", b"a", b"b"]


def test_what_is_acknowledged_is_forgotten_and_never_applied_again() -> None:
    """Also what was not applied before: its caller has given up.  A later frame may say less than an earlier one."""
    bench = Bench()
    session = bench.open()
    bench.send(session, 1, b"a")
    bench.send(session, 3, b"c", acknowledged=3)

    assert bench.send(session, 1, b"a", b"b", b"c", acknowledged=1) == [ANSWERED_BEFORE, ANSWERED_BEFORE, b"2"]
    assert bench.diary.lines == [b"a", b"c"]
    assert bench.machine._size < bench.machine._limits.results_bytes_max


def test_an_absurd_acknowledgement_costs_nothing() -> None:
    """A number is a claim of the client's; what is forgotten is bounded by what is remembered."""
    bench = Bench()
    session = bench.open()
    bench.send(session, 1, b"a")

    assert bench.send(session, 1 << 62, b"b", acknowledged=1 << 62) == [b"2"]
    assert bench.send(session, 5, b"c") == [ANSWERED_BEFORE]


def test_the_least_recently_used_session_expires() -> None:
    """By the number of sessions; a session is used by its commands.  Its commands are not applied, ever."""
    bench = Bench(sessions_max=2)
    first, second = bench.open(), bench.open()
    bench.send(first, 1, b"a")
    third = bench.open()

    assert bench.send(second, 1, b"b") is None
    assert bench.send(first, 1, b"a") == [b"1"]
    assert bench.send(third, 1, b"c") == [b"2"]
    assert bench.machine.session_count == 2


def test_a_cluster_of_level_2_remembers_more_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers of the first release remember fewer, and all have to forget the same ones."""
    monkeypatch.setattr("storage.sessions.FIRST_SESSIONS_MAX", 2)
    bench = Bench(sessions_max=4)
    opened = [bench.open() for _ in range(4)]
    assert bench.machine.session_count == 2
    bench.machine.at_cluster_level(2)
    opened += [bench.open() for _ in range(4)]
    assert bench.machine.session_count == 4


def test_results_that_are_remembered_are_bounded() -> None:
    """The least recently used session goes when the results of all are too many; the last one stays."""
    bench = Bench(results_bytes_max=1_000)
    sessions = [bench.open() for _ in range(3)]
    for session in sessions:
        assert bench.send(session, 1, *[b"x"] * 7) is not None

    assert [bench.send(session, 1, b"x") is None for session in sessions] == [True, False, False]


def test_a_session_that_acknowledges_nothing_takes_no_more() -> None:
    """By number and by bytes; what is refused was not applied, and is taken once there is room."""
    bench = Bench(sequences_max=2)
    session = bench.open()
    assert bench.send(session, 1, b"a", b"b", b"c") == [b"1", b"2", NOT_NOW]
    assert bench.send(session, 3, b"c", acknowledged=2) == [b"3"]

    small = Bench(session_bytes_max=100)
    session = small.open()
    assert small.send(session, 1, b"a", b"b", b"c") == [b"1", b"2", NOT_NOW]
    assert small.send(session, 3, b"c", acknowledged=3) == [b"3"]


def test_sessions_are_told_apart_for_ever() -> None:
    """Opened twice with the same message, two sessions; an expired one never comes back, not even as another's."""
    bench = Bench(sessions_max=1)
    first = bench.open()
    second = bench.open()

    assert first != second
    assert bench.send(first, 1, b"a") is None
    # A client of a cluster that was begun anew: its number is somebody else's now, its nonce is not.
    assert bench.send(second[:-1] + b"x", 1, b"a") is None
    assert bench.diary.lines == []


def test_a_failure_of_the_state_machine_is_an_outcome() -> None:
    """It is remembered like a result, in words that are the same on every server; those beside it are applied."""
    bench, other = Bench(), Bench()
    session, other_session = bench.open(), other.open()
    first = bench.send(session, 1, b"a", b"raise", b"b")
    again = bench.send(session, 1, b"a", b"raise", b"b")

    assert first == [b"1", Failure(f"the state machine raised ValueError: at {id(bench.diary):x}"), b"2"]
    assert again == [b"1", Failure("the state machine raised ValueError"), b"2"]
    other.send(other_session, 1, b"a", b"raise", b"b")
    assert list(bench.machine.snapshot()) == list(other.machine.snapshot())
    assert bench.restored().diary.lines == [b"a", b"b"]


def test_what_is_not_bytes_is_a_failure_and_is_not_kept() -> None:
    """An application's method that forgets its answer: kept, it would make a snapshot that no server can start from."""
    bench = Bench()
    session = bench.open()
    bench.diary.apply = lambda command: None  # type: ignore[method-assign, assignment, return-value]
    bench.diary.read = lambda query: "text"  # type: ignore[method-assign, assignment, return-value]

    answered_with_none = "the state machine raised TypeError: the state machine answered with NoneType, not with bytes"
    assert bench.send(session, 1, b"a") == [Failure(answered_with_none)]
    with pytest.raises(CommandError, match="answered with NoneType, not with bytes"):
        bench.machine.apply(RAW + b"a")
    with pytest.raises(TypeError, match="answered with str, not with bytes"):
        bench.machine.read(RAW + b"0")
    (answer,) = decode_outcomes(bench.machine.read(wrap_queries([b"0"])))
    assert answer == Failure("the state machine raised TypeError: the state machine answered with str, not with bytes")
    assert bench.restored().diary.lines == []
    bench.diary.snapshot = lambda: ["text"]  # type: ignore[method-assign, list-item]
    with pytest.raises(TypeError, match="answered with str"):
        list(bench.machine.snapshot())


def test_a_chunk_that_no_link_would_carry_is_refused() -> None:
    """Kept, it would be a snapshot that no other server could ever be sent."""
    bench = Bench()
    bench.diary.lines = [bytes(256 << 10)]
    assert bench.restored().diary.lines == bench.diary.lines

    bench.diary.lines = [bytes((256 << 10) + 1)]
    with pytest.raises(ValueError, match="a chunk of its snapshot has 262145 bytes, and at most 262144 are allowed"):
        list(bench.machine.snapshot())


@pytest.mark.parametrize("command", [b"", b"\x77x", OPEN + b"short", SESSION, SESSION + b"\x94", MALFORMED, EXPIRED])
def test_what_is_in_no_envelope_is_answered_and_not_applied(command: bytes) -> None:
    """It can only come from a server of another release, and must not stop this one."""
    bench = Bench()

    assert bench.machine.apply(command)[:1] == MALFORMED
    assert bench.diary.lines == []


def test_an_applications_bytes_are_its_own() -> None:
    """A raw command that looks like an envelope is a command."""
    bench = Bench()
    session = bench.open()
    looks_like_one = envelope(session, 1, b"a")

    assert bench.machine.apply(RAW + looks_like_one) == RAW + b"1"
    assert bench.diary.lines == [looks_like_one]


def test_queries_of_one_request_each_get_their_own_outcome() -> None:
    """One outcome each; a failure is its own.  What does not fit into the answer is asked for again."""
    bench = Bench()
    bench.machine.apply(RAW + b"line")
    big = b"x%d" % (600 << 10)

    assert bench.machine.read(RAW + b"0") == b"line"
    answers = decode_outcomes(bench.machine.read(wrap_queries([b"0", b"9", big, big, b"0"])))

    assert answers[0] == b"line"
    assert isinstance(answers[1], Failure)
    assert [len(answer) if isinstance(answer, bytes) else answer for answer in answers[2:]] == [600 << 10] * 2 + [
        NOT_NOW
    ]


def test_long_queries_do_not_hold_up_short_ones() -> None:
    """A key that is asked for together with lists comes with the first few of them; the others are asked again."""
    store = KeyValueStore()
    for number in range(100):
        store.apply(put(f"k{number:02}", b"v"))
    queries = [list_keys()] * 100 + [get("k01"), list_keys(limit=1), get("list")]

    answers = decode_outcomes(SessionMachine(store).read(wrap_queries(queries)))

    assert [position for position, answer in enumerate(answers) if answer != NOT_NOW] == [0, 1, 2, 3, 100, 101, 102]


def test_queries_that_pass_over_many_keys_are_spread_over_turns() -> None:
    """Each may look at a thousand newer keys for an answer of a few bytes: a turn has 64 of them."""
    machine = SessionMachine(KeyValueStore())
    machine.apply(RAW + put("key", b""))
    answer = machine.read(wrap_queries([list_down(limit=1, until=1)] * 100))

    assert decode_outcomes(answer).count(NOT_NOW) == 36


def test_an_answer_too_large_to_share_a_frame_is_asked_for_alone() -> None:
    """What fits into no frame with the others is asked again alone, and what fits into none is refused in words."""
    bench = Bench()
    queries = [b"x3000000", b"x14000000", b"x10"]

    first, *others = decode_outcomes(bench.machine.read(wrap_queries(queries)))
    assert isinstance(first, bytes)
    assert others == [NOT_NOW] * 2
    (alone,) = decode_outcomes(bench.machine.read(wrap_queries(queries[1:2])))
    assert isinstance(alone, bytes)
    (alone,) = decode_outcomes(bench.machine.read(wrap_queries([b"x17000000"])))
    assert isinstance(alone, Failure)
    assert "the limit is" in alone.why


def test_sessions_are_in_the_snapshot() -> None:
    """A server that was restored knows what was applied, what expires next, and which ids were given."""
    bench = Bench(sessions_max=2)
    first, second = bench.open(), bench.open()
    bench.send(second, 1, b"a", b"b")
    bench.send(first, 1, b"c", acknowledged=1)
    other = bench.restored()

    assert other.diary.lines == [b"a", b"b", b"c"]
    assert other.send(first, 1, b"c") == [b"3"]
    assert other.open() == bench.open()
    assert other.send(second, 2, b"b") is None
    assert other.machine._size == bench.machine._size > 0


@pytest.mark.slow
def test_sessions_of_past_clients_take_little_memory(monkeypatch):
    """Half of the sessions expire, so the count has to fall correctly too."""
    monkeypatch.setattr("storage.sessions._UNPACKED_MAX", 8)
    bench = Bench(sessions_max=2_000)
    tracemalloc.start()
    try:
        for _ in range(4_000):
            bench.send(bench.open(), 1, b"a", b"b")
            bench.diary.lines.clear()
        real, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert real < 2_000 * 220
    assert bench.machine.session_memory == pytest.approx(real, rel=0.25)


def test_packing_does_not_make_large_results_larger(monkeypatch):
    monkeypatch.setattr("storage.sessions._UNPACKED_MAX", 1)
    bench = Bench()
    monkeypatch.setattr(bench.diary, "apply", lambda _: bytes(20_000))
    tracemalloc.start()
    try:
        for _ in range(100):
            bench.send(bench.open(), 1, b"a")
        real, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert real == pytest.approx(100 * 20_000, rel=0.1)


def test_an_idle_client_continues_and_its_late_copies_are_not_applied(monkeypatch):
    monkeypatch.setattr("storage.sessions._UNPACKED_MAX", 1)
    bench = Bench()
    idle = bench.open()
    bench.send(idle, 1, b"a")
    bench.send(idle, 2, b"b", b"raise", acknowledged=2)
    answers = bench.send(idle, 1, b"a", b"b", b"raise")
    bench.send(bench.open(), 1, b"other")

    assert decode_outcomes(bench.machine.recall(idle, 1, 4)[1:]) == answers
    assert bench.send(idle, 1, b"a", b"b", b"raise", b"c") == [*answers, b"4"]
    assert bench.diary.lines == [b"a", b"b", b"other", b"c"]


def test_a_snapshot_is_as_of_its_call() -> None:
    """Its chunks are taken while commands go on; each is small, and the application's begin with one of their own."""
    bench = Bench()
    session = bench.open()
    bench.send(session, 1, *[b"command"] * 4_000)
    for number in range(2_000):
        bench.open(number.to_bytes(NONCE_BYTES, "big"))
    before = list(bench.machine.snapshot())
    view = iter(bench.machine.snapshot())
    first = next(view)
    bench.send(session, 4_001, b"late", acknowledged=4_000)

    assert [first, *view] == before
    assert max(map(len, before)) <= SNAPSHOT_CHUNK_BYTES_MAX


def test_a_snapshot_begins_without_an_object_for_each_session() -> None:
    """A server answers nobody meanwhile, and may have to remember tens of thousands of sessions that are not used."""
    bench = Bench()
    for _ in range(2_000):
        bench.open()
    bench.send(bench.open(), 1, b"command")
    gc.disable()
    try:
        before = gc.get_count()[0]
        view = bench.machine.snapshot()
        made = gc.get_count()[0] - before
    finally:
        gc.enable()
    assert made < 50
    assert list(view)


class Careless(Diary):
    """Gives its own list away."""

    def snapshot(self) -> Iterable[bytes]:
        """The lines themselves."""
        return self.lines


class Yielding(Diary):
    """Its method begins when the first chunk is taken."""

    def snapshot(self) -> Iterable[bytes]:
        """A chunk a line."""
        yield from self.lines


class Frozen(Diary):
    """Says that its chunks may be taken later."""

    taken = 0

    @frozen_view
    def snapshot(self) -> Iterable[bytes]:
        """Notes each chunk that is taken."""
        return map(self._note, self.lines[:])

    def _note(self, line: bytes) -> bytes:
        self.taken += 1
        return line


class Heir(Frozen):
    """Has written the method anew, and promised nothing."""

    def snapshot(self) -> Iterable[bytes]:
        """The lines themselves."""
        return self.lines


@pytest.mark.parametrize("diary", [Diary, Careless, Yielding, Frozen, Heir])
def test_a_snapshot_holds_nothing_that_came_later(diary: type[Diary]) -> None:
    """However it is written: what came later is applied again after a restart."""
    inner = diary()
    machine = SessionMachine(inner)
    machine.apply(RAW + b"early")
    view = machine.snapshot()
    machine.apply(RAW + b"late")
    if isinstance(inner, Frozen):
        assert inner.taken == 0, "a large state is not taken at once"

    restored = diary()
    SessionMachine(restored).restore(view)
    assert restored.lines == [b"early"]


def test_a_generator_is_no_frozen_view() -> None:
    """Its body would begin with the first chunk, with commands applied since."""
    with pytest.raises(TypeError, match=r"Yielding\.snapshot is a generator, .* or leave out @frozen_view"):
        frozen_view(Yielding.snapshot)


def test_many_results_make_many_chunks() -> None:
    """More than a chunk's worth of sessions is put together again, wherever the cuts fall."""
    machine = SessionMachine(_Echo())
    sessions = [machine.apply(OPEN + NONCE)[1:] for _ in range(5)]
    for session in sessions:
        machine.apply(envelope(session, 1, bytes(100_000), bytes(SNAPSHOT_CHUNK_BYTES_MAX), b"last"))
    chunks = list(machine.snapshot())
    assert len(chunks) > 5
    assert max(map(len, chunks)) <= SNAPSHOT_CHUNK_BYTES_MAX
    other = SessionMachine(_Echo())

    other.restore(chunks)

    result = other.apply(envelope(sessions[2], 1, b"", b"", b""))
    assert decode_outcomes(result[1:]) == [bytes(100_000), bytes(SNAPSHOT_CHUNK_BYTES_MAX), b"last"]


class _Echo(StateMachine):
    """Answers with the command."""

    def apply(self, command: bytes) -> bytes:
        """The command."""
        return command

    def read(self, query: bytes) -> bytes:
        """The query."""
        return query

    def snapshot(self) -> Iterable[bytes]:
        """Nothing."""
        return ()

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Nothing."""
        assert not list(chunks)


def test_what_is_no_snapshot_changes_nothing() -> None:
    """A flipped byte, a missing end, the application's own refusal: an error, and the state as before."""
    bench = Bench()
    session = bench.open()
    bench.send(session, 1, b"a")
    (head, *rest) = list(bench.machine.snapshot())
    damaged = [head[:at] + bytes([head[at] ^ 1]) + head[at + 1 :] for at in range(len(head))]

    for chunks in ([], [head[:-1], *rest], [head + b"x", *rest], [head, b"bad"], *([one, *rest] for one in damaged)):
        with pytest.raises(BadSnapshotError):
            bench.machine.restore(chunks)

    assert bench.send(session, 1, b"a") == [b"1"]
    assert bench.diary.lines == [b"a"]


def test_the_key_value_store_of_another_release_is_told_apart() -> None:
    """A snapshot without sessions at its head is refused with a clear word."""
    store = KeyValueStore()
    store.apply(put("a", b"1"))

    with pytest.raises(BadSnapshotError, match="another release"):
        SessionMachine(KeyValueStore()).restore(store.snapshot())


def test_a_put_without_a_lease_sets_no_timer() -> None:
    """Every server looks after every entry whether a lease has ended."""
    store = KeyValueStore()
    machine = SessionMachine(store)
    session = machine.apply(OPEN + bytes(NONCE_BYTES))[1:]
    machine.advance(1)
    machine.apply(envelope(session, 1, put("a", b"1")))

    assert store.revision == 1
    assert machine.next_end_ms is None
