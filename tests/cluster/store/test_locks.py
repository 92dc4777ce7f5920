"""Leases and locks on real servers: one holder at a time, first come first served, through any death."""

from __future__ import annotations

import asyncio
import os
import re
import select
import signal
import subprocess
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from quorate import Client, LeaseLost, Lock, NotFound, Put, SyncClient
from quorate.lock_queue import SHORT
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM, environment, run
from tests.support.sleeper import Sleeper, takes_a_compiler
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster

TTL_S = 2.0


def addresses(cluster: Cluster) -> list[str]:
    """All servers."""
    return [server.address for server in cluster.servers]


def lease_of(lock: Lock) -> int:
    """The lease that a lock hangs on."""
    return int(lock.key.rpartition("/")[2], 16)


async def until(what: Callable[[], Awaitable[bool]]) -> None:
    """Wait for something that a server knows."""
    async with asyncio.timeout(DEADLINE_S):
        while not await what():  # noqa: ASYNC110 - another process knows
            await asyncio.sleep(0.05)


async def test_a_lock_is_held_by_one_and_passed_on_in_order(shared: Cluster) -> None:
    """Each waits for the one before; tokens rise; nobody is left in the queue."""
    order: list[int] = []
    held: list[int] = []
    tokens: list[int] = []

    async with Client(*addresses(shared)) as client, Client(*reversed(addresses(shared))) as other:

        async def worker(number: int) -> None:
            async with (client if number % 2 else other).lock("passed on", value=str(number)) as lock:
                held.append(number)
                assert held == [number]
                order.append(number)
                tokens.append(lock.token)
                holder = await client.holder("passed on")
                assert holder is not None
                assert (holder.value, holder.revision) == (str(number).encode(), lock.token)
                held.remove(number)

        workers = []
        for number in range(6):
            workers.append(asyncio.create_task(worker(number)))
            await until(lambda number=number: queued(client, "passed on", number, order))  # type: ignore[misc]
        await asyncio.gather(*workers)
        assert await client.holder("passed on") is None

    assert order == sorted(order)
    assert tokens == sorted(set(tokens))


async def test_a_long_queue_is_passed_on_in_order(shared: Cluster) -> None:
    """All come at once, at two servers, and are more than one look at the queue shows."""
    held: list[int] = []
    many = SHORT + 8

    async with Client(*addresses(shared)) as client, Client(*reversed(addresses(shared))) as other:

        async def hold(number: int) -> None:
            async with (client if number % 2 else other).lock("long queue") as lock:
                holder = await client.holder("long queue")
                assert holder is not None
                assert holder.revision == lock.token
                held.append(lock.token)

        async def all_wait() -> bool:
            return len((await client.kv.list("lock/long%20queue/")).items) == many + 1

        async with client.lock("long queue") as first:
            tasks = [asyncio.create_task(hold(number)) for number in range(many)]
            await until(all_wait)
            holder = await other.holder("long queue")
            assert holder is not None
            assert holder.revision == first.token
            assert not held
        await asyncio.gather(*tasks)

    assert len(held) == many
    assert held == sorted(held)


async def queued(client: Client, name: str, number: int, order: list[int]) -> bool:
    """Whether a worker is in the queue, or has been."""
    page = await client.kv.list(f"lock/{name.replace(' ', '%20')}/")
    return number in order or any(item.value == str(number).encode() for item in page.items)


@pytest.mark.slow
async def test_a_lease_that_nobody_renews_takes_its_keys_along(shared: Cluster) -> None:
    """Not before its time, and on every server; also while nobody writes anything."""
    async with Client(*addresses(shared)) as client:
        ttl_s = TTL_S
        while True:
            began = asyncio.get_running_loop().time()
            lease = await client.kv.grant(ttl_s)
            try:
                await client.kv.put("leased/key", "x", lease=lease)
                assert (await client.kv.lease(lease)).keys == 1
                break
            except NotFound:
                # It was over before the machine came to it.
                assert asyncio.get_running_loop().time() - began >= ttl_s * 0.9
                ttl_s *= 2

        async def is_gone() -> bool:
            return await client.kv.get("leased/key") is None

        await until(is_gone)
        assert asyncio.get_running_loop().time() - began >= ttl_s * 0.9
        with pytest.raises(NotFound):
            await client.kv.renew(lease)


@pytest.mark.slow
async def test_a_lock_outlives_the_leader(cluster: Cluster) -> None:
    """The lease is kept alive across the election: the next leader renews it, and the lock is held all the time."""
    cluster.form(3)
    async with Client(*addresses(cluster), timeout_s=DEADLINE_S) as client:
        async with client.lock("kept", ttl_s=12.0) as lock:
            await asyncio.to_thread(cluster.leader().kill)
            left_ms: list[int] = []

            async def is_renewed() -> bool:
                # By the log's time: each write that it carries takes some of it, and only a renewal gives it back.
                answer = await client.kv.txn([lock.guard()], [Put("guarded", b"mine")])
                assert answer.succeeded
                left_ms.append((await client.kv.lease(lease_of(lock))).left_ms)
                return left_ms[-1] > min(left_ms)

            await until(is_renewed)
            assert lock.is_held
        assert await client.holder("kept") is None


@pytest.mark.slow
async def test_a_lock_that_is_taken_away_ends_the_work_under_it(shared: Cluster) -> None:
    """The body is cancelled, and what it was guarding is safe from it: the token does not fit any more."""
    async with Client(*addresses(shared)) as client:
        lock = client.lock("taken", ttl_s=5 * TTL_S)

        async def work() -> None:
            async with lock:
                await client.kv.delete(lock.key)
                await asyncio.Event().wait()

        with pytest.raises(LeaseLost):
            await work()
        assert not (await client.kv.txn([lock.guard()], [Put("guarded/taken", b"late")])).succeeded
        assert await client.kv.get("guarded/taken") is None


@pytest.mark.slow
def test_a_job_that_starts_on_three_machines_runs_on_one(shared: Cluster) -> None:
    """Cron mails what a job says, so those that give up say nothing: their exit code tells it."""
    begun = [
        subprocess.Popen(
            [*PROGRAM, "lock", "job", "--no-wait", "--timeout", "30", "--address", server.address, "--", "cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment(),
        )
        for server in shared.servers
    ]
    try:
        wait_until("all but one have given up", lambda: sum(job.poll() is None for job in begun) == 1)
        late = run("lock", "job", "--wait", "0.2", "--address", shared.servers[0].address, "--", "echo", "late")
        assert (late.code, late.out, late.err) == (122, "", "")
        done = []
        for job in begun:
            said, _ = job.communicate(b"ran" if job.poll() is None else None, timeout=DEADLINE_S)
            done.append((job.returncode, said))
        assert sorted(done) == [(0, b"ran"), (122, b""), (122, b"")]
    finally:
        for job in begun:
            job.kill()


@pytest.mark.slow
def test_a_lock_is_left_although_no_server_answers(cluster: Cluster) -> None:
    """`lock` tries for --timeout.  It would try for an hour if it did so for as long as the lease lasts."""
    one = cluster.add()
    one.start()
    cluster.agree()
    command = ["lock", "left", "--address", one.address, "--ttl", "3600", "--timeout", "5", "--"]
    done = run(*command, "sh", "-c", f"kill -9 {one.pid}; exit 7")
    assert (done.code, done.err) == (7, "")


WORKING = "setsid sleep 600 & sleep 600 & echo at work; wait"
"""A script's work: some of it does not mind Ctrl-C, some is in a session of its own, and all of it holds its output."""


@pytest.mark.parametrize(
    ("how", "code", "said", "is_free"),
    [
        ("SIGTERM", 143, "", True),
        ("SIGHUP", 129, "", True),
        ("Ctrl-C", 130, "interrupted\n", True),
        ("SIGKILL", -9, "", False),
    ],
)
@pytest.mark.slow
def test_a_command_does_not_outlive_the_lock_it_runs_under(
    shared: Cluster, how: str, code: int, said: str, *, is_free: bool
) -> None:
    """Nor does anything that it has started: whatever ends `lock`, all are gone before another one has the lock.

    It is free at once, but for a `lock` that was killed: then after its time to live.
    """
    one = shared.servers[0]
    command = [*PROGRAM, "lock", "ended", "--address", one.address, "--ttl", "600", "--"]
    with subprocess.Popen(
        [*command, "sh", "-c", WORKING],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(),
        start_new_session=True,
    ) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"at work\n"
            if how == "Ctrl-C":
                # A terminal tells all that run in it.
                os.killpg(holder.pid, signal.SIGINT)
            else:
                holder.send_signal(signal.Signals[how])
            # To the end of what they all may write to: to the end of all of them.
            _, err = holder.communicate(timeout=DEADLINE_S)
            assert (holder.returncode, err.decode()) == (code, said)
            held = one.cli("kv", "list", "lock/ended/", "--format", "json").json["items"]
            assert (held == []) == is_free
            for item in held:
                one.cli("lease", "revoke", str(int(item["key"].rpartition("/")[2], 16)))
        finally:
            with suppress(ProcessLookupError):
                os.killpg(holder.pid, signal.SIGKILL)


@takes_a_compiler
@pytest.mark.slow
def test_a_command_ends_when_its_machine_has_slept_the_lock_away(shared: Cluster, tmp_path: Path) -> None:
    """It was to be renewed every few hours, by a clock that stands still in sleep: the holder asks when it wakes."""
    machine, one = Sleeper(tmp_path), shared.servers[0]
    command = [*PROGRAM, "lock", "slept", "--address", one.address, "--ttl", "80000", "--"]
    with subprocess.Popen(
        [*command, "sh", "-c", WORKING],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(machine.environment),
        start_new_session=True,
    ) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"at work\n"
            (held,) = one.cli("kv", "list", "lock/slept/", "--format", "json").json["items"]
            one.cli("kv", "put", held["key"], "off its lease, so that only a renewal can tell")
            one.cli("lease", "revoke", str(int(held["key"].rpartition("/")[2], 16)))
            machine.sleep(80_000)
            _, err = holder.communicate(timeout=DEADLINE_S)
            assert (holder.returncode, err.decode().count("lock slept was lost, and sh was stopped")) == (1, 1)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(holder.pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["lock", "elect"])
def test_a_revoked_lease_ends_the_command_hours_before_its_renewal(shared, verb):
    address = shared.servers[0].address
    line = [*PROGRAM, verb, "revoked", "--address", address, "--ttl", "80000", "--", "sh", "-c", WORKING]
    with (
        SyncClient(address, timeout_s=30) as client,
        subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()) as holder,
    ):
        try:
            assert holder.stdout.readline() == b"at work\n"
            client.kv.revoke(lease_of(client.holder("revoked")))
            _, err = holder.communicate(timeout=DEADLINE_S)
        finally:
            holder.kill()
    assert (holder.returncode, err.count(b"lock revoked was lost, and sh was stopped")) == (1, 1)


def test_what_a_command_leaves_running_goes_on(shared: Cluster) -> None:
    """A script that starts a service and ends has done its work: `lock` has its exit code, and the lock is free."""
    one = shared.servers[0]
    script = "sleep 600 > /dev/null 2>&1 & echo $!; exit 7"
    done = run("lock", "started", "--address", one.address, "--", "sh", "-c", script)
    service = int(done.out)
    try:
        os.kill(service, 0)
        assert done.code == 7
        assert one.cli("kv", "list", "lock/started/", "--format", "json").json["items"] == []
    finally:
        os.kill(service, signal.SIGKILL)


class Terminal:
    """A person's shell in a terminal of its own."""

    def __init__(self) -> None:
        self._screen, inside = os.openpty()
        self._seen = b""
        self._shell = subprocess.Popen(
            ["setsid", "--ctty", "--wait", "bash", "--norc", "--noprofile", "-i"],
            stdin=inside,
            stdout=inside,
            stderr=inside,
            env=environment({"PS1": "$ ", "TERM": "dumb"}),
        )
        os.close(inside)

    def type(self, text: str) -> None:
        """Press these keys."""
        os.write(self._screen, text.encode())

    def read(self, pattern: str, *, else_type: str = "") -> str:
        """Wait until something is on the screen, and return its first group; what stands before it is done with.

        else_type: keys to press again when it does not come: while a shell changes its terminal, what is typed may be
        lost.
        """
        left_s = DEADLINE_S
        while (found := re.search(pattern.encode(), self._seen)) is None:
            ready, _, _ = select.select([self._screen], [], [], 1.0)
            if ready:
                self._seen += os.read(self._screen, 4096)
                continue
            left_s -= 1.0
            assert left_s > 0, f"{pattern} did not come; on the screen: {self._seen!r}"
            self.type(else_type)
        self._seen = self._seen[found.end() :]
        return found[1].decode()

    def close(self) -> None:
        """Hang up."""
        os.close(self._screen)
        self._shell.wait(DEADLINE_S)


# A shell may lose what is typed while it changes its terminal, which happens now and then on a busy machine.
@pytest.mark.long
def test_a_terminal_has_a_command_under_a_lock_as_any_other(shared: Cluster) -> None:
    """It reads what is typed, Ctrl-Z stops it, fg lets it go on, and Ctrl-C ends it with what would not mind Ctrl-C."""
    terminal = Terminal()
    try:
        work = 'sleep 600 & echo $$ at work; read line; echo has \\"$line\\" and $!.; '
        work += "while read line; do echo then $line.; done"
        program = " ".join(PROGRAM)
        terminal.type(f"{program} lock typed --ttl 600 --address {shared.servers[0].address} -- sh -c '{work}'\n")
        command = terminal.read(r"\n(\d+) at work\r")
        terminal.type("some words\n")
        worker = int(terminal.read(r'has "some words" and (\d+)\.'))
        terminal.type("\x1a")
        # With its prompt: before that the shell is changing its terminal, and may lose what is typed.
        terminal.read(r"(Stopped)[^\n]*\n\$ ")
        # The shell waits only for `lock`. Until the command has stopped too, it may still read the next letter.
        wait_until("the command has stopped", lambda: "T (stopped)" in Path(f"/proc/{command}/status").read_text())
        terminal.type("fg\n")
        terminal.read(r"(then more\.)", else_type="more\n")
        terminal.type("\x03")
        terminal.read(r"(interrupted)[^\n]*\n\$ ")
        terminal.type("echo ended with $?.\n")
        assert terminal.read(r"ended with (\d+)\.") == "130"
        with pytest.raises(ProcessLookupError):
            os.kill(worker, 0)
    finally:
        terminal.close()


@pytest.mark.slow
def test_a_terminal_shows_who_holds_the_lock_that_it_waits_for(shared: Cluster) -> None:
    """By process and machine, so that its user can go and look."""
    lock = [*PROGRAM, "lock", "busy", "--address", shared.servers[0].address]
    terminal = Terminal()
    with subprocess.Popen(lock, stdout=subprocess.PIPE, env=environment()) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline().startswith(b"token ")
            terminal.type(f"{' '.join(lock)} -- echo mine\n")
            assert int(terminal.read(r"waiting for lock busy, held by process (\d+) on ")) == holder.pid
            holder.send_signal(signal.SIGINT)
            terminal.read(r"(mine)\r\n")
        finally:
            holder.kill()
            terminal.close()


@pytest.mark.long
def test_a_waiting_command_outlasts_an_outage(cluster: Cluster) -> None:
    """So does a waiting thread."""
    (server,) = cluster.form(1).servers
    server.put("lock/primary/0", "holder")

    def hold() -> int:
        with client.lock("primary", ttl_s=TTL_S) as lock:
            return lock.token

    with ThreadPoolExecutor() as pool, SyncClient(server.address) as client:
        elect = "elect", "primary", "--address", server.address, "--ttl", str(TTL_S)
        command = pool.submit(run, *elect, "--", "echo", "elected")
        thread = pool.submit(hold)
        wait_until("both wait", lambda: len(client.kv.list("lock/").items) == 3)
        queued = client.kv.list("lock/").revision
        with suppress(LeaseLost), client.lease(ttl_s=2 * TTL_S) as lease:
            server.kill()
            wait_until("the outage is longer than their leases", lambda: not lease.is_held)
            server.start()
        cluster.leader().delete("lock/primary/0")

        assert command.result(DEADLINE_S).out == "elected\n"
        assert thread.result(DEADLINE_S) > queued
