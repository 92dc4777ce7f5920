"""`make jobs`: a job service goes through rolling deploys, faults, restores, jobs of many tenants, and a soak.

This file has the stages. fleet.py runs their replicas, service.py is the application, and ticks.py judges its schedule.
"""

import random
import shutil
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import cycle
from multiprocessing import get_context
from pathlib import Path
from signal import SIGKILL, SIGTERM, signal

import click
import psutil

from quorate import StoreFull, query_instances, run_command
from tests.jobs.fleet import Fleet
from tests.jobs.service import ATTEMPTS, QUEUES, Relay
from tests.support.instance_restores import InstanceRestore
from tests.support.process import Process

STYLES = "in_blocks", "until_exit", "on_a_loop"
EXIT_CODES = {"in_blocks": 0, "until_exit": 128 + SIGTERM, "on_a_loop": 128 + SIGKILL}
"""With a stream open."""
SHORTEST_S = 0.001
FULL_S = 15
"""The store stays full for longer than all attempts of a quick job take."""
LARGE = "x" * 200_000
TENANTS = 60
WAIT_MAX_S = 2
"""Less than a job of the soak blocks or hangs."""
USE_MAX = {"MiB": (200, 10), "threads": (60, 8), "files": (80, 8)}
"""What the soaked worker may use at most, and by how much that may grow."""


def sound_jobs(longest_s):
    """Lengths are spread evenly over the orders of magnitude, and a few are at each end."""
    chance = random.Random(0)
    while True:
        share = min(1, max(0, chance.uniform(-0.05, 1.05)))
        yield chance.choice(QUEUES), "sound", round(SHORTEST_S * (longest_s / SHORTEST_S) ** share, 3)


def deploys(fleet, *, rounds, longest, **_):
    """Each deploy restarts the replicas in turn, while they have jobs and a stream. Every job runs once, to its end."""
    fleet.start(STYLES)
    ticks = fleet.follow_ticks()
    for replica in fleet.replicas:
        fleet.open_stream(replica)
    fleet.supply = sound_jobs(longest)
    met, stops_s = 0, []
    for replica in fleet.replicas * rounds:
        fleet.go_on(2)
        met += len(fleet.until(f"{replica.name} has a job", lambda one=replica: fleet.running_at(one)))
        began = time.monotonic()
        replica.signal(SIGTERM)
        fleet.until(f"{replica.name} ends", lambda one=replica: not one.is_running)
        stops_s.append(time.monotonic() - began)
        code, right = replica.exit_code, EXIT_CODES[replica.name]
        fleet.expect(code == right, f"{replica.name} has ended with {code}, not {right}")
        replica.start()
        fleet.wait_ready(replica)
        fleet.open_stream(replica)
    fleet.settle()
    fleet.expect_none("were cut or doubled", [job for job in fleet.jobs if fleet.story(job) != ["began", "done"]])
    fleet.expect_none("took effect twice", [job for job, count in fleet.effects.items() if count > 1])
    ticked = ticks.judge(fleet.expect, has_outages=False)
    return f"{len(stops_s)} stops met {met} running jobs, and the longest took {max(stops_s):.1f} s; {ticked}"


def faults(fleet, *, longest, **_):
    """Killers, hung jobs and a full store come among sound jobs. A hung job that wakes up too late is fenced."""
    limit_s = longest + 10
    fleet.start(STYLES, "--quota", "1MiB", time_limit_s=limit_s)
    ticks = fleet.follow_ticks()
    fleet.supply, fleet.restarts_the_dead = sound_jobs(longest), True
    for queue, hung_s in zip(QUEUES, (86_400, limit_s + 3), strict=True):
        fleet.go_on(5)
        fleet.submit(queue, "hung", hung_s)
        fleet.submit(queue, "killer", 1)
        fleet.go_on(longest)
        fill_store(fleet)
    fleet.go_on(longest)
    fleet.settle()
    refused = sum("StoreFull" in fleet.story(job) for job in fleet.jobs)
    fleet.expect(refused, "no job has met the full store")
    deaths = len(fleet.notes[None]) - len(STYLES)
    ticked = ticks.judge(fleet.expect, has_outages=True)
    return f"{deaths} workers were killed, and {refused} jobs met a full store; {ticked}"


def restores(fleet, **_):
    """One instance goes back in time, once with a killed command and once with a killed leader.

    Its later jobs are gone, and each earlier one has its effect once, also one that was running all the while.
    """
    fleet.start(STYLES)
    restored, other = QUEUES
    instance = InstanceRestore(fleet.client, [one.address for one in fleet.replicas], fleet.folder, f"jobs/{restored}")
    fleet.restarts_the_dead, killed, undone = True, set(), set()

    def kill_leader(_command):
        leader = next(one for one in fleet.replicas if one.status()["role"] == "leader")
        killed.add(fleet.worker_pid(leader))
        leader.kill()

    for fault in Process.kill, kill_leader:
        gated = len(fleet.jobs), len(fleet.jobs) + 1
        for kind, seconds in ("gated", 0), ("sound", 5), ("sound", 2), ("sound", SHORTEST_S):
            for queue in QUEUES:
                fleet.submit(queue, kind, seconds)
        fleet.until("the gated jobs run", lambda jobs=gated: all(map(fleet.story, jobs)))
        instance.back_up()
        undone.add(len(fleet.jobs))
        for queue in QUEUES:
            fleet.submit(queue, "sound", 1)
        fleet.go_on(2)
        instance.restore(fault)
        for job in gated:
            (fleet.folder / f"record.{job}").touch()
        fleet.until("all have had an effect", lambda: all(all(fleet.effects_in(one).values()) for one in QUEUES), 300)
        fleet.expect(fleet.story(gated[0]).count("began") > 1, "a job that was running has kept its claim")

    effects = fleet.effects_in(restored) | fleet.effects_in(other)
    # A handler that is killed right after its effect runs again.
    spared = {job for job in effects if not any(note.pid in killed for note in fleet.notes[job])}
    fleet.expect_none("were lost", fleet.jobs.keys() - undone - effects.keys())
    fleet.expect_none("came after the backup, and stayed", undone & effects.keys())
    fleet.expect_none("took effect twice", [job for job in spared if effects[job] > 1])
    untouched = spared & fleet.effects_in(other).keys()
    fleet.expect_none(
        "of the other instance ran again", [job for job in untouched if fleet.story(job) != ["began", "done"]]
    )
    fenced = sum(not {"LeaseLost", "CancelledError"}.isdisjoint(fleet.story(job)) for job in fleet.jobs)
    fleet.expect(fenced, "no handler was stopped by a restore")
    return f"{fenced} handlers lost their claims, and {len(undone)} jobs were undone"


def tenants(fleet, **_):
    """The timers of many tenants share commits, while workers die in those commits, and one tenant is restored.

    Each step of a lineage has its effect exactly once. The restored tenant keeps its steps to itself, and the others
    pass theirs around a ring.
    """
    fleet.start(["relaying", "relaying_too", "relaying_as_well"])
    ring = [f"t{number}" for number in range(TENANTS)]
    following = dict(zip(ring, [*ring[1:], ring[0]], strict=True)) | {"restored": "restored"}
    instance = InstanceRestore(fleet.client, [one.address for one in fleet.replicas], fleet.folder, "relay/restored")
    fleet.restarts_the_dead, order = True, fleet.folder / "record.kill"

    def begin(relay):
        for name, next_tenant in following.items():
            Relay.on(relay, name).begin(name, next_tenant)

    def until_chained(name):
        before = len(fleet.notes[name])
        fleet.until(f"{name} shares a commit", lambda: len(fleet.notes[name]) > before)

    def kill_leader(_command):
        next(one for one in fleet.replicas if one.status()["role"] == "leader").kill()

    def outcomes():
        return query_instances(Relay, fleet.client, Relay.outcome).values()

    fleet.insist("the lineages begin", lambda: run_command(Relay.on(fleet.client, ring[0]), begin))
    for fault in Process.kill, kill_leader:
        until_chained("restored")
        instance.back_up()
        until_chained("restored")
        instance.restore(fault)
        for replica in fleet.replicas:
            fleet.until(f"{replica.name} is ready", lambda one=replica: one.is_running and one.is_ready())
        starts = len(fleet.notes[None])
        order.touch()
        fleet.until("a worker has died in a chain", lambda was=starts: not order.exists() and fleet.notes[None][was:])
    until_chained("restored")
    for name in following:
        fleet.insist("the lineages are told to end", Relay.on(fleet.client, name).end)
    with suppress(AssertionError):  # The lineages without an end say more.
        fleet.until("all lineages end", lambda: sum(len(ends) for _, ends, _ in outcomes()) == len(following))

    effects, ends, failed = Counter(), {}, 0
    for own_effects, own_ends, own_failed in fleet.until("the effects are read", outcomes):
        effects.update(dict(own_effects))
        ends, failed = ends | own_ends, failed + own_failed
    right = Counter((lineage, number) for lineage, last in ends.items() for number in range(last + 1))
    fleet.expect(ends.keys() == following.keys(), f"these lineages were lost: {following.keys() - ends.keys()}")
    fleet.expect(effects == right, f"these steps were doubled or lost: {[*effects - right, *right - effects][:5]}")
    fleet.expect(not failed, f"{failed} steps were dead-lettered")
    return f"{effects.total()} steps of {len(ends)} tenants, {sum(len(fleet.notes[one]) for one in ends)} in chains"


def fill_store(fleet):
    def is_full():
        try:
            fleet.client.kv.put("ballast", bytes(1_200_000))
        except StoreFull:
            return True
        return False

    supply, fleet.supply = fleet.supply, iter(())
    for queue in QUEUES * 4:
        fleet.submit(queue, "sound", 1)
    fleet.until("the store is full", is_full)
    fleet.go_on(FULL_S)
    fleet.insist("the store has room", lambda: fleet.client.kv.delete("ballast"))
    fleet.supply = supply


def soak(fleet, *, minutes, **_):
    """One worker has 500 idle consumers, and large jobs that succeed, fail, hang, block their loop and are cut."""
    fleet.start(["soaking"], "--history-size", "16MiB", time_limit_s=2)
    large = [(queue, *job) for job in (("sound", 0.1), ("failing", 0.1), ("hung", 3)) for queue in QUEUES]
    large += [("blocking", "blocking", 3), ("cut", "cut", 3)]
    small = [(queue, "sound", SHORTEST_S) for queue in QUEUES]
    fleet.supply = cycle(one for job in large for one in ((*job, LARGE), *small))
    worker, samples = psutil.Process(fleet.worker_pid(fleet.replicas[0])), []
    end = time.monotonic() + 60 * minutes
    while time.monotonic() < end:
        fleet.go_on(1)
        fleet.drop_failed()
        samples.append((worker.memory_info().rss >> 20, worker.num_threads(), worker.num_fds()))
    fleet.settle()
    seen = [judge_use(fleet, *use) for use in zip(USE_MAX, zip(*samples, strict=True), strict=True)]
    runs = Counter(one.job for notes in fleet.notes.values() for one in notes if one.what == "began")
    right = {"sound": {1}, "blocking": {1}, "cut": {1, 2, 3}, "failing": {ATTEMPTS}, "hung": {ATTEMPTS}}
    jobs = fleet.jobs.values()
    fleet.expect_none("ran too often or too seldom", [job.id for job in jobs if runs[job.id] not in right[job.kind]])
    fleet.expect(any(runs[job.id] > 1 for job in jobs if job.kind == "cut"), "no job was cut")
    sound = [job.id for job in jobs if job.kind == "sound" and runs[job.id]]
    waits_s = {job: fleet.notes[job][0].at - fleet.submitted_at[job] for job in sound}
    fleet.expect_none(f"waited over {WAIT_MAX_S} s", [job for job in sound if waits_s[job] > WAIT_MAX_S])
    return f"{', '.join(seen)}; sound jobs waited up to {max(waits_s.values()):.2f} s"


def judge_use(fleet, unit, samples):
    """The first third warms up. A leak raises the lowest use, whereas running jobs raise only the peaks."""
    (most, growth), sixth = USE_MAX[unit], len(samples) // 6
    early, late = min(samples[2 * sixth : 3 * sixth]), min(samples[-sixth:])
    fleet.expect(max(samples) <= most, f"the worker took {max(samples)} {unit}, and {most} are allowed")
    fleet.expect(late <= early + growth, f"the worker grew from {early} to {late} {unit}")
    return f"{early} then {late} {unit} (at most {max(samples)})"


STAGES = {stage.__name__: stage for stage in (deploys, faults, restores, tenants, soak)}


def leave(*_):
    raise SystemExit(128 + SIGTERM)


def play(stage, folder, sizes):
    signal(SIGTERM, leave)
    began = time.monotonic()
    folder.mkdir()
    with ExitStack() as stack:
        fleet = Fleet(folder, stack)
        seen = STAGES[stage](fleet, **sizes)
    took_s = time.monotonic() - began
    click.echo(f"{stage}: {len(fleet.jobs)} jobs in {took_s:.0f} s, {len(fleet.aside)} dead-lettered; {seen}")
    if fleet.problems:
        raise SystemExit("\n".join(f"{stage} FAILED: {problem}" for problem in fleet.problems))


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=10, help="How many rolling deploys.")
@click.option("--longest", type=click.FloatRange(1), default=15, help="The seconds of the longest sound job.")
@click.option("--minutes", type=click.FloatRange(0.5), default=8, help="The length of the soak.")
@click.option("--keep", is_flag=True, help="Keep the logs after a success too.")
@click.argument("stages", nargs=-1, type=click.Choice([*STAGES]))
def main(keep, stages, **sizes):
    """Run these STAGES, or all, side by side."""
    signal(SIGTERM, leave)
    folder = Path(tempfile.mkdtemp(prefix="quorate-jobs-"))
    click.echo(f"The logs and records are in {folder}, and stay there after a failure.")
    plays = [
        get_context("fork").Process(target=play, name=stage, args=(stage, folder / stage, sizes), daemon=True)
        for stage in set(stages or STAGES)
    ]
    for process in plays:
        process.start()
    for process in plays:
        process.join()
    if any(process.exitcode for process in plays):
        raise SystemExit(1)
    click.echo("Every stage has passed.")
    if not keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
