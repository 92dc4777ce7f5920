"""Bookmarks keep their promises beside simulated servers that lag, are cut off, and lose answers."""

import asyncio
import sys
from contextvars import Context, copy_context
from multiprocessing import get_context
from random import Random

import pytest

from quorate import Bookmark, change_rows, run_command, run_query
from quorate.bookmarks import parse
from quorate.replicated.calls.call import Invocation
from quorate.testing import MemoryClient
from storage.levels import LEVEL
from tests.serializability.simulated import LAGS, FlakyClient, LoggedStore, TimedClient, simulate
from tests.serializability.visitors import Board, Checker, without_comparison
from transport.client.frames import of_cluster
from transport.protocol import LINEARIZABLE

PATHS = {False: {"single fetch", "shared", "long"}, True: {"single fetch", "direct"}}


def check(seed, is_direct):
    async def visit():
        store = LoggedStore(LEVEL)
        await Board.on(TimedClient(store, checker.rng, 0)).write.aio(0)
        clients = [TimedClient(store, checker.rng, 0.04, lag) for lag in LAGS[:3]]
        for client in clients:
            client._calls.origin = of_cluster("ours")
            client._servers.followers = [client._own_reads.address]
        for _ in range(6):
            await checker.run([(Board.on(client), False) for client in clients], 2)

    checker = Checker(Random(seed))
    simulate(visit(), seed, is_direct=is_direct)
    return checker


@pytest.mark.slow
@pytest.mark.parametrize("is_direct", PATHS)
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 10), marks=pytest.mark.long)], ids=str)
def test_no_visitor_goes_back(seeds, is_direct):
    checkers = [check(seed, is_direct) for seed in seeds]
    assert not [broken for checker in checkers for broken in checker.broken]
    assert {path for checker in checkers for path, _ in checker.local_reads} >= PATHS[is_direct]
    assert any(checker.unknown_outcomes for checker in checkers)


@pytest.mark.slow
@pytest.mark.parametrize("is_direct", PATHS)
def test_the_checker_fails_on_each_path_without_the_comparison_of_revisions(monkeypatch, is_direct):
    monkeypatch.setattr(Invocation, "may_read_at", without_comparison)
    unbroken = set(PATHS[is_direct])
    # Which path a query takes depends on what earlier tests have taught its method, so one seed may miss a path.
    for seed in range(20):
        unbroken -= {path for path, _ in check(seed, is_direct).broken}
        if not unbroken:
            break
    assert not unbroken


@pytest.fixture
async def behind():
    """A board at version 2, and a bookmark at version 1. The local server catches up only for a linearizable read."""

    async def read(query, consistency):
        if consistency == LINEARIZABLE:
            for _, command in store.log[len(local.log) :]:
                local.apply(command)
        return local.read(query)

    store, local = LoggedStore(LEVEL), LoggedStore(LEVEL)
    client, other = FlakyClient(store, Random(0), 0, 0), Board.on(FlakyClient(store, Random(0), 0))
    client._calls.origin, client.replica.read = of_cluster("ours"), read
    board = Board.on(client)
    await other.write.aio(1)
    with Bookmark() as seen:
        await version(board)
    await other.write.aio(2)
    await run_command.aio(other, lambda board: board.versions.set("the last row", 2))
    with seen:
        assert await version(board) == 1
    return board, str(seen)


def version(board):
    return run_query.aio(board, lambda board: board.versions["first"])


async def test_an_inner_block_without_a_text_sees_the_latest_state_and_moves_the_outer_bookmark(behind):
    board, text = behind
    with Bookmark(text) as outer:
        with Bookmark() as inner:
            assert await version(board) == 2
        assert str(outer) == str(inner) != text


async def test_an_inner_block_with_an_old_text_sees_the_outer_blocks_write(behind):
    board, text = behind
    with Bookmark(text):
        await board.write.aio(3)
        with Bookmark(text):
            assert await version(board) == 3


def inside(bookmark):
    with bookmark:
        yield


async def test_queries_are_plain_after_blocks_have_ended_out_of_order(behind):
    board, text = behind
    with Bookmark(text):
        next(generator := inside(Bookmark(text)))
    generator.close()
    assert await version(board) == 2


async def test_queries_are_plain_after_a_block_has_ended_in_another_context(behind):
    board, text = behind
    next(generator := inside(Bookmark(text)))
    Context().run(generator.close)
    assert await version(board) == 2


async def test_a_block_that_did_not_reach_its_view_loses_no_write(behind):
    """FastAPI runs each half of a blocking dependency in its own copy of the context."""
    board, text = behind
    dependency = inside(seen := Bookmark(text))
    copy_context().run(next, dependency)
    await board.write.aio(3)
    copy_context().run(dependency.close)
    with Bookmark(str(seen)):
        assert await version(board) == 3


async def test_queries_are_plain_in_a_process_that_was_forked_inside_a_block(behind):
    board, text = behind
    child = get_context("fork").Process(target=lambda: sys.exit(10 + asyncio.run(version(board))), daemon=True)
    with Bookmark(text):
        child.start()
    child.join()
    assert child.exitcode == 10 + 2


def test_a_memory_client_moves_a_bookmark():
    with MemoryClient() as client:
        board = Board.on(client)
        with Bookmark("another.99") as first:
            board.write(1)
        with Bookmark(str(first)) as second:
            assert board.write() == 2
            assert board.one()[0] == {2}
    assert ("memory", 0) < parse(str(first)) < parse(str(second)) < ("memory", 99)


async def test_change_rows_reaches_the_rows_that_the_local_server_lacks(behind):
    board, text = behind
    with Bookmark(text):
        await change_rows.aio(board, Board.versions, lambda board, key, _: board.versions.set(key, 7), name="seven")
    assert await run_query.aio(board, lambda board: {*board.versions.values()}) == {7}
