"""A method calls other instances in its own transaction, and a program lists, deletes and names instances."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest

from quorate import (
    Client,
    Counter,
    NoLeader,
    Queue,
    Replicated,
    SyncClient,
    Table,
    command,
    delete_instance,
    instance_name,
    list_instances,
    query,
)
from quorate.replicated.calls import costs
from quorate.testing import Servers, count_requests
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Fetch
from storage.kv.state import keyspace
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.support.pages import blocks
from tests.support.waiting import wait_until


@dataclass
class Message:
    """A row that can be changed in place."""

    text: str
    likes: int = 0


class Room(Replicated, name="room"):
    """One of many."""

    messages: Table[int, Message]
    posts: Counter
    reminders: Queue[int]

    @command
    def post(self, number: int, message: Message) -> None:
        """Refuses a number that is taken, after it has counted the attempt."""
        self.posts.add()
        if number in self.messages:
            raise ValueError("taken")
        self.messages[number] = message

    @command
    def move(self, number: int, target: str) -> None:
        """Hand a message to another room."""
        Room.on(self, target).post(number, self.messages.pop(number))

    @command
    def change(self, work: Callable[[Room], Any]) -> Any:
        """Run any code as a command."""
        return work(self)

    @query
    def ask(self, work: Callable[[Room], Any]) -> Any:
        """Run any code as a query."""
        return work(self)

    @query
    def texts(self) -> list[str]:
        """All messages."""
        return [message.text for message in self.messages.values()]

    @query
    def texts_with(self, other: str) -> tuple[list[str], list[str]]:
        """The messages of two rooms."""
        return self.texts(), Room.on(self, other).texts()


@dataclass
class PinnedMessage(Message):
    """What newer code stores."""

    is_pinned: bool = False


class NewRoom(Replicated, name="room"):
    """The next version of `Room`."""

    messages: Table[int, PinnedMessage]

    @command
    def pin(self, number: int) -> bool:
        """Returns whether the message was pinned already."""
        was_pinned, self.messages[number].is_pinned = self.messages[number].is_pinned, True
        return was_pinned


@pytest.fixture
def a() -> Room:
    """A room in memory with one message."""
    room = Room.on(Room.in_memory(), "a")
    room.post(1, Message("hello"))
    return room


def test_a_moved_message_is_in_exactly_one_room(a: Room) -> None:
    """A refusal by the other room undoes the removal."""
    a.move(1, "b")
    assert a.texts_with("b") == ([], ["hello"])
    a.post(1, Message("again"))
    with pytest.raises(ValueError, match="taken"):
        a.move(1, "b")
    assert a.texts_with("b") == (["again"], ["hello"])


def test_the_manuals_room_moves_a_message() -> None:
    """The room that refuses one names itself."""
    page: dict[str, Any] = {"__name__": __name__}
    exec(blocks("docs/applications/transactions.md", "Several instances")[0].text, page)
    room = page["Room"].in_memory()
    room.post(1, "hello")
    room.move(1, "b")
    room.post(1, "again")
    with pytest.raises(ValueError, match="b has a message 1"):
        room.move(1, "b")


def test_a_row_that_two_routes_reach_is_one_object(a: Room) -> None:
    """A calls B, which calls A through a handle from outside."""
    b = Room.on(a, "b")

    def like(room: Room) -> None:
        room.messages[1].likes += 1

    def like_twice(room: Room) -> int:
        held = room.messages[1]
        b.change(lambda _: a.change(like))
        held.likes += 1
        return held.likes

    assert a.change(like_twice) == a.ask(lambda room: room.messages[1].likes) == 2


def test_a_command_of_another_instance_that_raises_is_undone(a: Room) -> None:
    """As with a method of `self`."""

    def try_to_post(b: Room) -> None:
        with pytest.raises(ValueError, match="taken"):
            Room.on(b, "a").post(1, Message("late"))

    Room.on(a, "b").change(try_to_post)
    assert a.ask(lambda room: (room.posts.value, room.texts())) == (1, ["hello"])


def test_unknown_fields_follow_a_record_to_another_instance(a: Room) -> None:
    """Old code moves what new code has pinned."""
    NewRoom.on(a, "a").pin(1)
    a.move(1, "b")
    assert NewRoom.on(a, "b").pin(1)


def test_a_stand_in_on_the_other_handle_is_called(a: Room) -> None:
    """A test can make the other instance fail."""
    b = Room.on(a, "b")
    with mock.patch.object(b, "post", side_effect=OSError), pytest.raises(OSError):  # noqa: PT011
        a.change(lambda room: b.post(1, room.messages.pop(1)))
    assert a.texts() == ["hello"]


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda room: room.ask(lambda it: Room.on(it, "b").post(2, Message("x"))), "is a query and cannot call"),
        (lambda room: Room.on(room, "b").ask(lambda _: setattr(room.messages[1], "likes", 1)), "is a query"),
        (lambda _: Room.in_memory().texts(), r"a different client .* Room.on\(self"),
        (lambda _: Room.on(SyncClient("127.0.0.1:13000")).texts(), r"a different client .* Room.on\(self"),
        (lambda room: Room.on(room, "b").texts.stale(), "without .aio, .watch or .stale"),
        (lambda room: NewRoom.on(room, "a").pin(1), "different types for the field 'messages' of the same instance"),
        (lambda room: list_instances(Room, room), "outside your commands"),
        (delete_instance, "outside your commands"),
    ],
)
def test_a_mistake_writes_nothing_in_any_instance(a: Room, mistake: Callable[[Room], object], text: str) -> None:
    """Each has a line that says what to do."""
    with pytest.raises(TypeError, match=text):
        a.change(lambda room: (Room.on(room, "b").post(1, Message("x")), mistake(room)))
    assert a.texts_with("b") == (["hello"], [])


def test_instances_are_listed_by_the_names_that_they_know(a: Room) -> None:
    """Also names that are escaped in keys, or that begin with another."""
    names = ["a b", "a/b", "a0", "..", "é", *map(str, range(100))]
    for name in names:
        assert Room.on(a, name).change(lambda room: room.posts.add() or instance_name(room)) == name
    assert list_instances(Room, a) == sorted(["a", *names])


def test_a_list_skips_rows_and_internal_keys(a: Room) -> None:
    """A large instance costs one request."""
    a.change(lambda room: room.messages.update({number: Message("x") for number in range(3_000)}))
    backend = vars(a)["_quorate_backend"]
    for key in ("gone/~turns", "gone/~index/messages/0", "a%2fb/posts", "stray", "late/~queue/jobs/delayed/0/0"):
        backend.run(lambda run, key=key: run.put("replicated/room/" + key, b"1"))
    with count_requests() as count:
        assert list_instances(Room, a) == ["a", "late"]
    assert count.requests == 2


@pytest.mark.parametrize("name", ["t{}".format, "tenant-{:06}".format, lambda number: str(Random(number).random())])
def test_large_instances_share_their_fetches(a: Room, caplog, monkeypatch, name) -> None:
    """The caller has no loop to change, so no warning may advise that."""
    monkeypatch.setattr(costs, "MANY_FETCHES", 2)
    names, backend = [*map(name, range(120))], vars(a)["_quorate_backend"]
    keys = [f"replicated/room/{one}/messages/{row}" for one in names for row in range(40)]
    backend.run(lambda run: [run.put(key, b"1") for key in keys])
    with count_requests() as count:
        assert list_instances(Room, a) == sorted(["a", *names])
    assert count.fetches < 20
    assert caplog.messages == []


def test_a_field_of_another_object_needs_one_of_its_methods(a: Room) -> None:
    """The call is inside a method, so the message must not say otherwise."""
    for use in lambda other: other.posts, lambda other: other.reminders.append(1):
        with pytest.raises(AttributeError, match="Call a method of Room that uses it") as caught:
            a.change(lambda room, use=use: use(Room.on(room, "b")))
        assert "outside" not in str(caught.value).lower()


def test_an_instance_in_memory_is_deleted_in_steps_too(a: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its object begins a new one."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 1)
    a.post(2, Message("more"))
    delete_instance(a)
    assert list_instances(Room, a) == []
    a.post(1, Message("new"))
    assert a.ask(lambda room: (room.posts.value, room.texts())) == (1, ["new"])


async def test_items_that_are_just_due_do_not_outlast_a_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    """More are due than an entry of the log moves, as after an outage."""
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 1)
    client = Stepping(KeyValueStore())
    client.store.at_cluster_level(LEVEL)
    room = Room.on(client, "a")
    await room.change.aio(lambda it: [it.reminders.append(number, delay_s=1) for number in range(10)])
    client.wall_ms += 1_000
    await delete_instance.aio(room)
    for _ in range(10):
        assert await list_instances.aio(Room, client) == []


# --- a deletion of many steps -----------------------------------------------------------------------------------------


class Stepping(Client):
    """A client of a store in memory, which takes a step of its large deletes before each request."""

    def __init__(self, store: KeyValueStore, **options: Any) -> None:
        super().__init__(**options)
        self.store, self.wall_ms = store, 1

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._serve(self.store.read, query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._serve(self.store.apply, command)

    async def _serve(self, serve: Callable[[bytes], bytes], request: bytes) -> bytes:
        await asyncio.sleep(0)
        self.store.advance(self.store.time_ms + 1)
        self.store.advance_wall(self.wall_ms)
        return serve(request)


@pytest.fixture
async def large(monkeypatch: pytest.MonkeyPatch) -> Stepping:
    """Its room "a" takes 30 steps to delete, and "a0" is a neighbour."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 4)
    client = Stepping(KeyValueStore())
    client.store.at_cluster_level(LEVEL)
    for name, number in [("a0", 0), *(("a", number) for number in range(120))]:
        await Room.on(client, name).post.aio(number, Message("old"))
    return client


async def test_calls_during_a_deletion_see_all_of_the_instance_or_nothing(large: Stepping) -> None:
    """An addition to a counter that the deletion has yet to get to would keep the old sum."""
    room, reader, writer = (Room.on(Stepping(large.store), "a") for _ in range(3))
    deletion = asyncio.create_task(delete_instance.aio(room))
    for _ in range(3):
        await asyncio.sleep(0)
    assert large.store.keyspace.sweeps
    texts, *_ = await asyncio.gather(reader.texts.aio(), writer.change.aio(lambda it: it.posts.add()), deletion)
    assert texts == []
    assert await room.ask.aio(lambda it: (it.posts.value, it.texts_with("a0"))) == (1, ([], ["old"]))


async def test_the_middle_of_a_deletion_cannot_be_read_afterwards(large: Stepping) -> None:
    """A call may have got that revision from another instance."""
    before = large.store.revision
    await delete_instance.aio(Room.on(large, "a"))
    assert await list_instances.aio(Room, large) == ["a0"]
    revisions = range(before, large.store.revision + 1)
    counts = [Fetch([], [], [("replicated/room/a/", "replicated/room/a0")], at) for at in revisions]
    answers: list[Any] = [kv.decode_result(large.store.read(kv.encode(count))) for count in counts]
    assert [answer.counts for answer in answers if not isinstance(answer, kv.Failed)] == [[121], [0]]


async def test_a_deletion_beyond_the_limit_waits_for_its_turn(large: Stepping, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("storage.kv.etcd.etcd_commands.SWEEPS_MAX", 1)
    for number in range(10):
        await Room.on(large, "b").post.aio(number, Message("old"))
    await asyncio.gather(*(delete_instance.aio(Room.on(large, name)) for name in "ab"))
    assert await list_instances.aio(Room, large) == ["a0"]


async def test_a_call_that_times_out_names_the_deletion(large: Stepping) -> None:
    large.store.has_scheduler = True  # Nobody takes the steps.
    large.store.apply(kv.encode(etcd.DeleteRangeRequest(b"replicated/room/a/", b"replicated/room/a0")))
    with pytest.raises(NoLeader, match="keys of the instance 'a' of room are being deleted"):
        await Room.on(Stepping(large.store, timeout_s=0.5), "a").texts.aio()


async def test_a_list_does_not_wait_for_deletions(large: Stepping) -> None:
    for name in "0bc":
        for number in range(40):
            await Room.on(large, name).post.aio(number, Message("old"))
    large.store.has_scheduler = True  # Nobody takes the steps.
    for stem in (b"replicated/room/b", b"replicated/room/a"):
        large.store.apply(kv.encode(etcd.DeleteRangeRequest(stem + b"/", stem + b"0")))
    assert await list_instances.aio(Room, large) == ["0", "a0", "c"]
    assert len(large.store.keyspace.sweeps) == 2


async def test_a_slow_list_does_not_skip_the_instances_between_two_deletions(
    large: Stepping, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyspace, "_STEPS_NOTED", 2)
    for number in range(40):
        await Room.on(large, "b").post.aio(number, Message("old"))
    await delete_instance.aio(Room.on(large, "a"))
    revision = large.store.revision
    await delete_instance.aio(Room.on(large, "b"))
    page = Fetch([], [("replicated/room/", "replicated/room0", False, 32)], [], revision)
    answer: Any = kv.decode_result(large.store.read(kv.encode(page)))
    assert isinstance(answer, kv.Failed) or any("/a0/" in key for key, _ in answer.pages[0][0])


async def test_the_counters_of_deleted_instances_cost_a_list_few_requests(large: Stepping) -> None:
    for number in range(2_000):
        large.store.apply(kv.put(f"replicated/room/gone{number}/.keys/messages", b"1"))
    before_ms = large.store.time_ms  # Each request takes a millisecond.
    assert await list_instances.aio(Room, large) == ["a", "a0"]
    assert large.store.time_ms - before_ms < 10


# --- on a server ------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def client() -> Iterator[SyncClient]:
    """A client of one real server."""
    with Servers(1) as servers, SyncClient(*servers.addresses, timeout_s=30) as client:
        yield client


class Club(Replicated, name="club"):
    """An instance with all kinds of keys."""

    members: Table[int, Message] = Table(unique=["text"], expiring=True)
    reminders: Queue[int]

    @command
    def join(self, number: int, name: str) -> list[int]:
        """Returns the members by name."""
        self.members.set(number, Message(name), ttl_s=3_600)
        self.reminders.append(number, delay_s=3_600)
        return [key for key, _ in self.members.by("text").range()]


def test_a_deletion_takes_indexes_and_delayed_items_along(client: SyncClient) -> None:
    """The same object begins anew, and its unique values are free."""
    club = Club.on(client, "chess")
    assert [club.join(1, "bob"), club.join(2, "ann")] == [[1], [2, 1]]
    delete_instance(club)
    assert client.kv.list("replicated/club/chess/").items == []
    assert club.join(3, "ann") == [3]


def test_a_watch_and_a_stale_answer_follow_both_instances(client: SyncClient) -> None:
    """The second instance changes, and is then deleted."""
    a, b = Room.on(client, uuid4().hex), Room.on(client, other := uuid4().hex)
    answers = iter(a.texts_with.watch(other))
    assert next(answers) == a.texts_with.stale(other).answer == ([], [])
    b.post(1, Message("hello"))
    assert next(answers) == ([], ["hello"])
    wait_until("the stale answer has the message", lambda: a.texts_with.stale(other).answer == ([], ["hello"]))
    assert list_instances(Room, client) == [other]
    delete_instance(b)
    assert next(answers) == ([], [])
    assert list_instances(Room, client) == []
