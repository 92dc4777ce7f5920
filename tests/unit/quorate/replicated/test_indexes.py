"""A lookup finds what a loop over the table would, in one request, and a unique index admits one row for a value."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta, timezone
from itertools import permutations
from random import Random
from typing import Any, Generic, Literal, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from quorate import Duplicate, SyncClient, Table, query
from quorate.testing import MemoryClient, Servers, count_requests
from storage.kv.messages import protocol as kv
from tests.support.pages import programs
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.sites import (
    ExpiringSite,
    Local,
    OldSite,
    Plan,
    Rank,
    Runs,
    Site,
    User,
    fill,
    found,
    people,
    put,
    ranged,
    site_of,
)

T = TypeVar("T")


# --- declaring --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Data:
    """Each kind of record has a field that old rows lack."""

    id: int
    team: str = "none"


@attrs.define
class Attrs:
    """As `Data`."""

    id: int
    team: str = "none"


class Renamed(msgspec.Struct, rename="upper", omit_defaults=True):
    """As `Data`."""

    id: int
    team: str = "none"


class Array(msgspec.Struct, array_like=True, tag="a"):
    """As `Data`."""

    id: int
    team: str = "none"


class Model(pydantic.BaseModel, validate_by_name=True):
    """As `Data`."""

    id: int
    team: str = pydantic.Field("none", alias="Team")


class Named(NamedTuple):
    """As `Data`."""

    id: int
    team: str = "none"


class Typed(TypedDict):
    """As `Data`, but a missing key is None."""

    id: int
    team: NotRequired[str]


@pytest.mark.parametrize(
    ("kind", "old_row"),
    [
        *((kind, '{"id":9}') for kind in (Data, Attrs, Model, Typed)),
        (Renamed, '{"ID":9}'),
        (Array, '["a",9]'),
        (Named, "[9]"),
    ],
)
def test_each_kind_of_record_is_indexed_with_the_defaults_of_old_rows(kind: Any, old_row: str) -> None:
    """The servers find the attribute wherever the JSON has it."""
    with MemoryClient() as client:
        site = site_of(kind, str, unique=["id"], index=["team", ("team", "id")]).on(client)
        client.kv.put("replicated/site/default/users/old", old_row)
        client.kv.put("replicated/site/default/users/junk", "no JSON")
        site.change(fill, {"a": kind(id=2, team="red"), "b": kind(id=1, team="red")})

        assert site.ask(found, "team", "red") == ["a", "b"]
        assert site.ask(ranged, ("team", "id"), {"prefix": ("red",)}) == ["b", "a"]
        assert site.ask(found, "team", None if kind is Typed else "none") == ["old"]
        with pytest.raises(Duplicate, match="another row already has 9") as caught:
            site.change(put, "c", kind(id=9))
        assert caught.value.key == "old"


@dataclass
class Odd:
    """Few of its fields can be indexed."""

    price: dict[str, float]
    tags: list[list[str]]
    either: int | str


class Serialized(pydantic.BaseModel):
    """Its JSON does not have the attribute's value."""

    name: str

    @pydantic.field_serializer("name")
    def _reversed(self, name: str) -> str:
        return name[::-1]


@pytest.mark.parametrize(
    ("kind", "indexes", "text"),
    [
        (User, {"unique": ["emial"]}, "User has no field 'emial' to index; did you mean 'email'"),
        (Model, {"index": ["Team"]}, "did you mean 'team'"),
        (User, {"unique": "email"}, "unique takes a list"),
        (User, {"index": ("plan", "age")}, "index takes a list"),
        (User, {"index": [("age", "age")]}, "a tuple of different names"),
        (User, {"index": [()]}, "an index must be an attribute's name"),
        (str, {"index": ["email"]}, "only a table of records"),
        (Serialized, {"index": ["name"]}, "has a serializer"),
        *((Odd, {"index": [name]}, f"Odd.{name} cannot be indexed") for name in ("price", "tags", "either")),
    ],
)
def test_a_wrong_index_is_refused_when_the_class_is_defined(kind: Any, indexes: dict[str, Any], text: str) -> None:
    """No cluster is needed to find a typo."""
    with pytest.raises(TypeError, match=text):
        site_of(kind, **indexes)


def test_a_subclass_inherits_indexes_and_adds_its_own() -> None:
    """A base's methods rely on its indexes, and its type may be a parameter."""

    class Base(Runs, Generic[T]):
        users: Table[int, T] = Table(unique=["email"])

    class Child(Base[User], name="site"):
        users: Table[int, User] = Table(index=["age", "email"])

    class Grandchild(Child, name="site"):
        pass

    site = Grandchild.in_memory()
    site.change(fill, people(3))
    assert site.ask(found, "age", 1) == site.ask(found, "email", "1@x") == [1]
    with pytest.raises(Duplicate):
        site.change(put, 7, User("1@x"))
    with pytest.raises(TypeError, match=r"has no index on \('plan',\)\. Its indexes are by\('email'\), by\('age'\)"):
        site.ask(found, "plan", Plan.PRO)
    with pytest.raises(TypeError, match="Annotate it"):
        type("Bare", (Runs,), {"users": Table(index=["age"])})


# --- order ------------------------------------------------------------------------------------------------------------

NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (int, [-(10**20), -10, -9, 0, 9, 10]),
        (str, ["", "\0", "a", "a b", "a#", "a%", "ab", "é", "\ufffd", "😀"]),
        (bool, [False, True]),
        (Plan, [Plan.FREE, Plan.PRO]),
        (Rank, [Rank.LOW, Rank.HIGH]),
        (Literal["a", "b"], ["a", "b"]),
        (UUID, [UUID(int=9), UUID(int=10), UUID(int=2**127)]),
        (datetime, [NOON.replace(tzinfo=None), NOON.replace(hour=13, tzinfo=None)]),
        (date, [date(999, 1, 1), date(2030, 1, 2)]),
        (datetime, [NOON.astimezone(timezone(timedelta(hours=5))), NOON + timedelta(microseconds=1)]),
    ],
)
def test_values_are_in_order_in_the_store_and_among_own_writes(kind: Any, values: list[Any]) -> None:
    """None comes first, but no bound includes it."""
    row = msgspec.defstruct("Row", [("value", kind | None)])
    site = site_of(row, index=["value"]).in_memory()
    keys = [*range(len(values), 0, -1)]

    def check(state: Any) -> None:
        assert ranged(state, "value", {}) == [99, *keys]
        for at, value in enumerate(values):
            assert found(state, "value", value) == [keys[at]]
            assert ranged(state, "value", {"stop": value}) == keys[:at]
            assert ranged(state, "value", {"start": value, "reverse": True}) == keys[at:][::-1]

    site.change(
        lambda state: (fill(state, {99: row(None), **dict(zip(keys, map(row, values), strict=True))}), check(state))
    )
    site.ask(check)


def test_enums_are_keys_and_a_range_ends_at_the_first_parts_of_a_tuple() -> None:
    """They compare as tuples do in Python."""
    site = site_of(int, tuple[Plan, Rank, str]).in_memory()
    keys = [(Plan.FREE, Rank.LOW, "z"), (Plan.FREE, Rank.HIGH, ""), (Plan.PRO, Rank.LOW, "a")]
    site.change(fill, dict.fromkeys(keys, 0))

    def between(*bounds: Any) -> Any:
        return site.ask(lambda state: [key for key, _ in state.users.range(*bounds)])

    assert between() == keys
    assert between(None, (Plan.PRO,)) == keys[:2]
    assert between((Plan.FREE, Rank.HIGH), (Plan.PRO, Rank.HIGH)) == keys[1:]
    with pytest.raises(TypeError, match="expected a key of type Plan"):
        between(("free",))


def test_a_value_of_the_wrong_type_is_refused_and_not_just_absent() -> None:
    """So is a row that no lookup would find."""
    site = Site.in_memory()
    for attributes, value in (("age", "1"), ("age", True), ("plan", Rank.LOW), (("plan", "age"), (Plan.PRO,))):
        with pytest.raises(TypeError, match=r"Site\.users\.by"):
            site.ask(found, attributes, value)
    with pytest.raises(ValueError, match="can have no entry"):
        site_of(Data, unique=["id"]).in_memory().change(put, 1, Data(10**50))


def test_a_lookup_is_false_without_rows_and_long_texts_are_found() -> None:
    """`if index.find(value)` means what it says."""
    site, long = Site.in_memory(), "x" * 5_000
    site.change(fill, {1: User(long + "a"), 2: User(long + "b")})

    assert site.ask(lambda state: [bool(state.users.by("email").find(long + end)) for end in "ac"]) == [True, False]
    assert site.ask(ranged, "email", {"prefix": "xx", "limit": 5}) in ([1, 2], [2, 1])


# --- uniqueness -------------------------------------------------------------------------------------------------------


def test_a_method_catches_a_duplicate_and_goes_on() -> None:
    """Each way to assign refuses it, and assigns nothing. None is no value."""
    site = Site.in_memory()
    site.change(fill, {1: User("a"), 2: User(None), 3: User(None)})

    def try_all(state: Site) -> None:
        users = state.users
        users[4] = User("b")
        ways: list[Callable[[User], object]] = [
            lambda user: users.__setitem__(2, user),
            lambda user: users.set(5, user, ttl_s=None),
            lambda user: users.setdefault(5, user),
            lambda user: users.update({6: User("c"), 5: user}),
        ]
        for way in ways:
            for email, holder in (("a", 1), ("b", 4)):
                with pytest.raises(Duplicate) as caught:
                    way(User(email))
                assert (caught.value.attributes, caught.value.key) == (("email",), holder)

    site.change(try_all)
    assert site.ask(lambda state: {key: row.email for key, row in state.users.items()}) == {
        1: "a",
        2: None,
        3: None,
        4: "b",
    }


def test_rows_swap_their_values_but_a_change_in_place_makes_no_duplicate() -> None:
    """The state at the end of the run counts."""
    site = Site.in_memory()
    site.change(fill, people(2))

    def swap(state: Site) -> None:
        one, other = state.users[0], state.users[1]
        one.email, other.email = other.email, one.email

    def take_and_give_back(state: Site) -> None:
        state.users[0].email = "away"
        state.users[2] = User("0@x")
        state.users[0].email = "0@x"

    site.change(swap)
    assert site.ask(found, "email", "0@x") == [1]
    site.change(fill, people(2))
    assert site.ask(found, "email", "0@x") == [0]
    for change in (lambda state: setattr(state.users[1], "email", "0@x"), take_and_give_back):
        with pytest.raises(Duplicate):
            site.change(change)
    assert site.ask(lambda state: dict(state.users)) == people(2)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_an_assignment_cannot_take_back_a_value_that_the_run_has_passed_on(is_deleted: bool) -> None:
    """The method can catch that, although the store has this value in this very row."""

    def pass_on_and_take_back(state: Site) -> Any:
        if is_deleted:
            del state.users[0]
        else:
            state.users[0] = User("away")
        state.users[2] = User("0@x")
        try:
            state.users[0] = User("0@x")
        except Duplicate as error:
            return error.key
        return None

    for site in (Site.in_memory(), Site.on(Local())):
        await site.change.aio(fill, people(2))
        assert await site.change.aio(pass_on_and_take_back) == 2
        assert await site.ask.aio(found, "email", "0@x") == [2]


def test_duplicates_of_old_code_are_named_and_stay_free_to_change() -> None:
    """Only a further row is refused."""
    with MemoryClient() as client:
        site = Site.on(client)
        OldSite.on(client).change(fill, {1: User("a"), 2: User("a"), 4: User(None), 5: User(None)})

        site.change(lambda state: setattr(state.users[1], "age", 30))
        site.change(put, 2, User("a", note="new"))
        site.change(fill, {1: User("a", age=31), 2: User("a", age=32)})
        with pytest.raises(Duplicate):
            site.change(put, 3, User("a"))

        assert site.ask(found, "email", "a") == [1, 2]
        assert site.ask(lambda state: [*state.users.by("email").duplicates()]) == [[1, 2]]


async def test_of_two_processes_that_insert_one_email_the_second_is_refused() -> None:
    """The rival commits between the other's run and its commit."""
    client = Local()
    site, rival = Site.on(client), Site.on(Local(client.store))
    await site.change.aio(put, 0, User("first"))
    client.before_commit = lambda: rival.change.aio(put, 1, User("a"))

    with pytest.raises(Duplicate):
        await site.change.aio(put, 2, User("a"))
    assert await site.ask.aio(found, "email", "a") == [1]


async def test_a_command_runs_again_if_a_row_comes_into_its_lookup() -> None:
    """It also does if one leaves, and not for any other row."""
    client = Local()
    site, old = Site.on(client), OldSite.on(Local(client.store))
    await old.change.aio(put, 9, User(None))
    await site.ask.aio(found, "age", 5)

    def note_count(state: Site) -> None:
        state.users[0] = User(None, note=str(len(found(state, "age", 5))))

    for key, age, note, commits in ((1, 5, "1", 2), (2, 6, "1", 1), (1, 7, "0", 2)):
        client.before_commit = lambda key=key, age=age: old.change.aio(put, key, User(None, age=age))  # type: ignore[misc]
        client.commits = 0
        with count_requests():  # without a cache
            await site.change.aio(lambda state: (state.users.get(0), note_count(state)))
        assert await site.ask.aio(lambda state: state.users[0].note) == note
        assert client.commits == commits


async def test_an_exception_does_not_rest_on_a_guess() -> None:
    """No commit checks the guesses of a run that raises."""
    site = Site.on(Local(), str(uuid4()))
    await site.change.aio(put, 1, User("a"))

    def insert_and_fail(state: Site) -> None:
        state.users[2] = User("a")
        raise KeyError

    with pytest.raises(Duplicate):
        await site.change.aio(insert_and_fail)


async def test_a_large_import_with_duplicates_takes_few_requests() -> None:
    """Its checks are fetched together."""
    client = Local()
    site = Site.on(client, str(uuid4()))
    await site.change.aio(fill, {-number: User(f"{number}@x") for number in range(1, 1_500, 100)})

    def insert_all(state: Site) -> int:
        for key, user in people(1_500).items():
            with suppress(Duplicate):
                state.users[key] = user
        return len(state.users)

    client.requests = 0
    assert await site.change.aio(insert_all) == 1_500
    assert client.requests < 20


# --- requests ---------------------------------------------------------------------------------------------------------


def test_a_write_and_a_lookup_take_no_more_requests_than_without_an_index() -> None:
    """A found row is not fetched again."""
    with MemoryClient() as client:
        site = Site.on(client, str(uuid4()))
        site.change(fill, people(500))
        site.ask(found, "age", 0)

        def rename(state: Site) -> None:
            for key, _ in state.users.by("email").find("7@x"):
                state.users[key].email = "seven"

        steps: list[tuple[Callable[[], object], int, int]] = [
            (lambda: site.ask(found, "email", "7@x"), 1, 0),
            (lambda: site.ask(ranged, "age", {"start": 100, "limit": 300}), 1, 0),
            (lambda: site.change(put, 1_000, User("new")), 0, 1),
            (lambda: site.change(lambda state: put(state, 1_001, User(str(uuid4())))), 0, 1),
            (lambda: site.change(lambda state: put(state, 3, replace(state.users[3], age=0))), 1, 1),
            (lambda: site.change(rename), 1, 1),
        ]
        for step, fetches, commits in steps:
            with count_requests() as count:
                step()
            assert (count.fetches, count.commits) == (fetches, commits)


async def test_a_call_waits_for_a_build_and_others_go_on() -> None:
    """The table has more rows than a commit could validate."""
    client = Local()
    for number in range(10_500):
        row = msgspec.json.encode(User(f"{number}@x"))
        client.store.apply(kv.encode(kv.Put(f"replicated/site/default/users/{number:020d}", row)))
    site = Site.on(client)
    client.ms_per_request = 0

    waiting = asyncio.gather(
        *(site.change.aio(put, -1 - n, User(f"{10_499 + n}@x")) for n in (0, 1)), return_exceptions=True
    )
    while not client.store.keyspace.indexes.building:  # noqa: ASYNC110 - the store has no event for it
        await asyncio.sleep(0)
    await site.change.aio(lambda state: setattr(state.users[5], "age", 5))
    assert not waiting.done()
    client.ms_per_request = 100

    assert [type(outcome) for outcome in await waiting] == [Duplicate, type(None)]


async def test_a_query_leaves_no_key_in_an_empty_instance() -> None:
    """Otherwise each misspelt name would take room for good."""
    client = Local()
    assert await Site.on(client).ask.aio(found, "email", "a") == []
    assert len(client.store) == 0


async def test_a_batch_fetches_the_lookups_of_its_arguments_before_it_runs() -> None:
    """A bad argument fails its own call, and an index that is not there is no harm."""
    runs = []

    class Logins(Site, name="site"):
        @query
        def ids_of(self, email: Any) -> list[int]:
            runs.append(email)
            return found(self, "email", email)

    client = Local()
    site = Logins.on(client)
    await OldSite.on(client).change.aio(fill, people(20))
    for _ in range(2):
        runs.clear()
        calls = (site.ids_of.aio(email) for email in (7, *(f"{number}@x" for number in range(20))))
        bad, *answers = await asyncio.gather(*calls, return_exceptions=True)
        assert (type(bad), answers) == (TypeError, [[number] for number in range(20)])
    assert runs.count("19@x") == 1


def test_an_expired_row_frees_its_value() -> None:
    """No program has to remove it."""
    with MemoryClient() as client:
        site = Site.on(client)
        ExpiringSite.on(client).change(lambda state: state.users.set(1, User("a"), ttl_s=60))
        with pytest.raises(Duplicate):
            site.change(put, 2, User("a"))
        client.advance(61)
        site.change(put, 2, User("a"))
        assert site.ask(found, "email", "a") == [2]


async def test_a_client_that_only_reads_scans_until_another_defines_the_index() -> None:
    """Then it uses that one."""
    writer = Local()
    await OldSite.on(writer).change.aio(fill, people(100))
    reader = Local(writer.store)
    reader.may_write = False

    assert await Site.on(reader).ask.aio(found, "age", 7) == [7]
    await Site.on(writer).ask.aio(found, "age", 7)
    with count_requests() as count:
        assert await Site.on(reader).ask.aio(found, "age", 8) == [8]
    assert count.requests == 1


# --- against a model --------------------------------------------------------------------------------------------------


def random_steps(users: Any, seed: int, look: Callable[..., Any], assign: Callable[[int, User], None]) -> list[Any]:
    """What some changes and lookups come to."""
    rng, seen = Random(seed), list[Any]()
    for _ in range(rng.choice([*range(1, 7), 70])):
        key, age, plan = rng.randrange(45), rng.choice([None, *range(4)]), rng.choice([*Plan])
        match rng.randrange(6):
            case 0 | 1 | 2:
                try:
                    assign(key, User(rng.choice([None, *map(str, range(50))]), plan, age))
                except Duplicate:
                    seen.append("duplicate")
            case 3 if key in users:
                if age:
                    users[key].age = age
                else:
                    del users[key]
            case _:
                seen.append(look(plan, age or 0, rng.random() < 0.5, rng.choice([None, 2])))
    return seen


def steps_on_table(state: Site, seed: int) -> list[Any]:
    """With the indexes."""

    def look(plan: Plan, age: int, reverse: bool, limit: int | None) -> Any:
        index = state.users.by("plan", "age")
        counts = index.count(start=(plan, age), prefix=(plan,), limit=limit), state.users.count(start=10 * age)
        rows = index.range((plan, age), prefix=(plan,), reverse=reverse, limit=limit)
        return [(key, row.age) for key, row in rows], counts, [key for key, _ in state.users.range(9 * age, limit=2)]

    return random_steps(state.users, seed, look, state.users.__setitem__)


@dataclass
class Plain:
    """The same on a dict."""

    users: dict[int, User] = field(default_factory=dict)

    def look(self, plan: Plan, age: int, reverse: bool, limit: int | None) -> Any:
        """By a sort."""
        rows = [(row.age, key) for key, row in self.users.items() if row.plan is plan and row.age is not None]
        shown = [(key, own) for own, key in sorted(rows, reverse=reverse) if own >= age][:limit]
        counts = len(shown), sum(key >= 10 * age for key in self.users)
        return shown, counts, sorted(key for key in self.users if key >= 9 * age)[:2]

    def assign(self, key: int, user: User) -> None:
        """By a loop."""
        if user.email and any(row.email == user.email for other, row in self.users.items() if other != key):
            raise Duplicate("taken")
        self.users[key] = user


@pytest.mark.slow_after(1)
async def test_calls_of_one_batch_agree_with_a_dict(seed: int) -> None:
    """Each sees its own writes, its changes in place, and the calls before it."""

    class Logged(Site, name="site"):
        order: list[int] = []  # noqa: RUF012 - a field

    def logged(state: Logged, number: int) -> list[Any]:
        state.order.append(number)
        return steps_on_table(state, number)

    site, plain, rng = Logged.on(Local()), Plain(), Random(seed)
    for _ in range(12):
        numbers = [rng.getrandbits(40) for _ in range(rng.choice([1, 12]))]
        seen = dict(zip(numbers, await asyncio.gather(*(site.change.aio(logged, one) for one in numbers)), strict=True))
        for number in (await site.ask.aio(lambda state: state.order))[-len(numbers) :]:
            assert seen[number] == random_steps(plain.users, number, plain.look, plain.assign)
    assert await site.ask.aio(lambda state: dict(state.users)) == plain.users


def test_a_loop_may_move_the_rows_that_it_visits() -> None:
    """It visits each once, and skips one that has left the range."""
    site = Site.in_memory()
    site.change(fill, people(100))

    def grow_older(state: Site) -> list[int]:
        visited = []
        for key, user in state.users.by("age").range(0):
            visited.append(key)
            user.age = 1_000 + key
            state.users[50].age = None
        return visited

    assert site.change(grow_older) == [key for key in range(100) if key != 50]


# --- with servers -----------------------------------------------------------------------------------------------------


def test_a_watch_runs_again_only_for_rows_of_its_lookup() -> None:
    """A row may come into it, change in it, and leave it."""

    def notes(state: Site) -> list[str]:
        return [user.note for _, user in state.users.by("age").find(500)]

    with MemoryClient() as client:
        site, old = Site.on(client), OldSite.on(client)
        answers = iter(site.ask.watch(notes))
        assert next(answers) == []
        for user, answer in ((User("a", age=500, note="in"), ["in"]), (User("a", age=500), [""]), (User("a"), [])):
            old.change(put, -1, user)
            assert next(answers) == answer
        run = site._quorate_backend.run(site.ask._call((notes,), {})).transaction  # type: ignore[attr-defined]
        key = "replicated/site/default/users/1"
        assert [run.is_changed_by(key, b'{"age":%d}' % age) for age in (499, 500)] == [False, True]


@pytest.mark.slow
def test_watches_and_stale_answers_use_indexes_on_a_cluster() -> None:
    """The copy has a small table whole, and asks a server about a large one."""
    with Servers(1) as servers, SyncClient(*servers.addresses) as client:
        for rows in (10, 1_500):
            site, old = Site.on(client, str(rows)), OldSite.on(client, str(rows))
            old.change(fill, people(rows))
            assert site.ask.stale(found, "age", 7).answer == [7]
            answers = iter(site.ask.watch(found, "age", 7))
            assert next(answers) == [7]
            old.change(put, 3, User("3@x", age=7))
            assert next(answers) == [3, 7]
            wait_until("the copy has it", lambda: site.ask.stale(found, "age", 7).answer == [3, 7])  # noqa: B023 - used at once
            options = {"stop": 6, "reverse": True, "limit": 3}
            assert site.ask.stale(ranged, "age", options).answer == [5, 4, 2]


@pytest.mark.slow
def test_a_stale_query_scans_if_the_servers_refuse_its_index() -> None:
    """The table is too large for the copy to load at once, and has no room for another index."""
    others = [("email", *more) for size in (1, 2, 3) for more in permutations(("plan", "age", "note"), size)]
    crowded_class = site_of(User, index=[*others, "plan"])
    questions = [
        (lambda site: found(site, "age", 7), [7]),
        (lambda site: site.users.by("age").count(stop=9), 9),
        (lambda site: ranged(site, "age", {"offset": 700, "limit": 2}), [700, 701]),
    ]
    with Servers(1) as servers, SyncClient(*servers.addresses) as client:
        crowded = crowded_class.on(client)
        crowded.change(fill, people(1_500))
        for attributes in (*others, "plan"):
            crowded.ask(ranged, attributes, {"limit": 1})
        for question, expected in questions:
            # Each needs a new client, because a scan leaves the whole table in the client's copy.
            with SyncClient(*servers.addresses) as reader:
                assert site_of(User, index=["age"]).on(reader).ask.stale(question).answer == expected


def test_the_manuals_site_works() -> None:
    """Its blocks are one program."""
    page: dict[str, Any] = {"__name__": __name__}
    exec(compile(programs("docs/applications/indexes.md")[0], "indexes.md", "exec", dont_inherit=True), page)
    site = page["site"] = page["Site"].in_memory()

    assert [site.sign_up(number, email, "red") for number, email in enumerate("aba")] == [True, True, False]
    assert (site.id_of("b"), site.id_of("c"), site.newest("red")) == (1, None, ["b", "a"])
    for other in (
        "docs/applications/indexes.md#Unique indexes",
        "docs/applications/many-rows.md#Ask or repair from Python",
    ):
        exec("".join(programs(other)), page)
    assert (page["shared_emails"], site.newest("red"), site.newest("green")) == ([], [], ["b", "a"])


def test_a_swap_by_two_assignments_is_told_to_use_update() -> None:
    """A new row cannot be a part of a swap, so its error has no such advice."""
    site = Site.in_memory()
    site.change(fill, {1: User("a"), 2: User("b")})
    with pytest.raises(Duplicate, match=r"To swap .* update\(\)$"):
        site.change(put, 1, User("b"))
    with pytest.raises(Duplicate, match=r"already has 'b'$"):
        site.change(put, 3, User("b"))
    site.change(fill, {1: User("b"), 2: User("a")})
