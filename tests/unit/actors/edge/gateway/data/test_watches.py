"""Watches at the gateway: each watcher gets every change once and in order."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import pytest

from actors.edge.gateway.data.watches import LATE_S, WATCH
from actors.raft.core.messages import Read
from actors.runtime.actor import Sender
from storage.kv import store
from storage.kv.messages.protocol import Change, Changes, Failed, delete, put, put_many
from storage.kv.state import history
from storage.kv.store import KeyValueStore
from tests.unit.actors.edge.gateway.data.harness import Desk
from transport.protocol import Code, Request, encode_payload


def test_past_changes_are_answered_at_once() -> None:
    """When a watch begins at an earlier revision."""
    desk = Desk()
    desk.apply(put("a", b"1"))
    desk.ask(1, "a", 0)
    desk.serve()

    assert desk.answer(1) == Changes([Change("a", b"1", 1)], 1)


def test_a_question_waits_for_the_next_change() -> None:
    """Of its key or prefix; changes of other keys do not answer it."""
    desk = Desk()
    desk.ask(1, "a", 0, is_prefix=False)
    desk.ask(2, "a", 0)
    desk.ask(3, "", 0)
    desk.ask(4, "ab/c", 0)
    desk.serve()
    assert not desk.answers

    desk.apply(put("ab", b"1"))
    desk.serve()
    assert desk.answer(1) is None
    assert desk.answer(2) == desk.answer(3) == Changes([Change("ab", b"1", 1)], 1)
    desk.apply(put("a", b"2"))
    desk.serve()
    assert desk.answer(1) == Changes([Change("a", b"2", 2)], 2)
    assert desk.answer(4) is None
    assert desk.watches.count == 1


def test_a_transaction_is_one_answer() -> None:
    """No answer has only a part of one command's changes."""
    desk = Desk()
    desk.ask(1, "", 0)
    desk.serve()
    desk.apply(put_many({"a": b"1", "b": b"2"}))
    desk.serve()

    assert desk.answer(1) == Changes([Change("a", b"1", 1), Change("b", b"2", 1)], 1)


def test_a_deadline_is_answered_with_a_bookmark() -> None:
    """The watcher asks again after its revision, and skips changes of other keys."""
    desk = Desk()
    desk.ask(1, "a", 0, timeout_s=5.0)
    desk.serve()
    for _ in range(7):
        desk.apply(put("other", b""))
        desk.serve()
    desk.pass_time(5.1)

    assert desk.answer(1) == Changes([], 7)
    assert desk.watches.count == 0


def test_a_watcher_that_is_ahead_of_this_server_waits() -> None:
    """Another server, which had applied more, gave it its revision."""
    desk = Desk()
    desk.ask(1, "a", 2)
    desk.serve()
    for number in range(1, 4):
        desk.apply(put("a", b"%d" % number))
        desk.serve()

    assert desk.answer(1) == Changes([Change("a", b"3", 3)], 3)


def test_a_watcher_that_is_ahead_hides_no_change_from_others() -> None:
    """Two watchers come from dead servers.  Changes that only one of them has seen are still sent to the other."""
    desk = Desk()
    desk.ask(1, "a", 2)
    desk.serve()
    desk.ask(2, "a", 1)
    desk.serve()
    for number in range(1, 4):
        desk.apply(put("a", b"%d" % number))
        desk.serve()

    assert desk.answer(1) == Changes([Change("a", b"3", 3)], 3)
    assert desk.answer(2) == Changes([Change("a", b"2", 2)], 2)


def test_a_reader_that_goes_back_drops_its_last_answer() -> None:
    """That query was for changes after a later revision."""
    desk = Desk()
    desk.ask(1, "a", 2)
    desk.ask(2, "a", 0)
    desk.serve(1)
    desk.serve(1)
    for number in range(1, 4):
        desk.apply(put("a", b"%d" % number))
    desk.serve()

    assert desk.answer(1) == Changes([Change("a", b"3", 3)], 3)
    assert desk.answer(2) == Changes([Change("a", b"%d" % number, number) for number in range(1, 4)], 3)


def test_a_bookmark_of_a_server_that_is_behind_skips_no_change() -> None:
    """The deadline comes before the change.  The next question, after the bookmark's revision, gets the change."""
    desk = Desk()
    desk.ask(1, "a", 7)
    desk.ask(2, "a", 1, timeout_s=5.0)
    desk.serve()
    desk.pass_time(5.1)

    assert desk.answer(2) == Changes([], 1)


def test_a_watcher_that_is_too_slow_is_told_compacted(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the revision from which on all changes are known."""
    monkeypatch.setattr(history, "CHANGES_MAX", 8)
    desk = Desk()
    for number in range(20):
        desk.apply(put("a", b"%d" % number))
    desk.ask(1, "a", 2)
    desk.serve()

    answer = desk.answer(1)
    assert isinstance(answer, Failed)
    assert answer.code == "compacted"
    assert answer.revision > 2


def test_a_reader_that_fell_behind_ends_no_other_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    """It missed changes that the store no longer keeps.  Only watches that need them are told compacted."""
    monkeypatch.setattr(history, "CHANGES_MAX", 8)
    desk = Desk()
    desk.ask(1, "a", 0)
    desk.ask(2, "a", 15)
    desk.serve()
    desk.is_full = True
    for number in range(20):
        desk.apply(put("a", b"%d" % number))
    desk.is_full = False
    desk.pass_time(0.05)
    desk.serve()

    gone, told = desk.answer(1), desk.answer(2)
    assert isinstance(gone, Failed)
    assert isinstance(told, Changes)
    assert [one.revision for one in told.changes] == [16, 17, 18, 19, 20]


def test_a_server_that_has_diverged_refuses_watches() -> None:
    """Those that wait, once Raft's actor has found the divergence, and new ones."""
    desk = Desk()
    desk.apply(put("a", b"1"))
    desk.ask(1, "a", 1)
    desk.ask(2, "b", 0, is_prefix=False)
    desk.serve()
    assert not desk.answers

    desk.divergence = b"entry 3 is another one"
    desk.watches.applied(desk.applied)
    desk.flush()
    desk.serve()
    desk.ask(3, "a", 0)
    desk.serve()

    assert {(answer.code, answer.message) for answer in desk.answers.values()} == {
        ("diverged", "entry 3 is another one")
    }
    assert (len(desk.answers), desk.watches.count) == (3, 0)
    desk.pass_time(100.0)
    assert not desk.mail, "nobody waits, so nobody reads"


def test_a_watch_begins_well_after_the_last_one_has_ended() -> None:
    """The last deadline may come while the reader waits for an answer."""
    desk = Desk()
    desk.ask(1, "a", 0, timeout_s=0.0)
    desk.serve(1)
    desk.pass_time(0.05)
    assert desk.answer(1) == Changes([], 0)
    desk.serve()

    desk.ask(2, "a", 0)
    desk.serve()
    desk.apply(put("a", b"1"))
    desk.serve()
    assert desk.answer(2) == Changes([Change("a", b"1", 1)], 1)


def lose_answers(desk: Desk) -> None:
    """The gateway's mailbox is full when Raft's actor answers the queries."""
    desk.is_deaf = True
    desk.serve()


def lose_queries(desk: Desk) -> None:
    """Raft's actor crashed twice while it handled them, so they were dropped."""
    desk.mail.clear()


def lose_news(desk: Desk) -> None:
    """The gateway's mailbox is full when Raft's actor says that something was applied."""
    desk.serve()
    desk.is_deaf = True


def lose_follow(desk: Desk) -> None:
    """Raft's actor restarts, and the gateway is not told."""
    desk.serve()
    desk.followed = None


@pytest.mark.parametrize("lose", [lose_answers, lose_queries, lose_news, lose_follow])
def test_a_lost_message_delays_a_watch_by_a_second_at_most(lose: Callable[[Desk], None]) -> None:
    """Any message between the gateway and Raft's actor may get lost without notice."""
    desk = Desk()
    desk.ask(1, "a", 0)
    desk.ask(2, "", 0)
    lose(desk)
    desk.apply(put("a", b"1"))
    desk.is_deaf = False
    for _ in range(19):
        desk.pass_time(0.05)
        desk.serve()

    assert desk.answer(1) == desk.answer(2) == Changes([Change("a", b"1", 1)], 1)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """An answer of the store has few changes, and the next query goes on after them."""
    monkeypatch.setattr(store, "LIST_BYTES_MAX", 1_250)


@pytest.mark.usefixtures("small_pages")
def test_one_search_serves_all_watchers_of_a_dead_server() -> None:
    """Each has another revision, and a prefix of its own."""
    desk = Desk()
    for number in range(1, 101):
        desk.apply(put(f"{number % 50}/", b"%d" % number))
    desk.ask(1_000, "nothing", 100)
    desk.serve()
    desk.reads.clear()
    for number in range(200):
        desk.come(number, f"{number}/", number % 100)
    desk.flush()
    desk.serve()

    told = {number: answer for number in desk.answers if isinstance(answer := desk.answer(number), Changes)}
    assert {number: answer.changes for number, answer in told.items()} == {
        number: [Change(f"{number}/", b"%d" % (number + 50), number + 50)] for number in range(50)
    }
    assert len(desk.answers) == 50
    assert sum(desk.reads) < 30


def test_one_search_serves_all_watchers_of_a_key() -> None:
    """Each gets the changes after its own revision."""
    desk = Desk()
    for number in range(1, 11):
        desk.apply(put("a", b"%d" % number))
    for number in range(1_000):
        desk.come(number, "a", number % 10, is_prefix=False)
    desk.flush()
    desk.serve()

    assert desk.reads == [1]
    for number in range(1_000):
        changes = [Change("a", b"%d" % revision, revision) for revision in range(number % 10 + 1, 11)]
        assert desk.answer(number) == Changes(changes, 10)


def test_raft_is_asked_for_a_few_keys_at_a_time() -> None:
    """It has to vote and to write entries in between."""
    desk = Desk(watches_per_turn=10)
    desk.apply(put("99", b"1"))
    for number in range(100):
        desk.come(number, f"{number}", 0, is_prefix=False)
    desk.flush()
    desk.serve()

    assert max(desk.reads) <= 11, "ten keys, and the reader's own question"
    assert desk.answer(99) == Changes([Change("99", b"1", 1)], 1)
    desk.apply(put("0", b"2"))
    desk.serve()
    assert desk.answer(0) == Changes([Change("0", b"2", 2)], 2)


@pytest.mark.usefixtures("small_pages")
def test_later_watchers_hold_up_no_search() -> None:
    """New ones come again and again, and ask for everything from the beginning."""
    desk = Desk()
    for number in range(100):
        desk.apply(put("other", b"%d" % number))
    desk.apply(put("a", b"1"))
    desk.ask(0, "nothing", 101)
    desk.serve()
    desk.ask(1, "a", 0)
    for number in range(2, 100):
        desk.serve(1)
        desk.ask(number, "nothing", 0)
        if desk.answer(1):
            break

    assert desk.answer(1) == Changes([Change("a", b"1", 101)], 101)


@pytest.mark.usefixtures("small_pages")
def test_an_idle_reader_goes_back_for_earlier_revisions() -> None:
    """It had read everything for a watcher that has gone.  The first page of history answers one of two questions."""
    desk = Desk()
    for number in range(100):
        desk.apply(put("a", b"%d" % number))
    desk.apply(put("b", b"1"))
    desk.ask(1, "c", 101, timeout_s=5.0)
    desk.serve()
    desk.pass_time(5.1)
    desk.serve()
    desk.come(2, "a", 0)
    desk.come(3, "b", 0)
    desk.flush()
    desk.serve()

    assert desk.answer(3) == Changes([Change("b", b"1", 101)], 101)


def test_an_unnoticed_restart_of_raft_silences_no_watch() -> None:
    """Raft's actor applies its log again, up to the index that it had reached before."""
    desk = Desk()
    for number in range(10):
        desk.apply(put("a", b"%d" % number))
    desk.ask(1, "other", 0)
    desk.serve()
    desk.watches.applied(desk.applied)
    desk.flush()
    desk.serve()
    desk.store, desk.applied, desk.followed = KeyValueStore(), 0, None
    desk.catch_up(5)
    desk.ask(2, "a", 5)
    desk.serve()
    assert desk.answer(2) is None

    desk.catch_up()
    desk.serve()
    assert desk.answer(2) == Changes([Change("a", b"%d" % number, number + 1) for number in range(5, 10)], 10)


def test_a_thousand_answers_leave_in_portions() -> None:
    """Other actors have turns in between.  The oldest question is answered first, and none is forgotten."""
    desk = Desk(watches_per_turn=100)
    for number in range(1_000):
        desk.ask(number, "a", 0, is_prefix=False)
    desk.serve()
    desk.apply(put("a", b"1"))
    desk.take()

    for turn in range(1, 11):
        desk.turn()
        assert list(desk.answers) == list(range(100 * turn))
        assert desk.watches.count == 1_000 - 100 * turn
    assert not desk.watches.has_more


def test_large_answers_leave_in_smaller_portions() -> None:
    """A portion also has a limit in bytes."""
    desk = Desk(watch_bytes_per_turn=10_000)
    for number in range(10):
        desk.ask(number, "a", 0)
    desk.serve()
    desk.apply(put("a", bytes(5_000)))
    desk.take()
    desk.turn()

    assert len(desk.answers) == 2


def test_a_small_answer_overtakes_a_crowd_of_large_ones() -> None:
    """Those that are not kept in memory are searched for again, and none is forgotten."""
    desk = Desk()
    for number in range(41):
        desk.apply(put(f"k{number}", bytes(300_000 if number < 40 else 1)))
        desk.come(number, f"k{number}", number, is_prefix=False)
    desk.turn()
    desk.take()
    desk.turn()
    assert 40 in desk.answers

    desk.flush()
    assert len(desk.answers) == 1 + 16
    desk.serve()
    assert all(len(desk.answers[number].payload) > 300_000 for number in range(40))


def test_a_thousand_deadlines_come_in_portions() -> None:
    """A change that comes meanwhile is answered before the rest of them."""
    desk = Desk(watches_per_turn=100)
    for number in range(1_000):
        desk.ask(number, "a", 0, timeout_s=5.0)
    desk.ask(1_000, "b", 0)
    desk.serve()
    desk.watches.tick(desk.now + 5.1)
    desk.turn()
    assert len(desk.answers) == 100

    desk.store.apply(put("b", b"1"))
    desk.watches.applied(1)
    desk.turn()
    while desk.mail:
        desk.take()
    desk.turn()
    desk.turn()
    assert desk.answer(1_000) == Changes([Change("b", b"1", 1)], 1)
    assert len(desk.answers) < 500
    desk.flush()
    assert desk.watches.count == 0


def test_a_question_at_the_reader_s_cursor_needs_no_search() -> None:
    """A busy key has a thousand watchers, which all ask again after each change."""
    desk = Desk()
    desk.ask(0, "a", 0)
    desk.serve()
    desk.reads.clear()
    for number in range(1, 1_000):
        desk.ask(number, "a", 0)
    desk.serve()

    assert not desk.reads
    desk.apply(put("a", b"1"))
    desk.serve()
    assert len(desk.answers) == 1_000


def test_late_answers_are_not_asked_for_again() -> None:
    """A busy server would only get later."""
    desk = Desk()
    for number in range(1_000):
        desk.ask(number, "a", 0)
    for _ in range(200):
        desk.pass_time(0.05)

    assert sum(len(message.batch) for message in desk.mail if isinstance(message, Read)) < 1_050


def test_bad_questions_are_refused() -> None:
    """And good ones beyond the limit."""
    desk = Desk(watches_max=1)
    for number, payload in enumerate((b"", b"\xc1", encode_payload(b""), encode_payload(put("a", b"")), b"\x93\x01")):
        desk.watches.request(desk.now, Sender("", "", "", number, b"c"), Request(number, WATCH, payload, 1_000))
    desk.ask(10, "a", -1)
    assert {response.code for response in desk.answers.values()} == {Code.BAD_REQUEST}
    desk.ask(11, "a", 0)
    desk.ask(12, "a", 0)
    assert desk.answers[12].code == Code.OVERLOADED


@pytest.mark.slow
def test_deadlines_of_answered_questions_are_dropped() -> None:
    """Watchers of a busy key ask again and again, each time with a far deadline."""
    desk = Desk()
    for number in range(5_000):
        desk.ask(number, "a", number)
        desk.apply(put("a", b""))
        desk.serve()

    assert len(desk.answers) == 5_000
    assert len(desk.watches._deadlines) < 2_000


class Client:
    """A watcher: asks again with each answer."""

    def __init__(self, desk: Desk, key: str, numbers: Iterator[int], *, is_prefix: bool) -> None:
        self.desk, self.key, self.is_prefix = desk, key, is_prefix
        self.seen: list[Change] = []
        self.after = 0
        self._numbers = numbers
        self._asked = 0

    def is_about(self, key: str) -> bool:
        """Whether it watches this key."""
        return key.startswith(self.key) if self.is_prefix else key == self.key

    def come_again(self, rng: random.Random) -> None:
        """Take the answer, if there is one, and ask for what comes after it."""
        if self._asked:
            answer = self.desk.answer(self._asked)
            if answer is None:
                return
            assert isinstance(answer, Changes)
            self.seen += answer.changes
            assert answer.revision >= self.after
            self.after = answer.revision
        self._asked = next(self._numbers)
        self.desk.ask(self._asked, self.key, self.after, is_prefix=self.is_prefix, timeout_s=rng.choice([0.1, 1.0, 20]))


@pytest.mark.slow_after(10)
@pytest.mark.parametrize("case", range(60))
def test_each_watcher_is_told_everything_once_and_in_order(
    seed: int, case: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In spite of slow mail, a Raft actor that dies or is behind, full mailboxes, deadlines and crowds."""
    rng = random.Random(seed + case)
    monkeypatch.setattr(store, "LIST_BYTES_MAX", rng.choice([20, 1 << 20]))
    portions = {"watches_per_turn": rng.choice([1, 2, 128]), "watch_bytes_per_turn": rng.choice([20, 1 << 20])}
    desk, truth, numbers = Desk(**portions), KeyValueStore(), iter(range(1, 1_000_000))
    keys = ["a", "ab", "b", "ba/1", "c"]
    clients = [Client(desk, rng.choice(["", *keys]), numbers, is_prefix=rng.random() < 0.6) for _ in range(6)]
    expected: list[Change] = []

    def change() -> None:
        chosen = rng.sample(keys, rng.randint(1, 3))
        before = truth.revision
        new: dict[str, bytes | None] = dict.fromkeys(chosen, b"%d" % before)
        command = put_many(dict.fromkeys(chosen, b"%d" % before))
        if len(chosen) == 1 and rng.random() < 0.3:
            new, command = {chosen[0]: None}, delete(chosen[0])
        truth.apply(command)
        if truth.revision > before:
            expected.extend(Change(key, value, truth.revision) for key, value in new.items())
        desk.log.append(command)
        if rng.random() < 0.8:
            desk.catch_up()

    steps: list[Callable[[], None]] = [
        change,
        lambda: desk.serve(rng.randint(1, 3)),
        lambda: rng.choice(clients).come_again(rng),
        lambda: desk.pass_time(rng.choice([0.05, 0.3])),
        lambda: setattr(desk, "is_full", rng.random() < 0.2),
        lambda: setattr(desk, "is_deaf", rng.random() < 0.2),
        desk.die,
        lambda: desk.die(rng.randint(0, desk.applied)),
        lambda: desk.catch_up(rng.randint(1, 3)),
    ]
    for _ in range(400):
        rng.choices(steps, weights=[4, 6, 8, 3, 0.5, 1, 0.3, 0.3, 2])[0]()
    desk.is_full = desk.is_deaf = False
    desk.catch_up()
    for _ in range(6 + len(expected)):
        for client in clients:
            client.come_again(rng)
        desk.serve()
        desk.pass_time(LATE_S)
        desk.serve()
    for client in clients:
        client.come_again(rng)
        wanted = [
            one for one in expected if one.key == client.key or (client.is_prefix and one.key.startswith(client.key))
        ]
        assert client.seen == wanted


def test_a_shared_search_skips_the_history_that_only_an_answered_watch_needed() -> None:
    """The other watch is up to date, and a long history would keep it waiting."""
    desk = Desk()
    for number in range(20):
        desk.apply(put(f"old/{number}", bytes(600_000)))
    desk.come(1, "old/", 0)
    desk.come(2, "new/", desk.store.revision)
    desk.flush()
    desk.serve()

    assert [*desk.answers] == [1]
    assert len(desk.reads) < 5
