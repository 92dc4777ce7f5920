"""The servers of the previous release are upgraded in place, and no call of an application fails."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from storage.levels import LEVEL
from tests.support.command import PROGRAM, environment
from tests.support.process import Process
from tests.support.releases import PREVIOUS, VERSIONS, level_of
from tests.support.spenders import Spenders
from tests.support.waiting import wait_until
from transport.version import __version__

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

CALLS_BETWEEN_STEPS = 20

# The program handles no error and has the default timeout, so a single failed call ends it.
CALLER = """
import sys
from dataclasses import dataclass
from itertools import count

from quorate import Counter, Replicated, SyncClient, Table, command, query

@dataclass
class Order:
    code: str

class Shop(Replicated, name="shop"):
    orders: Table[int, Order] = Table(unique=["code"])
    sold: Counter

    @command
    def order(self, code: str) -> tuple[int, int]:
        self.sold.add(1)
        return self.orders.add(Order(code)), self.sold.value

    @query
    def find(self, code: str) -> list[int]:
        return [key for key, _ in self.orders.by("code").find(code)]

name, *addresses = sys.argv[1:]
with SyncClient(*addresses) as client:
    shop = Shop.on(client, name)
    for number in count(1):
        key, sold = shop.order(str(number))
        assert (sold, shop.find(str(number))) == (number, [key])
        print("ordered", flush=True)
"""


def wait_for_calls(callers):
    for caller in callers:

        def calls(caller=caller):
            caller.check_running()
            return caller.log.read_text().count("ordered\n")

        goal = calls() + CALLS_BETWEEN_STEPS
        wait_until(f"{caller} has made more calls", lambda goal=goal: calls() >= goal)


@pytest.fixture
def callers(cluster, previous, tmp_path):
    """Programs with the old and the new library call three old servers, and each command must take effect once."""
    cluster.program = previous
    cluster.form(3)
    with ExitStack() as stack:
        callers = []
        for name, (python, cli) in {"old-library": previous, "new-library": PROGRAM}.items():
            line = [python, "-c", CALLER, name, *cluster.addresses]
            caller = Process(tmp_path, name, *line, cwd=Path(cli).parent, env=environment())
            callers.append(stack.enter_context(caller))
        wait_for_calls(callers)
        yield callers


@pytest.fixture
def spenders(cluster, callers, tmp_path):
    """A program with the new library compares counters, which the old servers know nothing of."""
    with ExitStack() as stack:
        spenders = Spenders(stack, tmp_path, cluster.addresses, 1)
        spenders.wait_for_rounds()
        yield spenders


def restart(cluster, callers, server, program):
    assert server.stop() == 0
    wait_for_calls(callers)
    server.program = program
    server.start()
    cluster.agree()
    wait_for_calls(callers)


def assert_is_upgraded(cluster, callers, spenders):
    for server in cluster.servers:
        server.wait_status("the level rises", lambda status: status["level"] == LEVEL)
    wait_for_calls(callers)
    spenders.wait_for_rounds()
    assert [call for call in spenders.stop_and_check() if call.error] == []
    cluster.leader().check_replicas_agree()


def test_no_call_fails_while_three_servers_are_upgraded(cluster, previous, callers, spenders):
    leader = cluster.leader()
    second, last = (server for server in cluster.servers if server is not leader)
    restart(cluster, callers, leader, PROGRAM)
    restart(cluster, callers, second, PROGRAM)
    # While the last old server is down, all running servers know the new level, but the level must not rise.
    restart(cluster, callers, last, previous)
    restart(cluster, callers, last, PROGRAM)
    assert_is_upgraded(cluster, callers, spenders)


@pytest.mark.long
def test_no_call_fails_while_an_upgrade_is_held_rolled_back_and_made_for_good(cluster, previous, callers, spenders):
    held = level_of(PREVIOUS)
    for program, version in (PROGRAM, __version__), (previous, VERSIONS[PREVIOUS]):
        for server in cluster.servers:
            server.variables["QUORATE_MAX_LEVEL"] = str(held)
            restart(cluster, callers, server, program)
            assert server.ask("raft.snapshot")["ok"]
        assert {(one.status()["version"], one.status()["level"]) for one in cluster.servers} == {(version, held)}
        cluster.leader().check_replicas_agree()
    for server in cluster.servers:
        del server.variables["QUORATE_MAX_LEVEL"]
        restart(cluster, callers, server, PROGRAM)
    assert_is_upgraded(cluster, callers, spenders)
