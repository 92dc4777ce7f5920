"""Bookmarks beside real servers: what a query costs, and what visitors see during faults."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import Context, copy_context
from random import Random

import pytest

from quorate import Bookmark, OutcomeUnknown, Refused, SyncClient, run_query
from quorate.bookmarks import BOOKMARK_SCOPE, UNSCOPED_WRITES, BookmarkedCall, parse
from quorate.internals import has_local_server, has_local_socket
from quorate.replicated.calls import read_cache
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.links import LocalLink, LoopLink
from quorate.replicated.own_writes import LAST_WRITE
from quorate.web import WSGIBookmarks
from tests.cluster.harness import generate, lose, recover
from tests.serializability.repeat_visitors import RepeatChecker, Wall
from tests.serializability.visitors import Board, Checker, without_comparison
from tests.support.fetches import record_fetches
from tests.support.slow_links import SLOW_LINKS, slow_down
from tests.support.waiting import DEADLINE_S, wait_until
from transport.client import own_server
from transport.protocol import LINEARIZABLE, LOCAL

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PATHS = {
    ("single fetch", True),
    ("direct", True),
    ("shared", True),
    ("long", True),
    ("single fetch", False),
    ("shared", False),
    ("long", False),
}
"""Each path of a query, with whether the call blocks."""
RESTORED, RECOVERED = 1_000_000, 2_000_000


@contextmanager
def beside(server, **options):
    with SyncClient(server.address, **{"timeout_s": DEADLINE_S} | options) as client:
        wait_until("the client knows its own server", lambda: has_local_socket(client) and has_local_server(client))
        yield client


@pytest.fixture
def client(shared):
    with beside(shared.followers()[0]) as client:
        Board.on(client).write(1)
        yield client


@pytest.fixture
def cost(monkeypatch):
    """Makes a call, and returns the consistencies of its fetches."""
    fetches = record_fetches(monkeypatch.setattr)
    monkeypatch.setattr(read_cache, "FRESH_S", 0)  # Otherwise, the time would decide whether a query asks.

    def cost_of(call):
        fetches.clear()
        call()
        return [*fetches]

    return cost_of


def reached(cost, read):
    """Return the text of a bookmark that the local server has reached."""
    with Bookmark() as seen:
        wait_until("a query is local", lambda: cost(read) == [LOCAL])
    return str(seen)


@pytest.mark.parametrize("way", ["blocking", "aio", "run_query"])
def test_a_bad_text_costs_one_ordinary_read(cost, client, way):
    board = Board.on(client)
    read = {
        "blocking": board.one,
        "aio": lambda: asyncio.run(board.one.aio()),
        "run_query": lambda: run_query(board, lambda board: board.versions["first"]),
    }[way]
    ours, _ = parse(reached(cost, read))
    malformed = [None, "", "nonsense", b"\xff", 7, "\udc80.1", f"{ours}.-1", f"{ours}.1\n", f"{ours}.\u0661"]
    for text in [*malformed, f"{ours}.{'9' * 100_000}", f"{ours}.{'9' * 19}", "another.1"]:
        with Bookmark(text) as seen:
            assert cost(read) in ([LINEARIZABLE], [LOCAL, LINEARIZABLE])
        with Bookmark(str(seen)):
            reached(cost, read)
    assert cost(read) == [LINEARIZABLE]


def ask_by(way, method):
    return method if way == "blocking" else lambda: asyncio.run(method.aio())


@pytest.mark.parametrize("way", ["blocking", "aio"])
def test_a_repeated_query_stays_in_its_process_until_the_client_writes(cost, client, monkeypatch, way):
    board = Board.on(client)
    read = ask_by(way, board.one)
    text = reached(cost, read)
    monkeypatch.setattr(read_cache, "FRESH_S", DEADLINE_S)
    with Bookmark(text):
        assert [cost(read), cost(read)] == [[LOCAL], []]
    assert cost(read) == [LINEARIZABLE]
    board.write(7)
    with Bookmark(text):
        wait_until("the write is seen", lambda: read()[0] == {7}, DEADLINE_S / 2)


@pytest.mark.parametrize("way", ["blocking", "aio"])
def test_a_host_that_is_cut_off_stops_answering_from_what_is_kept(cluster, way):
    server = cluster.form(3).followers()[0]
    write(leader := cluster.leader(), 1)
    with beside(server) as client, Bookmark():
        read = ask_by(way, Board.on(client).one)
        assert [read()[0] for _ in range(5)] == [{1}] * 5
        cluster.isolate(server)
        Context().run(write, leader, 2)
        wait_until("the leader answers instead", lambda: read()[0] == {2})


async def test_a_task_that_is_cancelled_leaves_its_answer_to_no_other_query(client, monkeypatch):
    monkeypatch.setattr(read_cache, "FRESH_S", 0)
    board, other = Board.on(client), Board.on(client, "other")
    await other.write.aio(5)
    with Bookmark():
        for steps in range(40):
            await board.write.aio(1)
            task = asyncio.create_task(board.one.aio())
            for _ in range(steps % 4):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert (await other.one.aio())[0] == {5}


@pytest.mark.parametrize("way", ["blocking", "aio"])
def test_the_client_of_a_single_server_keeps_answers_too(cost, cluster, monkeypatch, way):
    with SyncClient(cluster.form(1).leader().address, timeout_s=DEADLINE_S) as client, Bookmark():
        monkeypatch.setattr(read_cache, "FRESH_S", DEADLINE_S)
        Board.on(client).write(1)
        wait_until("a query makes no request", lambda: not cost(ask_by(way, Board.on(client).one)))


@pytest.mark.long
@pytest.mark.parametrize("way", ["blocking", "aio"])
def test_a_limited_key_reads_locally_at_a_server_of_the_previous_release(cost, cluster, previous, tmp_path, way):
    cluster.program, cluster.key = previous, generate(tmp_path / "key")
    key = generate(tmp_path / "limited", "--client-of", str(cluster.key), "--role", "write", "--prefix", "replicated/")
    with beside(cluster.form(3).followers()[0], key=key) as client:
        Board.on(client).write(1)
        with Bookmark(reached(cost, read := ask_by(way, Board.on(client).one))):
            assert read()[0] == {1}


def test_a_thread_uses_a_bookmark_only_if_it_is_given_one(cost, client):
    def enter_and_write():
        with seen:
            board.write()

    board = Board.on(client)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(board.one).result()  # In some builds of Python, a new thread inherits the context.
        with Bookmark(text := reached(cost, board.one)) as seen:
            assert pool.submit(cost, board.one).result() == [LINEARIZABLE]
            assert pool.submit(copy_context().run, cost, board.one).result() == [LOCAL]
            pool.submit(enter_and_write).result()
            assert parse(str(seen)) > parse(text)
            assert board.one()[0] == {2}
            wait_until("this thread's block still reads locally", lambda: cost(board.one) == [LOCAL])
            outliving = copy_context()
        assert pool.submit(outliving.run, cost, board.one).result() == [LINEARIZABLE]


@pytest.mark.parametrize("then_reads", [False, True])
def test_a_visitor_sees_what_the_view_has_written_through_a_thread_pool(cost, client, monkeypatch, then_reads):
    def view(_environ, start_response):
        with ThreadPoolExecutor(1) as pool:
            written.append(pool.submit(Context().run, write).result())
        if then_reads:
            assert BookmarkedCall(BOOKMARK_SCOPE.get(), cluster, may_lag=True).at_least == written[0]
        start_response("200 OK", [])
        return []

    def write():
        board.write()
        return LAST_WRITE.get()

    monkeypatch.setattr(UNSCOPED_WRITES, "are_wanted", False)  # Even the first request of a process covers them.
    board, written, headers = Board.on(client), [], []
    cluster, _ = parse(text := reached(cost, board.one))
    WSGIBookmarks(view)(
        {"HTTP_COOKIE": f"quorate={text}~", "REQUEST_METHOD": "POST"}, lambda _, given: headers.extend(given)
    )

    assert [value.split(";")[0].split("=")[1].rstrip("~") for _, value in headers] == [f"{cluster}.{written[0]}"] * 2


def test_a_process_without_requests_does_not_pay_for_noting_its_writes(client, monkeypatch):
    monkeypatch.setattr(UNSCOPED_WRITES, "are_wanted", False)
    monkeypatch.setattr(UNSCOPED_WRITES, "latest", {})
    Board.on(client).write()
    assert not UNSCOPED_WRITES.latest


def test_the_first_query_after_taking_a_lock_is_linearizable(cost, client):
    board = Board.on(client)
    with Bookmark(reached(cost, board.one)), client.lock("door"):
        assert cost(board.one) == [LINEARIZABLE]


def test_a_limited_key_reads_locally_and_gains_no_right(cost, cluster, tmp_path, monkeypatch):
    cluster.key = generate(tmp_path / "key")
    rights = "--role", "read", "--prefix", "replicated/board/default/"
    key = generate(tmp_path / "reader", "--client-of", str(cluster.key), *rights)
    server = cluster.form(3).followers()[0]
    with beside(server, key=cluster.key) as owner, beside(server, key=key) as reader:
        Board.on(owner).write(1)
        Board.on(owner, "secret").write(2)
        with Bookmark(reached(cost, Board.on(reader).one)):
            monkeypatch.setattr(read_cache, "FRESH_S", DEADLINE_S)
            assert Board.on(reader).one()[0] == {1}
            wait_until("its answers are kept", lambda: not cost(Board.on(reader).one))
            with pytest.raises(Refused):
                Board.on(reader, "secret").one()


@contextmanager
def replicas_on(servers, kind=Board):
    """Each host has threads with the local socket, threads without it, which share batches, and tasks."""
    with ExitStack() as stack:
        replicas = []
        for server in servers:
            near, far = (stack.enter_context(beside(server, timeout_s=3)) for _ in range(2))
            far._thread().has_local_socket = lambda: False
            replicas += [(kind.on(near), True), (kind.on(far), True), (kind.on(near), False)]
        yield replicas


def lose_answers(patch, link, rng):
    async def propose(self, command):
        result = await original(self, command)
        if rng.random() < 0.2:
            raise OutcomeUnknown("the answer was lost")
        return result

    original = link.propose
    patch.setattr(link, "propose", propose)


def write(server, version, kind=Board):
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        wait_until("the version is written", lambda: kind.on(client).write(version))


def lag(cluster, rng):
    slow_down(cluster.servers, {(cluster.leader(), rng.choice(cluster.followers())): 0.06})


def visit_until(what, checker, replicas, holds):
    wait_until(what, lambda: asyncio.run(checker.run(replicas, 3)) or checker.broken or holds())
    assert not checker.broken, f"a promise was broken: {checker.broken}"


def visit_during(fault, checker, replicas):
    with ThreadPoolExecutor(1) as pool:
        happening = pool.submit(fault)
        visit_until("the fault has happened", checker, replicas, happening.done)
        happening.result()
    enough = checker.answers + 50
    visit_until("visitors are served", checker, replicas, lambda: checker.answers > enough)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_no_visitor_goes_back_during_faults(cluster, tmp_path, monkeypatch, seed):
    def restore():
        assert cluster.leader().cli("restore", backup, "--replace", "--force").code == 0

    def elect():
        (leader := cluster.leader()).kill()
        cluster.leader()
        leader.start()
        cluster.agree()

    def cut_leader_off():
        others = cluster.followers()
        cluster.isolate(cluster.leader())
        cluster.leader(others)

    cluster.program, rng, checker, backup = SLOW_LINKS, Random(seed), Checker(Random(seed)), str(tmp_path / "backup")
    first = cluster.form(3).leader()
    write(first, RESTORED)  # The backup has a high version, so that versions also rise across the restore.
    assert first.cli("backup", backup).code == 0
    write(first, 1)
    monkeypatch.setattr(own_server, "PATIENCE_S", 0.3)  # Otherwise, clients would avoid the server that lags.
    for link in LocalLink, LoopLink:
        lose_answers(monkeypatch, link, Random(seed))
    with replicas_on(cluster.servers) as replicas:
        lag(cluster, rng)
        visit_until("each path has read locally", checker, replicas, lambda: checker.local_reads.keys() >= PATHS)
        visit_until("an outcome is unknown", checker, replicas, lambda: checker.unknown_outcomes)
        faults = [restore, elect, cut_leader_off]
        for fault in rng.sample(faults, len(faults)):
            visit_during(fault, checker, replicas)
            cluster.heal()
            cluster.agree()
            lag(cluster, rng)
        assert checker.latest >= RESTORED
        survivor = rng.choice(cluster.followers())
        visit_during(lambda: cluster.isolate(survivor), checker, replicas)

    # The survivor lacks the last writes, so the visitors now carry bookmarks of a history that is lost.
    lose(*(lost := [server for server in cluster.servers if server is not survivor]))
    cluster.heal()
    assert recover(survivor.address).code == 0
    for index in range(len(lost)):
        cluster.add(join=survivor, index=3 + index).start()
    cluster.agree()
    with replicas_on(cluster.running) as replicas:
        lag(cluster, rng)
        write(survivor, RECOVERED)
        for visitor in checker.visitors:
            visitor.version = RECOVERED
        checker.local_reads.clear()
        visit_until("reads are local again", checker, replicas, lambda: checker.local_reads)
    assert {parse(visitor.text)[0] for visitor in checker.visitors} - {""} == {survivor.status()["cluster_id"]}


@pytest.mark.long
def test_the_checker_fails_without_the_comparison_of_revisions(cluster, monkeypatch):
    monkeypatch.setattr(Invocation, "may_read_at", without_comparison)
    cluster.program = SLOW_LINKS
    write(cluster.form(3).leader(), 1)
    lag(cluster, Random(0))
    with replicas_on(cluster.servers) as replicas, pytest.raises(AssertionError, match="a promise was broken"):
        visit_until("a visitor goes back", Checker(Random(0)), replicas, lambda: False)


@pytest.fixture
def repeating(monkeypatch):
    """A checker whose clients use their read caches for a long time, on which no promise of order may depend."""
    monkeypatch.setattr(read_cache, "FRESH_S", 0.2)
    return RepeatChecker(Random(0), monkeypatch)


@pytest.mark.long
def test_kept_answers_break_no_promise_during_faults(cluster, tmp_path, repeating):
    def restore():
        assert cluster.leader().cli("restore", backup, "--replace", "--force").code == 0

    def kill(server):
        server.kill()
        cluster.leader()
        server.start()
        cluster.agree()

    def cut_off(server):
        others = [other for other in cluster.servers if other is not server]
        cluster.isolate(server)
        cluster.leader(others)

    def has_tried_everything():
        return len(+repeating.hits) == 6 and len(repeating.vanished) == 2

    write(first := cluster.form(3).leader(), RESTORED, Wall)
    assert first.cli("backup", backup := str(tmp_path / "backup")).code == 0
    write(first, 1, Wall)
    with replicas_on(cluster.servers, Wall) as replicas:
        visit_until("each query was answered from what is kept", repeating, replicas, has_tried_everything)
        for fault in (
            lambda: kill(cluster.leader()),
            lambda: cut_off(cluster.followers()[0]),
            restore,
            lambda: kill(cluster.followers()[0]),
            lambda: cut_off(cluster.leader()),
        ):
            visit_during(fault, repeating, replicas)
            cluster.heal()
            cluster.agree()
        repeating.hits.clear()
        repeating.vanished.clear()
        visit_until("answers are kept again", repeating, replicas, has_tried_everything)
    assert repeating.latest >= RESTORED


@pytest.mark.long
@pytest.mark.parametrize("overlooked", [b"/version", b"/notes/", b"/heap/"])
def test_the_checker_fails_if_clients_overlook_changes(cluster, monkeypatch, repeating, overlooked):
    def move_on(shelf, changed, revision):
        original(shelf, [key for key in changed if overlooked not in key], revision)

    original = read_cache.CacheGeneration.move_on
    monkeypatch.setattr(read_cache.CacheGeneration, "move_on", move_on)
    monkeypatch.setattr("tests.serializability.repeat_visitors.HEAP_ROWS", 100)  # The server can list so few changes.
    write(cluster.form(3).leader(), 1, Wall)
    with replicas_on(cluster.servers, Wall) as replicas, pytest.raises(AssertionError, match="a promise was broken"):
        visit_until("a visitor goes back", repeating, replicas, lambda: False)
