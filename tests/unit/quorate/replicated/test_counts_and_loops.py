"""A count fetches no rows, and lookups, ranges and counts in a loop take few requests."""

import asyncio
import sys
from dataclasses import dataclass
from heapq import merge
from itertools import count, islice
from random import Random
from uuid import uuid4

import pytest

from quorate import Client, SyncClient, Table
from quorate.replicated.calls import costs
from quorate.replicated.following import fetching_source
from quorate.testing import MemoryClient, Servers, count_requests
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import RANGES_MAX, ROWS_READ_MAX, Fetch
from tests.unit.quorate.replicated.sites import (
    ExpiringSite,
    Local,
    OldSite,
    Plan,
    Runs,
    Site,
    User,
    fill,
    people,
    put,
    site_of,
)


def free(state):
    return state.users.by("plan").count(Plan.FREE)


def fill_and_count(state, rows):
    fill(state, rows)
    return free(state)


def test_a_count_takes_the_arguments_of_find_or_of_range():
    def check(state):
        ages, users = state.users.by("age"), state.users
        assert [ages.count(), ages.count(None), ages.count(3, reverse=True), ages.count(3, limit=0)] == [11, 1, 1, 0]
        assert [ages.count(stop=4), ages.count(start=4, limit=5), ages.count(start=4, stop=2)] == [4, 5, 0]
        assert [users.count(), users.count(start=2, stop=5), users.count(start=5, stop=2)] == [11, 3, 0]
        with pytest.raises(TypeError, match="a value or a range"):
            ages.count(3, stop=5)
        with pytest.raises(TypeError, match="expected age"):
            ages.count("3")
        with pytest.raises(ValueError, match="limit"):
            users.count(limit=-1)

    site = Site.in_memory()
    site.change(lambda state: (fill(state, people(10) | {10: User("x")}), check(state)))
    site.ask(check)


def test_a_watched_count_follows_rows_that_come_move_and_expire():
    with MemoryClient() as client:
        site = Site.on(client)
        answers = iter(site.ask.watch(free))
        assert next(answers) == 0
        ExpiringSite.on(client).change(lambda state: [state.users.set(key, User(None), ttl_s=60) for key in range(3)])
        assert next(answers) == 3
        site.change(put, 0, User(None, Plan.PRO))
        assert next(answers) == 2
        client.advance(61)
        assert next(answers) == site.change(free) == 0


async def test_a_command_waits_for_a_build_and_counts_more_rows_than_it_may_read():
    client, rows = Local(), ROWS_READ_MAX + 1
    for key in range(rows):
        client.store.apply(kv.put(f"replicated/site/default/users/{key:020}", b'{"email":null}'))
    site, client.ms_per_request = Site.on(client), 100
    assert await site.change.aio(fill_and_count, {-1: User(None)}) == rows + 1
    with count_requests() as cost:
        assert await site.ask.aio(free) == rows + 1
    assert cost.requests == 1


@pytest.mark.parametrize(("plan", "counted", "commits"), [(Plan.FREE, 3, 1), (Plan.PRO, 2, 2)])
async def test_a_command_runs_again_only_if_its_count_changes(plan, counted, commits):
    client = Local()
    site, rival = Site.on(client), Site.on(Local(client.store))
    await site.change.aio(fill_and_count, people(3))
    client.before_commit = lambda: rival.change.aio(put, 1, User(None, plan))
    client.commits = 0
    assert await site.change.aio(fill_and_count, {9: User(None, Plan.PRO)}) == counted
    assert client.commits == commits


async def test_calls_of_a_batch_count_each_others_rows_with_made_up_keys():
    site = site_of(User, str, index=["plan"]).on(Local())
    calls = [site.change.aio(lambda state: fill_and_count(state, {uuid4().hex: User(None)})) for _ in range(20)]
    assert sorted(await asyncio.gather(*calls)) == [*range(1, 21)]


def test_a_command_makes_more_counts_in_an_index_than_a_commit_has_ranges():
    site, rows = Site.in_memory(), RANGES_MAX + 1
    site.change(fill, people(rows))
    site.change(lambda state: put(state, -1, User(None, age=sum(map(state.users.by("age").count, range(rows))))))
    assert site.ask(lambda state: state.users[-1].age) == rows


@dataclass
class Post:
    author: str
    tag: str
    parent: str | None = None


class Blog(Runs, name="blog"):
    posts: Table[str, Post] = Table(index=["author", "parent", ("author", "tag")])
    likes: Table[tuple[str, int], int]


NAMES, TAGS = [f"n{number}" for number in range(150)], ["x", "y", "z"]


def by(state, *attributes):
    return state.posts.by(*attributes or ["author"])


def computed(state, names):
    keys = [name + "x" for name in names]
    return [by(state, "parent").count(key) for key in keys]


def after_writes(state, names):
    seen = list[object]()
    for name in names:
        state.posts[name], state.likes[name, -1] = Post(name, "new"), 1
        seen += by(state).count(name), [*by(state).find(name, limit=40)]
        seen += state.likes.count(prefix=(name,)), [*state.likes.range(prefix=(name,), limit=2)]
    return seen


LOOPS = {
    "finds": lambda state, names: [[*by(state).find(name)] for name in names],
    "counts": lambda state, names: [(by(state).count(name), state.likes.count(prefix=(name,))) for name in names],
    "second pages": lambda state, names: [len([*state.likes.range(prefix=(name,))]) for name in names],
    "bounds": lambda state, names: [state.likes.count(start=(name, 1), stop=(name, 5)) for name in names],
    "steps": lambda state, _: [state.likes.count(start=("n1", at), stop=("n1", at + 2)) for at in range(0, 300, 2)],
    "merge": lambda state, names: [*merge(*(by(state).find(name, limit=2) for name in names))],
    "product": lambda state, names: [by(state, "author", "tag").count((name, tag)) for name in names for tag in TAGS],
    "pairs": lambda state, _: [by(state, "author", "tag").count((one.author, one.tag)) for one in state.posts.values()],
    "nested": lambda state, names: [by(state, "parent").count(key) for one in names for key, _ in by(state).find(one)],
    "keys within": lambda state, names: [state.posts[row.parent] for one in names for _, row in by(state).find(one)],
    "within keys": lambda state, names: [by(state, "parent").count(state.posts[name].parent) for name in names],
    "computed": computed,
    "after writes": after_writes,
}


def fill_blog(state):
    state.posts.update({name + tag: Post(name, tag, name + "x") for name in NAMES for tag in TAGS[:2]})
    state.posts.update({name: Post("", "", name + "y") for name in NAMES})
    state.likes.update({(name, at): at for name in NAMES[:40] for at in range(34)})
    return [by(state, names).count() for names in ("author", "parent", ("author", "tag"))]


class Busy(Local):
    async def read(self, query, *, timeout_s=None):
        self.store.apply(kv.put("elsewhere", b""))
        return await super().read(query)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("loop", LOOPS)
async def test_a_loop_takes_few_requests_while_the_store_moves_on(loop):
    blog, plain = Blog.on(Busy()), Blog.in_memory()
    await blog.change.aio(fill_blog)
    plain.change(fill_blog)
    for method in [blog.change] if loop == "after writes" else [blog.ask, blog.change]:
        with count_requests() as cost:
            answer = await method.aio(LOOPS[loop], NAMES)
        assert answer == plain.change(LOOPS[loop], NAMES)
        assert cost.requests <= (40 if loop == "after writes" else 14)


@pytest.mark.slow
def test_a_stale_loop_beyond_the_copy_takes_few_requests(monkeypatch):
    asked = []

    def noting(read):
        def noted(client, query, **options):
            asked.append(isinstance(kv.decode_query(query), Fetch))
            return read(client, query, **options)

        return noted

    monkeypatch.setattr(Client, "read_stale", noting(Client.read_stale))
    monkeypatch.setattr(fetching_source, "read_nearest", noting(fetching_source.read_nearest))
    with Servers(1) as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        for loop in ("finds", "counts", "second pages", "merge", "nested"):
            blog = Blog.on(client, loop.replace(" ", "-"))
            blog.change(fill_blog)
            answer = blog.ask(LOOPS[loop], NAMES)
            asked.clear()
            assert blog.ask.stale(LOOPS[loop], NAMES).answer == answer
            assert 0 < sum(asked) <= 14


def test_a_long_loop_is_not_restarted_for_each_request():
    blog = Blog.in_memory()
    with count_requests() as cost:
        assert (
            blog.ask(
                lambda state, names: sum(state.likes.count(prefix=(one,)) for one in names), [*map(str, range(5_000))]
            )
            == 0
        )
    assert cost.runs <= 5 < cost.requests <= 9


@pytest.mark.parametrize("order", [reversed, sorted, lambda names: islice(names, 0, None, 7)])
def test_a_loop_takes_few_requests_in_whatever_order_it_goes_through_its_list(order):
    def count_likes(state, names):
        return sum(state.likes.count(prefix=(name,)) for name in order(names))

    names = [str(number) for number in Random(1).sample(range(700), 700)]
    with count_requests() as cost:
        assert Blog.in_memory().ask(count_likes, names) == 0
    assert cost.requests <= 14


def test_a_loop_that_jumps_about_in_a_long_list_prefetches_ever_more_though_its_first_passes_miss():
    def count_likes(state, names):
        return sum(state.likes.count(prefix=(name,)) for name in sorted(names))

    names = [str(number) for number in Random(1).sample(range(1_500), 1_500)]
    with count_requests() as cost:
        assert Blog.in_memory().ask(count_likes, names) == 0
    assert cost.requests <= 20


def test_a_value_that_a_loop_passes_over_fails_no_fetch():
    blog, names = Blog.in_memory(), ["a", "b", "\ud800!", "x" * 3_000, 77, "c"]
    with count_requests():
        assert not blog.ask(lambda state: sum(state.likes.count(prefix=(one,)) for one in names if len(str(one)) == 1))


@pytest.mark.slow
def test_reads_after_writes_take_a_linear_number_of_steps():
    def steps(size):
        calls, before = count(), sys.getprofile()
        sys.setprofile(lambda *_: next(calls))
        try:
            Blog.in_memory().change(after_writes, [*map(str, range(size))])
        finally:
            sys.setprofile(before)
        return next(calls)

    assert steps(200) < 4.5 * steps(50)


async def test_a_slow_call_blames_other_calls_only_if_one_has_won(monkeypatch, caplog):
    client = Local()
    site, rival = Site.on(client), OldSite.on(Local(client.store))
    await rival.change.aio(fill, people(3))
    monkeypatch.setattr(costs, "perf_counter", count(step=1_000).__next__)
    monkeypatch.setattr(costs, "_warned", {})
    for key in (7, 1):  # The first commit lacks its index. The second takes its row to be new.
        with count_requests() as cost:
            await site.change.aio(put, key, User(uuid4().hex if key == 7 else None))
        assert cost.commits > 1 or key == 7
    assert "keep changing" not in caplog.text

    await site.ask.aio(free)
    client.before_commit = lambda: rival.change.aio(put, 8, User(None))
    await site.change.aio(lambda state: put(state, 9, User(None, age=free(state))))
    assert "keep changing what it reads in site.users" in caplog.text
