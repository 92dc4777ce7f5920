"""A program whose threads are greenlets: the blocking client holds none of them up."""

from __future__ import annotations

import subprocess
import sys

import pytest

from quorate.testing import Servers, quorate_servers
from tests.support.command import ROOT, environment
from tests.support.local_reader import LOCAL_READER

__all__ = ["quorate_servers"]

pytestmark = pytest.mark.recipes

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import os, sys, gevent
from quorate import SyncClient, singleton
from quorate.replicated.calls import costs
from tests.support.bank import Bank

costs.SLOW_S = 1_000  # A busy machine causes no warning.
client = SyncClient(*sys.argv[1:], timeout_s=20)

def count(number):
    for value in range(20):
        client.kv.put(f"count/{number}", str(value))
    return client.kv.get(f"count/{number}").value

assert [job.get() for job in [gevent.spawn(count, number) for number in range(50)]] == [b"19"] * 50

assert client.call("status")["role"] == "leader"

watch = client.kv.watch("watched")
update = gevent.spawn(next, iter(watch))
with client.lock("turn"):
    waiting = gevent.spawn(lambda: client.lock("turn").__enter__().token)
    gevent.spawn(client.kv.put, "watched", "1").get()
    assert update.get().changes[0].value == b"1"
    assert not waiting.ready()
assert waiting.get()

bank = Bank.on(client)

def fill():
    for rows in bank.count.watch():
        if rows < 20:
            bank.set({rows: 1})

with singleton(client, "filler", fill):
    for rows in bank.count.watch():
        bank.post("a call that shares a commit with the singleton's")
        if rows == 20:
            break
assert bank.count.stale().answer == 20

child = os.fork()
if not child:
    client.kv.put("child", "1")
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
assert client.kv.get("child").value == b"1"
"""


def test_greenlets_share_a_client(quorate_servers: Servers) -> None:
    """While one waits for an answer, a change or a lock, the others go on; so does a forked child."""
    command = [sys.executable, "-c", PROGRAM, *quorate_servers.addresses]
    run = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=90, check=False)
    assert (run.returncode, run.stderr) == (0, "")


@pytest.mark.parametrize("stride", [23, pytest.param(1, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_calls_of_greenlets_survive_an_interrupt_at_any_line(stride: int, quorate_servers: Servers, seed: int) -> None:
    """Each ends with its own outcome and in time, and the next call works."""
    arguments = ["greenlets", quorate_servers.addresses[0], str(seed), str(stride)]
    command = [sys.executable, "-m", "tests.support.interrupter", *arguments]
    run = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=850, check=False)
    assert run.returncode == 0, run.stderr


@pytest.mark.parametrize("loop", ["libev-cext", "libuv"])
def test_calls_that_began_before_a_fork_go_on_in_the_parent_only(loop: str, quorate_servers: Servers) -> None:
    """Each takes effect once. The child does its own work, with the client or without, and exits."""
    command = [sys.executable, "-W", "ignore", "-m", "tests.support.forking_greenlets", *quorate_servers.addresses]
    variables = environment() | {"GEVENT_LOOP": loop}
    run = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=90, check=False)
    assert (run.returncode, run.stderr) == (0, "")


IMPATIENT_GREENLET = """
import gevent.monkey; gevent.monkey.patch_all()
import os, time
from transport.client.local_route import ConnectionPool
from transport.local_socket import SocketTicket
from transport.system.unix_sockets import UnixSocket, new_name, remove_name

silent, name, own = UnixSocket(), new_name(), TimeoutError("the program's own")
silent.bind(name)
silent.listen()
try:
    with gevent.Timeout(0.01, own):
        ConnectionPool(SocketTicket(name, os.geteuid(), 1, b"", b"")).ask(b"", time.monotonic() + 600)
except TimeoutError as error:
    print(error is own)
finally:
    remove_name(name)
"""


def test_a_greenlets_own_timeout_is_not_taken_for_an_error_of_the_socket():
    """A TimeoutError is an OSError."""
    command = [sys.executable, "-c", IMPATIENT_GREENLET]
    assert subprocess.check_output(command, env=environment(), timeout=90).strip() == b"True"


GREENLETS = f"""import gevent.monkey; gevent.monkey.patch_all(){LOCAL_READER}
os.kill(int(sys.argv[2]), signal.SIGSTOP)
with gevent.Timeout(0.05, False):
    while True:
        check("ann")
gevent.spawn_later(0.05, os.kill, int(sys.argv[2]), signal.SIGCONT)
check("bob")
gevent.joinall([gevent.spawn(check, name) for name in ["ann", "bob"] * 20], raise_error=True)
"""


def test_greenlets_get_their_own_answers_by_the_local_socket(cluster):
    """A greenlet that waits lets the others run."""
    own = cluster.form().followers()[0]
    try:
        subprocess.run([sys.executable, "-c", GREENLETS, own.address, str(own.pid)], check=True, timeout=90)
    finally:
        own.resume()


def test_greenlets_pass_a_sleeping_batch():
    program = (
        "from gevent import monkey; monkey.patch_all(); import runpy, sys;"
        "runpy.run_path(sys.argv[1])['check_blocking_calls'](sys.argv[2])"
    )
    story = ROOT / "tests/unit/quorate/replicated/calls/test_waiting_batches.py"
    with Servers() as servers:
        command = [sys.executable, "-c", program, story, servers.addresses[0]]
        subprocess.run(command, env=environment(), check=True, timeout=60)
