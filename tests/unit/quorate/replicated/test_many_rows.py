"""`change_rows` changes each row once, whatever the rows' size, and whatever happens between two batches."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import count, pairwise
from uuid import uuid4

import pytest

from quorate import (
    Counter,
    Duplicate,
    NoLeader,
    OutcomeUnknown,
    Replicated,
    StoreFull,
    Table,
    TooLarge,
    change_rows,
    command,
    list_instances,
    query,
)
from quorate.replicated import change_steps, many_rows
from quorate.testing import MemoryClient, count_requests
from tests.support.fake_clients import pretend_open
from tests.support.pages import programs
from tests.unit.quorate.replicated.sites import Local


@dataclass
class User:
    email: str
    points: int = 0


class Club(Replicated, name="club"):
    users: Table[int, User] = Table(unique=["email"], index=["points"])
    pages: Table[int, str]
    notes: Table[tuple[str, int], int]
    logins: Table[str, int]
    rewards: Counter

    @command
    def do(self, work):
        return work(self)

    @command
    def join(self, numbers):
        self.users.update({number: User(f"{number}@x") for number in numbers})

    @command
    def reward(self, number, user):
        user.points += 1
        self.rewards.add()

    @query
    def points(self):
        return [user.points for user in self.users.values()]


@dataclass
class Member:
    """It does not know `points`, which must stay."""


class Renamed(Replicated, name="club", stored_as={"members": "users"}, dropped=["members.email"]):
    members: Table[int, Member]


@pytest.fixture(autouse=True)
def at_any_speed(monkeypatch):
    monkeypatch.setattr(many_rows, "_PAUSE_S", 0)
    monkeypatch.setattr(change_steps, "_BATCH_S", 600)


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def club(client):
    club = Club.on(client)
    club.join(range(200))
    return club


def interrupt(done, total):
    raise KeyboardInterrupt


def test_the_manuals_shop_raises_prices_purges_and_moves(capsys):
    page = {"__name__": __name__}
    exec(
        compile(
            "".join(programs("docs/applications/many-rows.md#Change many rows")), "page", "exec", dont_inherit=True
        ),
        page,
    )
    assert capsys.readouterr().out.endswith("\n2000 2000\n")
    cents = query(lambda shop: [[item.cents for item in table.values()] for table in (shop.archive, shop.items)])
    assert cents(page["shop"]) == [[*range(600, 1_600)], [*range(1_600, 2_100)]]


@pytest.mark.slow
def test_a_purge_that_is_too_large_names_the_function_that_makes_it(client, club):
    for first in (0, 3_000):
        club.do(lambda club, first=first: club.pages.update(dict.fromkeys(range(first, first + 3_000), "")))
    with pytest.raises(TooLarge, match=r"quorate\.change_rows"):
        club.do(lambda club: club.pages.clear())
    assert change_rows(club, Club.pages, lambda club, key, _: club.pages.pop(key), name=None) == 6_000
    assert club.do(lambda club: len(club.pages)) == 0
    assert not client.kv.list("replicated/club/default/~changes/").items


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("sizes", "factor"),
    [([4_000] * 500, 1), ([1_000_000] * 4, 1), ([1] * 300 + [700_000, 1_000_000] * 2 + [1] * 50, 1), ([1] * 9, 10**6)],
)
async def test_batches_fit_rows_of_any_size(sizes, factor):
    def shout(club, key, text):
        club.pages[key] = text.swapcase() * factor

    club = Club.on(Local())
    for key, size in enumerate(sizes):
        await club.do.aio(lambda club, key=key, size=size: club.pages.update({key: "x" * size}))
    with pytest.raises(TooLarge, match=r"quorate\.change_rows"):
        await club.do.aio(lambda club: [shout(club, *item) for item in club.pages.items()])
    assert await change_rows.aio(club, Club.pages, shout, name="shout") == len(sizes)
    assert await club.do.aio(lambda club: [text.count("X") / factor for text in club.pages.values()]) == sizes


def test_a_slow_function_gets_short_batches(club, monkeypatch):
    monkeypatch.setattr(change_steps, "perf_counter", count(1, 100).__next__)
    seen = [0]
    change_rows(club, Club.users, Club.reward, name="gift", progress=lambda done, _: seen.append(done))
    assert max(after - before for before, after in pairwise(seen)) == 7
    assert club.points() == [1] * 200


def test_a_change_goes_on_after_each_interrupt_and_is_made_once(club, monkeypatch):
    """Each call has batches of another size."""
    for size in (7, 50, 1):
        monkeypatch.setattr(many_rows, "_FIRST_ROWS", size)
        before = sum(club.points())
        with pytest.raises(KeyboardInterrupt):
            change_rows(
                club,
                Club.users,
                Club.reward,
                name="gift",
                progress=lambda *at, to=before: at[0] > to and interrupt(*at),
            )
        assert sum(club.points()) == before + size
    assert [change_rows(club, Club.users, Club.reward, name="gift") for _ in range(2)] == [200, 200]
    assert (club.points(), club.do(lambda club: club.rewards.value)) == ([1] * 200, 200)


def test_deletes_behind_it_skip_no_row_and_appends_do_not_outrun_it(club):
    seen = []

    def meddle(done, total):
        club.do(lambda club: club.users.pop(len(seen)))
        seen.append((done, total))
        club.join(range(300 * len(seen), 300 * len(seen) + 300))

    assert change_rows(club, Club.users, Club.reward, name="gift", progress=meddle) == 200
    assert seen == [(32, 200), (96, 200), (200, 200)]
    assert club.points() == [1] * 197 + [0] * 900


def test_a_name_is_used_up_for_one_instance_even_if_that_is_empty(client, club):
    other = Club.on(client, "other")
    assert change_rows(other, Club.users, Club.reward, name="gift") == 0
    assert list_instances(Club, client) == ["default"]
    other.join([1])
    assert [change_rows(one, Club.users, Club.reward, name="gift") for one in (club, other)] == [200, 0]
    assert other.points() == [0]


def test_a_range_limits_the_rows_and_belongs_to_the_name(client, club):
    def double(club, key, value):
        club.notes[key] = 2 * value

    club.do(lambda club: club.notes.update({(who, at): 1 for who in ("al", "ann", "bo") for at in range(3)}))
    assert change_rows(club, Club.notes, double, name="a/b", prefix=("ann",), start=("ann", 1)) == 2
    with pytest.raises(ValueError, match="a different start, stop or prefix"):
        change_rows(club, Club.notes, double, name="a/b", prefix=("bo",))
    assert change_rows(club, Club.notes, double, name=None, start=("bo",), stop=("al",)) == 0
    assert club.do(lambda club: [*club.notes.values()]) == [1, 1, 1, 1, 2, 2, 1, 1, 1]
    assert b"ann" not in client.kv.list("replicated/club/default/~changes/notes/a%2Fb").items[0].value


def test_a_dropped_field_leaves_each_row_and_a_renamed_table_keeps_its_changes(client, club):
    assert change_rows(club, Club.users, Club.reward, name="gift") == 200
    renamed = Renamed.on(client)
    assert change_rows(renamed, Renamed.members, lambda *_: 1 / 0, name="gift") == 200
    change_rows(renamed, Renamed.members, name=None)
    assert {item.value for item in client.kv.list("replicated/club/default/users/").items} == {b'{"points":1}'}


def test_rows_keep_their_deadlines_and_indexes_follow(client, club):
    class Expiring(Club, name="club"):
        users: Table[int, User] = Table(expiring=True)

    club = Expiring.on(client)
    club.do(lambda club: club.users.set(7, club.users[7], ttl_s=60))
    client.advance(40)
    change_rows(club, Club.users, Club.reward, name="gift")
    change_rows(club, Club.users, name=None)
    for seconds, rows in ((19, 200), (2, 199)):
        client.advance(seconds)
        assert club.do(lambda club: len([*club.users.by("points").find(1)])) == rows


@pytest.mark.parametrize(
    ("error", "spoil"),
    [
        (ZeroDivisionError, lambda club, user: 1 / 0),
        (Duplicate, lambda club, user: setattr(user, "email", "0@x")),
        (TypeError, lambda club, user: setattr(user, "points", "many")),
        (TooLarge, lambda club, user: club.pages.update({0: "x" * 2**21})),
    ],
)
def test_a_bad_row_is_named_and_the_repaired_function_goes_on(club, error, spoil):
    def change(club, number, user):
        club.reward(number, user)
        if number == 150:
            spoil(club, user)

    with pytest.raises(error, match=r"change_rows\(Club.users\) stopped in the batch of the row 150,"):
        change_rows(club, Club.users, change, name="gift")
    change_rows(club, Club.users, Club.reward, name="gift")
    assert club.points() == [1] * 200


@pytest.mark.parametrize("is_applied", [False, True])
async def test_commits_without_an_answer_change_no_row_twice(is_applied):
    commits = count()

    class Deaf(Local):
        async def propose(self, command, *, timeout_s=None):
            if next(commits) % 2:
                return await super().propose(command)
            if is_applied:
                await super().propose(command)
            raise OutcomeUnknown("no answer")

    club = Club.on(client := Local())
    await club.join.aio(range(100))
    deaf = Deaf(client.store)
    pretend_open(deaf)
    assert await change_rows.aio(Club.on(deaf), Club.users, Club.reward, name="gift") == 100
    assert await club.points.aio() == [1] * 100


def hashed(token):
    return sha256(token.encode()).hexdigest()


def store_by_hash(club, token, _user):
    club.logins[hashed(token)] = club.logins.pop(token)


TOKENS = {hashed(str(user)): user for user in range(600)}
HASHED = {hashed(token): user for token, user in TOKENS.items()}
CHANGES = "replicated/club/default/~changes/"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("name", ["move", None])
@pytest.mark.parametrize("new_key", [hashed, lambda _: uuid4().hex, lambda token: hashed(token).ljust(2_015, "x")])
async def test_rows_that_get_new_keys_are_changed_once_in_few_requests(name, new_key):
    def move(club, token, _user):
        club.logins[new_key(token)] = club.logins.pop(token) + 1_000

    club = Club.on(Local())
    await club.do.aio(lambda club: club.logins.update(TOKENS))
    with count_requests() as cost:
        assert await change_rows.aio(club, Club.logins, move, name=name) == 600
    assert cost.requests < 50
    assert await club.do.aio(lambda club: sorted(club.logins.values())) == [*range(1_000, 1_600)]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize(("name", "error"), [("move", EOFError), ("move", OutcomeUnknown), (None, OutcomeUnknown)])
async def test_moved_rows_are_skipped_after_any_commit_has_failed(name, error, is_applied):
    """EOFError ends the call, so the next one knows only what is stored."""
    commits = count()

    class Failing(Local):
        async def propose(self, command, *, timeout_s=None):
            if next(commits) not in (1, 2, 4, 7, 10):
                return await super().propose(command)
            if is_applied:
                await super().propose(command)
            raise error("no answer")

    club, done = Club.on(client := Local()), None
    await club.do.aio(lambda club: club.logins.update(TOKENS))
    while done is None:
        failing = Failing(client.store)
        pretend_open(failing)
        with suppress(EOFError):
            done = await change_rows.aio(Club.on(failing), Club.logins, store_by_hash, name=name)
    assert await club.do.aio(lambda club: dict(club.logins.items())) == HASHED


@pytest.mark.slow
def test_one_row_may_insert_as_many_as_a_command_and_no_mark_stays(client, club):
    def spread(club, key, _text):
        if key == 0:
            club.pages.update(dict.fromkeys(range(10, 5_009), "new"))
        elif key == 1:
            for other in range(10, 1_500):
                del club.pages[other]
            club.pages.update(dict.fromkeys(range(-9, 0), ""))

    club.do(lambda club: club.pages.update(dict.fromkeys([0, 1, 9_000], "")))
    assert change_rows(club, Club.pages, spread, name="spread") == 3
    assert [item.key for item in client.kv.list(CHANGES).items] == [CHANGES + "pages/spread"]


@pytest.mark.parametrize("ahead", [1, 150])
async def test_a_row_ahead_is_visited_after_an_update_but_not_after_it_was_replaced(ahead):
    def change(club, number, user):
        user.points += 1
        if number == 0:
            club.users[ahead] = club.users.pop(0)
            del club.users[ahead + 1]
            club.users[ahead + 1] = User("inserted", 10)
            club.users[ahead + 2] = User("updated", 20)

    club = Club.on(Local())
    await club.join.aio(range(200))
    assert await change_rows.aio(club, Club.users, change, name="x") == 198
    assert await club.points.aio() == [1] * ahead + [10, 21] + [1] * (197 - ahead)


def test_a_change_whose_bookmark_was_deleted_begins_anew_with_all_rows(client, club):
    club.do(lambda club: club.logins.update(TOKENS))
    with pytest.raises(KeyboardInterrupt):
        change_rows(club, Club.logins, store_by_hash, name="x", progress=lambda *at: at[0] > 100 and interrupt(*at))
    client.kv.delete(CHANGES + "logins/x")
    assert client.kv.list(CHANGES).items
    assert change_rows(club, Club.logins, store_by_hash, name="x") == 600
    assert len(client.kv.list(CHANGES).items) == 1


async def test_a_purge_of_a_full_store_leaves_the_old_rows_without_their_defaults():
    class Full(Local):
        async def propose(self, command, *, timeout_s=None):
            if b'"points":0' in command:
                raise StoreFull("the store is full")
            return await super().propose(command)

    club = Club.on(client := Full())
    for number in range(3):
        await client.kv.put(f"replicated/club/default/users/{number:020}", f'{{"email":"{number}@x"}}')
    await change_rows.aio(club, Club.users, lambda club, key, _: club.users.pop(key) if key else None, name=None)
    assert await club.points.aio() == [0]


async def test_a_lasting_outage_ends_it():
    class Away(Local):
        async def propose(self, command, *, timeout_s=None):
            self.commits += 1
            raise NoLeader("no quorum")

    away = Away()
    pretend_open(away)
    with pytest.raises(NoLeader, match="with this name will continue"):
        await change_rows.aio(Club.on(away), Club.users, Club.reward, name="gift")
    assert away.commits == 10


async def test_three_callers_return_only_when_all_is_done_although_the_first_fails(club):
    async def run(progress=None):
        await change_rows.aio(club, Club.users, Club.reward, name="gift", progress=progress)
        return club.points()

    first, *others = await asyncio.gather(run(lambda *_: 1 / 0), run(), run(), return_exceptions=True)
    assert isinstance(first, ZeroDivisionError)
    assert others == [[1] * 200] * 2


async def test_a_backfill_of_a_unique_field_from_another_table_takes_few_requests():
    def fill(club, number, user):
        user.email = club.pages[number]

    club = Club.on(Local())
    await club.join.aio(range(1_500))
    await club.do.aio(lambda club: club.pages.update({number: f"{number}@y" for number in range(1_500)}))
    with count_requests() as cost:
        await change_rows.aio(club, Club.users, fill, name="emails")
    assert cost.requests < 80
    assert await club.do.aio(lambda club: {user.email[-1] for user in club.users.values()}) == {"y"}


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda club: change_rows(Club, Club.users, name="x"), "an object such as"),
        (lambda club: change_rows(club, "users", name="x"), "a Table of Club"),
        (lambda club: change_rows(club, Club.rewards, name="x"), "a Table of Club"),
        (lambda club: change_rows(club, Club.users, club.reward, name="x"), "the method of the class"),
        (lambda club: change_rows(club, Club.users, asyncio.sleep, name="x"), "without `async`"),
        (lambda club: change_rows(club, Club.users, name="x", progress=True), r"progress\(done, total\)"),
        (lambda club: change_rows(club, Club.users, lambda *_: User("new"), name="x"), "Assign the value to the table"),
        (lambda club: change_rows(club, Club.users, name=7), "must be a str"),
        (lambda club: change_rows(club, Club.users, name="x", start="7"), "a key of type int"),
        (lambda club: club.do(lambda club: change_rows(club, Club.users, name="x")), "outside your commands"),
        (lambda club: change_rows(Club.on(Local()), Club.users, name="x"), r"change_rows\.aio"),
    ],
)
def test_a_mistake_gets_advice_and_does_not_use_up_the_name(club, call, advice):
    with pytest.raises(TypeError, match=advice):
        call(club)
    change_rows(club, Club.users, Club.reward, name="x")
    assert club.points() == [1] * 200


def test_the_table_of_an_object_gets_the_advice_to_name_the_class(club):
    with pytest.raises(AttributeError, match="pass the table of the class"):
        change_rows(club, club.users, name="x")
