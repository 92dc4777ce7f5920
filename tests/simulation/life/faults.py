"""What may happen to a service.  Each fault is a coroutine, which returns when the fault has ended."""

import asyncio
from contextlib import contextmanager
from itertools import product
from math import inf

from storage.backup.target import PATIENCE_S
from tests.simulation.invariants import Invariant, violated
from tests.simulation.life.bucket import Fate
from tests.simulation.life.judge import STAGING
from tests.simulation.life.service import has_data, is_ready, leads, until

ROLLOUT_S = 40.0
"""A rollout waits so long for a new replica to be ready, and then goes back."""
DESPITE_OUTAGE_S = 30.0
WATCH_S = 10.0
LONG_ABSENCES_S = (130.0, 130.0, 400.0)
"""Each is several times as long as any wait of the profile."""

FAULTS = []


def _fault(steps):
    """steps: how many the recovery from it takes, and a few to spare."""

    def add(fault):
        fault.steps = steps
        FAULTS.append(fault)
        return fault

    return add


def _a_majority(life):
    return life.rng.sample(life.app.replicas, len(life.app.replicas) // 2 + 1)


# --- disks are lost ---


def _lose(life, hosts):
    for host in [*hosts]:
        life.app.destroy(host)
    life.app.fill()


@_fault(steps=24)
async def all_are_lost(life):
    _lose(life, life.app.replicas)


@_fault(steps=24)
async def a_majority_is_lost(life):
    _lose(life, _a_majority(life))


@_fault(steps=26)
async def a_majority_is_lost_before_it_ships(life):
    hosts = [host for host in life.app.replicas if host.reaches_bucket]
    for host in hosts:
        host.reaches_bucket = False
    await asyncio.sleep(life.rng.uniform(2.0, 6.0))
    _lose(life, _a_majority(life))
    for host in hosts:
        host.reaches_bucket = True


@_fault(steps=12)
async def the_leader_is_lost(life):
    """Or else a server with data, such as the last survivor."""
    _lose(life, [max(life.app.replicas, key=lambda host: (leads(host), has_data(host)))])


@_fault(steps=30)
async def a_survivor_is_hidden(life):
    """It reaches only the bucket, and may have missed the last writes.  The platform replaces all."""
    survivor, *others = life.rng.sample(life.app.replicas, len(life.app.replicas))
    survivor.island = len(life.hosts)
    await asyncio.sleep(life.rng.choice((0.0, 3.0)))
    life.app.give_up(survivor)
    _lose(life, others)
    await asyncio.sleep(life.rng.uniform(10.0, 25.0))
    survivor.island = 0
    if survivor in life.app.strays:
        survivor.listed_until = inf


# --- the platform's ordinary work ---


@_fault(steps=28)
async def all_stop_and_are_replaced(life):
    await life.app.retire([*life.app.replicas])


@_fault(steps=20)
async def all_stop_and_return(life):
    hosts = [*life.app.replicas]
    life.app.held_down.update(hosts)
    await life.app.stop(hosts)
    await _return(life, hosts)


@_fault(steps=10)
async def all_crash_and_return(life):
    hosts = [*life.app.replicas]
    life.app.held_down.update(hosts)
    for host in hosts:
        if host.process:
            host.process.kill()
    await _return(life, hosts)


@_fault(steps=16)
async def a_majority_restarts_slowly(life):
    """For longer than the ownership lease lasts.  Its hosts refuse, or are silent as in a reboot."""
    hosts, is_reboot = _a_majority(life), life.rng.random() < 0.5
    life.app.held_down.update(hosts)
    for host in hosts:
        if host.process:
            host.process.kill()
    with _cut(product(life.hosts.values(), hosts if is_reboot else ())):
        await asyncio.sleep(22.0)
    await _return(life, hosts)


async def _return(life, hosts):
    await asyncio.sleep(life.rng.choice((1.0, 8.0, 16.0)))
    for host in hosts:
        life.app.held_down.discard(host)
        life.app.restart(host)
        await asyncio.sleep(life.rng.uniform(0.0, 0.5))


@_fault(steps=36)
async def a_rollout(life):
    app = life.app
    for old in [*app.replicas]:
        if old in app.replicas:
            new, end = app.add(), life.now + ROLLOUT_S
            while new in app.replicas and not await is_ready(new):
                if life.now > end:
                    await app.retire([new])
                    return
                await asyncio.sleep(1.0)
            if new in app.replicas:
                await app.retire([old])


async def _grow(life, count):
    """Add replicas, and wait until they are ready. Returns False after the limit, when they have been removed again."""
    app, end = life.app, life.now + ROLLOUT_S
    app.wanted += count
    new = [app.add() for _ in range(count)]
    app.arriving.update(new)
    while not all([await is_ready(host) for host in app.replicas]):
        if life.now > end:
            app.wanted -= count
            await app.retire([host for host in new if host in app.replicas])
            return False
        await asyncio.sleep(1.0)
    app.arriving.difference_update(new)
    return True


def _shrink_by_kills(life, hosts, count):
    """Want so many replicas fewer, and kill as many. These hosts go first."""
    app = life.app
    app.wanted -= count
    life.has_shrunk = True
    _lose(life, sorted(app.replicas, key=lambda host: host not in hosts)[:count])


@_fault(steps=44)
async def a_blue_green_deploy_kills_the_old_half(life):
    blue, count = [*life.app.replicas], life.habits.replicas
    if await _grow(life, count):
        await asyncio.sleep(life.rng.choice((0.0, 5.0)))
        _shrink_by_kills(life, blue, count)


@_fault(steps=36)
async def the_platform_scales_up_and_down_by_kills(life):
    count = life.rng.choice((1, 3, 4))
    if await _grow(life, count):
        await asyncio.sleep(life.rng.choice((0.0, 5.0)))
        _shrink_by_kills(life, life.rng.sample(life.app.replicas, min(count, len(life.app.replicas))), count)


# --- hosts fall silent, are replaced, and return late ---


async def _replace_for_a_while(life, hosts):
    before = life.judge.latest
    for host in hosts:
        life.judge.falls_silent(host)
        life.app.give_up(host)
    life.app.fill()
    if life.rng.random() < 0.5:
        await life.after_steps(life.rng.randrange(all_are_lost.steps), limit_s=25.0)
    else:
        await until(lambda: life.judge.latest != before, 25.0)
    if life.rng.random() < 0.7:
        for host in hosts:
            host.listed_until = inf


@_fault(steps=30)
async def hosts_lose_power(life):
    hosts = [*life.app.replicas]
    for host in hosts:
        host.switch_off()
    await _replace_for_a_while(life, hosts)
    for host in hosts:
        host.is_off = host not in life.app.hosts
        life.app.restart(host)


@_fault(steps=30)
async def the_leader_loses_power_after_a_write_and_its_network_returns_late(life):
    """The rest of its majority is lost for good, and the other replicas have missed that write."""
    app, before = life.app, life.judge.latest
    leader, *others = sorted(app.replicas, key=lambda host: not leads(host))
    majority, rest = [leader, *others[: len(app.replicas) // 2]], others[len(app.replicas) // 2 :]
    with _cut(product(majority, rest)):
        if leader.process:
            await life.judge.write(leader.process, 2.0)
        leader.switch_off()
        life.judge.falls_silent(leader)
        app.give_up(leader)
        _lose(life, majority[1:])
    await until(lambda: life.judge.latest != before, 45.0)
    if leader in app.strays:
        network_s = life.rng.uniform(0.0, 12.0)
        bucket_s = life.rng.choice((network_s, life.rng.uniform(0.0, 12.0)))
        leader.is_off, leader.listed_until = False, inf
        leader.delay_network(network_s, bucket_s)
        app.restart(leader)
        await asyncio.sleep(max(network_s, bucket_s))
        if leader.process:
            leader.process.runs_since = life.now  # it could show no life before
        await asyncio.sleep(WATCH_S)


@_fault(steps=30)
async def hosts_freeze(life):
    hosts = [*life.app.replicas]
    for host in hosts:
        host.is_off = True
        if host.process:
            host.process.loop.pause()
    await _replace_for_a_while(life, hosts)
    for host in hosts:
        host.is_off = host not in life.app.hosts
        if host.process:
            host.process.resume()
        life.app.restart(host)


@_fault(steps=30)
async def hosts_are_cut_off(life):
    """They reach each other and their clients, but neither the bucket nor new hosts."""
    hosts = [*life.app.replicas]
    for host in hosts:
        host.island, host.reaches_bucket = len(life.hosts), False
    await _replace_for_a_while(life, hosts)
    for host in hosts:
        host.island, host.reaches_bucket = 0, True
        if host.process:
            host.process.runs_since = life.now  # it could show no life before


@_fault(steps=30)
async def a_majority_is_cut_off(life):
    """The platform replaces it.  It still reaches the bucket, or the other old replicas, or neither."""
    app, hosts, reached = life.app, _a_majority(life), life.rng.choice(("the bucket", "the survivors", "neither"))
    life.count(f"a majority that is cut off reaches {reached}")
    for host in hosts:
        app.give_up(host)
        host.reaches_bucket &= reached == "the bucket"
        if reached == "neither":
            life.judge.falls_silent(host)
    survivors = [*app.replicas] if reached == "the survivors" else []
    app.fill()
    rest = [host for host in app.replicas if host not in survivors]
    with _cut([*product(hosts, rest), *product(rest, hosts)]):
        await asyncio.sleep(life.rng.uniform(15.0, 40.0))
    await asyncio.sleep(life.rng.choice((0.0, 20.0)))  # The network may return before the bucket does.
    for host in hosts:
        if host.process and not host.reaches_bucket:
            host.process.runs_since = life.now
        host.reaches_bucket = True
        if host in app.strays:
            host.listed_until = inf


# --- pauses, and cuts in one direction ---


@contextmanager
def _cut(links):
    """Lose the messages of these pairs of a sender and a receiver."""
    links = [(sender, receiver) for sender, receiver in links if sender is not receiver]
    for sender, receiver in links:
        receiver.unheard.append(sender)
    yield
    for sender, receiver in links:
        receiver.unheard.remove(sender)


def _some(life):
    """One replica, which has data if any has, or a majority."""
    hosts = _a_majority(life)
    return life.rng.choice((hosts, [life.rng.choice([*filter(has_data, life.app.replicas)] or hosts)]))


@_fault(steps=14)
async def processes_pause(life):
    """Their hosts still take messages, and the platform replaces none."""
    processes = [host.process for host in _some(life) if host.process]
    for process in processes:
        process.loop.pause()
    await asyncio.sleep(life.rng.choice((3.0, 9.0, 30.0)))
    for process in processes:
        if process.host.process is process and not process.host.is_off:
            process.resume()


@_fault(steps=14)
async def links_are_cut_in_one_direction(life):
    """Some replicas are not heard by the others, or do not hear them.  They may miss the bucket's answers too."""
    hosts, hears_bucket = _some(life), life.rng.random() < 0.7
    sides = [hosts, [host for host in life.app.hosts if host not in hosts]]
    life.rng.shuffle(sides)
    for host in hosts:
        host.hears_bucket = hears_bucket
    with _cut(product(*sides)):
        await asyncio.sleep(life.rng.choice((4.0, 12.0, 30.0)))
    for host in hosts:
        host.hears_bucket = True


@_fault(steps=30)
async def a_majority_is_away_for_long(life):
    """It reboots, or it serves on without its uplink. The platform replaces none, and DNS lists them all the time.

    The service first grows to six replicas, so that the others would be enough to found a cluster.
    """
    app = life.app
    if life.first is a_majority_is_away_for_long and app.wanted < 6 and life.habits.auto_recover:
        with life.no_steps():
            await _grow(life, 6 - app.wanted)
            await asyncio.sleep(5.0)
    voters = [host for host in app.replicas if has_data(host) and host.process.raft.state.is_voter] or app.replicas
    hosts, is_reboot = life.rng.sample(voters, len(voters) // 2 + 1), life.rng.random() < 0.5
    rest = [host for host in app.hosts if host not in hosts]
    life.count(f"a majority {'reboots' if is_reboot else 'is cut off'} for long")
    for host in hosts:
        host.reaches_bucket = False
        if is_reboot:
            app.held_down.add(host)
            if host.process:
                host.process.kill()
    with _cut([*product(hosts, rest), *product(rest, hosts)]):
        await asyncio.sleep(30.0)
        await until(lambda: not life.judge.must_stay_one_cluster, life.rng.choice(LONG_ABSENCES_S))
    for host in hosts:
        host.reaches_bucket = True
        if host.process:
            host.process.runs_since = life.now
    if is_reboot:
        await _return(life, hosts)


# --- the bucket and DNS ---


@_fault(steps=3)
async def the_bucket_is_away(life):
    life.bucket.outage = life.rng.choice((Fate.REFUSED, Fate.LOST))
    await asyncio.sleep(life.rng.uniform(8.0, 16.0))
    must_pause = life.habits.auto_recover and life.second is the_leader_is_lost
    if life.first is the_bucket_is_away and life.second in _NEED_NO_BUCKET and not must_pause:
        await until(lambda: life.second in life.ended)
        since = life.now
        if not await until(lambda: life.serves_since(since), DESPITE_OUTAGE_S):
            why = await life.why_not_ready()
            # A server that a rollout has stopped counts unless it has left, because it could begin a successor.
            may_pause = life.habits.auto_recover and life.second is a_rollout and life.app.gone_without_leaving
            if not (may_pause and "the cluster has paused" in why):
                violated(Invariant.AVAILABILITY, f"nobody serves while the bucket is away: {why}")
    life.bucket.outage = None


_NEED_NO_BUCKET = (the_leader_is_lost, all_stop_and_return, all_crash_and_return, a_rollout)


@_fault(steps=3)
async def the_bucket_is_unreliable(life):
    life.bucket.failing_share = life.rng.choice((0.1, 0.3))
    await asyncio.sleep(life.rng.uniform(10.0, 25.0))
    life.bucket.failing_share = 0.0


@_fault(steps=2)
async def dns_is_stale_or_hangs(life):
    life.dns_as_of, life.dns_hangs = life.now, life.rng.random() < 0.5
    await asyncio.sleep(life.rng.uniform(6.0, 20.0))
    life.dns_as_of, life.dns_hangs = None, False


@_fault(steps=1)
async def dns_keeps_a_dead_address(life):
    """For good, as for a pod on a lost node."""
    life.add_host(life.app.name).switch_off()


@_fault(steps=1)
async def staging_copies_the_settings(life):
    """Without a cluster name, only a staging that has watched production live can be told from its return."""
    if STAGING in life.services:
        return
    if life.habits.has_cluster_name:
        life.deploy(STAGING)
    elif life.first is staging_copies_the_settings:
        life.deploy(STAGING)
        with life.no_steps():
            await asyncio.sleep(WATCH_S)
    else:
        await until(lambda: life.first in life.ended)
        await life.settle()
        await until(lambda: life.now > life.unanswered_at + PATIENCE_S)  # Production may wait for a lost answer.
        life.deploy(STAGING)
        await asyncio.sleep(WATCH_S)


PASSING = (
    all_crash_and_return,
    a_majority_restarts_slowly,
    a_majority_is_away_for_long,
    processes_pause,
    links_are_cut_in_one_direction,
    the_bucket_is_away,
    the_bucket_is_unreliable,
    dns_is_stale_or_hangs,
    dns_keeps_a_dead_address,
)
"""The faults in which no server leaves, is added or is replaced."""
