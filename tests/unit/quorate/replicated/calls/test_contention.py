"""Processes that change the same rows all get on, and none waits for long. All times are virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from quorate import Conflict, run_command
from quorate.replicated.calls import contention
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import OffsetPage
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import (
    HOP_S,
    ROW_A,
    Bank,
    Method,
    Process,
    World,
    bump,
    now,
    pause_in_reservation,
    value_of_a,
)


async def contend(
    world: World, methods: Sequence[Method], seconds: float, pause_s: float = 0
) -> tuple[float, float, list[int]]:
    """Repeat each method in a process; returns their rate beside a lone one's, the slowest call, and the counts."""
    processes, began = world.processes(len(methods)), now()
    await asyncio.gather(
        *(one.repeat(method, seconds, pause_s) for one, method in zip(processes, methods, strict=True))
    )
    counts = [len(one.took_s) for one in processes]
    return sum(counts) * 4 * HOP_S / (now() - began), max(max(one.took_s) for one in processes), counts


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("rows", "seconds", "least_rate", "longest_s"),
    [("aa", 1, 0.85, 0.12), ("a" * 8, 0.75, 0.75, 0.3), ("az" * 4, 0.75, 1.5, 0.25), ("a" * 32, 2, 0.5, 0.75)],
    ids=["2", "8", "two rows", "32"],
)
@story
async def test_busy_processes_share_a_row_evenly(
    rows: str, seconds: float, least_rate: float, longest_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Together they are nearly as fast as one alone, and few commits lose."""
    world = World(monkeypatch, seed=1)
    rate, slowest_s, counts = await contend(world, [*map(bump, rows)], seconds)
    assert rate > least_rate
    assert slowest_s < longest_s
    assert max(counts) <= 3 * min(counts)
    assert world.commits < 2 * sum(counts)
    assert value_of_a(world) == sum(counts[:: len({*rows})])


@story
async def test_a_slow_start_does_not_lengthen_later_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Processes that start together keep their host busy, so their first commits say little about later ones."""
    world = World(monkeypatch, 1)
    processes = world.processes(8)
    world.hop_s = 6 * HOP_S
    await asyncio.gather(*(one.repeat(bump("a"), 0.1) for one in processes))
    await asyncio.sleep(0.02)
    world.hop_s = HOP_S
    for one in processes:
        one.took_s.clear()
    await asyncio.gather(*(one.repeat(bump("a"), 0.5) for one in processes))
    assert max(max(one.took_s) for one in processes) < 0.35


@story
async def test_a_busy_moment_does_not_lengthen_later_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commits take three times as long for a while."""
    world, loop = World(monkeypatch, 1), asyncio.get_running_loop()
    loop.call_later(0.5, setattr, world, "hop_s", 3 * HOP_S)
    loop.call_later(1.5, setattr, world, "hop_s", HOP_S)
    _, slowest_s, _ = await contend(world, [bump("a")] * 8, 2)
    assert slowest_s < 0.35


@story
async def test_a_queue_drains_quickly_once_its_processes_are_done(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each makes one last call, and nobody needs the time that was left for its run."""
    world, late_s = World(monkeypatch, 1), []
    for _ in range(4):
        end = now() + 0.5
        await contend(world, [bump("a")] * 8, 0.5)
        late_s.append(now() - end)
    assert sum(late_s) / len(late_s) < 0.115


@pytest.mark.slow_after(1)
@story
async def test_single_calls_do_not_wait_for_runs_that_never_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """Web workers call now and then, and together more often than the row allows."""
    rate, slowest_s, _ = await contend(World(monkeypatch, 1), [bump("a")] * 16, 1, pause_s=0.05)
    assert rate > 0.5
    assert slowest_s < 0.25


@story
async def test_a_slow_method_gets_its_share_among_quick_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes as long as twenty commits."""
    rate, slowest_s, counts = await contend(World(monkeypatch, 1), [bump("a", 0.1), *[bump("a")] * 7], 1.5)
    assert counts[0] >= 4
    assert rate > 0.5
    assert slowest_s < 0.6


@story
async def test_consumers_share_the_head_of_a_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    """The item that a slow consumer has lost is gone, so its reservation has to move on to the next."""
    world = World(monkeypatch, 1)
    await world.processes(1)[0].call(lambda bank: bank.add_jobs.aio(400))
    rate, slowest_s, _ = await contend(
        world, [lambda bank: bank.take.aio(0.02), *[lambda bank: bank.take.aio()] * 7], 1
    )
    assert rate > 0.45
    assert slowest_s < 0.45


@story
async def test_a_call_that_reads_many_busy_rows_does_not_starve(monkeypatch: pytest.MonkeyPatch) -> None:
    """It loses on other rows each time."""
    world = World(monkeypatch, 1)
    names = "".join(map(chr, range(0x4E00, 0x4E00 + 1_000)))
    auditor, *writers = world.processes(4)
    busy = [one.repeat(lambda bank: bank.bump.aio(world.rng.choice(names)), 0.3) for one in writers]
    await asyncio.gather(auditor.call(lambda bank: bank.audit.aio(names, 0.005)), *busy)
    assert auditor.took_s[-1] < 0.06


@story
async def test_processes_that_alternate_lose_no_commit_to_their_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    """After the first losses each fetches the row before it commits."""
    world = World(monkeypatch, 1)
    processes = world.processes(2)
    await asyncio.gather(*(one.repeat(bump("a"), 0.2) for one in processes))
    before = world.commits
    for one in processes * 20:
        await one.call(bump("a"))
    assert world.commits - before <= 42


@story
async def test_a_call_waits_for_a_paused_process_only_until_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the row. The row between the contested ones is free, and the others are once the hold is over."""
    world = World(monkeypatch, 1)
    await pause_in_reservation(world, bump("az", 4), bump("az"))
    hasty, patient = Process(world, timeout_s=2), Process(world, timeout_s=30)
    await hasty.call(bump("m"))
    with pytest.raises(Conflict, match=r"reserving bank\.accounts,.*nothing was written") as caught:
        await hasty.call(bump("a"))
    assert caught.value.key == ROW_A
    assert hasty.took_s == [pytest.approx(0, abs=0.02), pytest.approx(1.9, abs=0.12)]
    assert world.reads + world.commits < 200
    await patient.call(bump("a"))
    assert value_of_a(world) == 2


@story
async def test_a_blocked_call_that_reads_nothing_names_the_row_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has no reservation of its own to tell it."""
    world = World(monkeypatch, 1)
    await pause_in_reservation(world, lambda bank: bank.reset_visits.aio(4), lambda bank: bank.count_visit.aio())
    with pytest.raises(Conflict, match=r"reserving bank\.visits"):
        await Process(world, timeout_s=1).call(lambda bank: bank.count_visit.aio())


@story
async def test_each_call_of_a_batch_names_its_own_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two processes are paused. One has reserved a row that a call reads, the other a counter that a call adds to."""
    world = World(monkeypatch, 1)
    await asyncio.gather(
        pause_in_reservation(world, bump("a", 4), bump("a")),
        pause_in_reservation(world, lambda bank: bank.reset_visits.aio(4), lambda bank: bank.count_visit.aio()),
    )
    process = Process(world, timeout_s=1)
    calls = process.call(bump("a")), process.call(lambda bank: bank.count_visit.aio())
    first, second = await asyncio.gather(*calls, return_exceptions=True)
    assert (first.key, second.key) == (ROW_A, "replicated/bank/default/visits")


@story
async def test_a_call_does_not_wait_for_the_row_of_another_in_its_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their commit is blocked as a whole."""
    world = World(monkeypatch, 1)
    await pause_in_reservation(world, bump("a", 4), bump("a"))
    process = Process(world, timeout_s=2)
    ends = await asyncio.gather(process.call(bump("a")), process.call(bump("m")), return_exceptions=True)
    assert [*map(type, ends)] == [Conflict, type(None)]
    assert process.took_s[0] < 0.05


@story
async def test_a_slow_call_may_wait_for_its_whole_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its own running does not count."""
    world = World(monkeypatch, 1)
    slow = Process(world, timeout_s=0.5)
    await asyncio.gather(slow.call(bump("a", 0.6)), *(one.repeat(bump("a"), 1) for one in world.processes(3)))
    assert slow.took_s[0] > 1.2


@story
async def test_a_call_that_keeps_losing_names_the_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plain puts respect no reservation. They change only the second of its rows."""
    world = World(monkeypatch, 1)
    call = asyncio.create_task(Process(world, timeout_s=0.1).call(bump("Aaz")))
    while not call.done():
        world.store.apply(kv.put(ROW_A, b"1"))
        await asyncio.sleep(0.002)
    with pytest.raises(Conflict, match=r"changing (or reserving )?bank\.accounts.*nothing was written") as caught:
        await call
    assert caught.value.key == ROW_A


def bump_in(own: str, instances: str, work_s: float = 0) -> Method:
    """A call to one instance that reads and writes the row a of the instance of each letter."""
    return lambda bank: Bank.on(bank, own).bump_in.aio([*instances], work_s)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "methods",
    [
        [bump_in("x", "y", 0.05), *[bump_in("y", "y")] * 3],
        [bump_in("y", "y", 0.05), *[bump_in("x", "y")] * 3],
        [bump_in("x", "xy", 0.05), *[bump_in("x", "x"), bump_in("y", "y")] * 2],
        [bump_in("x", "xy", 0.05), bump_in("y", "yz", 0.05), bump_in("z", "zx"), bump_in("y", "yx"), bump_in("z", "z")],
    ],
    ids=["among another's callers", "among callers from another", "two busy instances", "a ring"],
)
@story
async def test_a_slow_method_gets_its_share_across_instances(
    methods: list[Method], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each instance keeps the reservations of its own rows, whichever instance was called."""
    _, slowest_s, counts = await contend(World(monkeypatch, 1), methods, 1.5)
    assert slowest_s < 0.8
    assert min(counts) >= 3


@story
async def test_a_loser_polls_the_page_at_its_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    """That is the page which its next run needs, so the poll saves that run a fetch."""
    polled, fetch_of = list[object](), vars(contention)["fetch_of"]
    monkeypatch.setattr(contention, "fetch_of", lambda asked, at: polled.extend(asked) or fetch_of(asked, at))

    def bump_last_but_one(bank: Bank) -> None:
        for name, value in bank.accounts.range(reverse=True, offset=1, limit=1):
            bank.accounts[name] = value + 1

    world = World(monkeypatch, seed=1)
    await world.processes(1)[0].call(bump("az"))
    _, _, counts = await contend(world, [lambda bank: run_command.aio(bank, bump_last_but_one)] * 4, 0.3)

    assert any(type(request) is OffsetPage for request in polled)
    assert value_of_a(world) == 1 + sum(counts)
