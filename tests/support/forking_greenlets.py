"""A gevent program that forks while its greenlets are in calls. Arguments: the addresses of servers."""

if __name__ == "__main__":
    from gevent import monkey

    monkey.patch_all()

import os
import sys
from collections.abc import Callable
from functools import partial
from uuid import uuid4

import gevent
from gevent.event import Event

from quorate import SyncClient
from quorate.internals import has_local_socket
from quorate.replicated.calls import costs
from quorate.replicated.calls.runner import runner_of
from quorate.replicated.transactions.transaction import Transaction
from transport.system.greenlets import thread_starter

PARENT = os.getpid()
costs.SLOW_S = 1_000  # A busy machine causes no warning.
client = SyncClient(*sys.argv[1:], timeout_s=60)


def request(work: Callable[[], object]) -> None:
    """Neither its result nor its error may show in a child."""
    try:
        work()
    finally:
        if os.getpid() != PARENT:
            os.write(2, f"a child has gone on with {work}\n".encode())


def add(key: str, pause: Callable[[], object] = lambda: None) -> None:
    """Count in a key, which is also the call's instance."""

    def method(tx: Transaction) -> None:
        count = int(tx.get(key) or 0)
        pause()
        tx.put(key, b"%d" % (count + 1))

    runner_of(client).run(method, key)


def take_turn(name: str) -> None:
    """Wait for a lock."""
    with client.lock(name):
        pass


def fork_amid(calls: int, in_child: Callable[[], object]) -> None:
    """Fork beside so many commands, and beside one wait of each other kind."""
    key, is_in_method, has_forked = uuid4().hex, Event(), Event()
    while not has_local_socket(client):
        gevent.sleep(0.01)
    watch = iter(client.kv.watch(key))
    with client.lock(key, ttl_s=60):
        paused = gevent.spawn(request, partial(add, key, lambda: (is_in_method.set(), has_forked.wait())))
        is_in_method.wait()
        works = [partial(next, watch), partial(take_turn, key), partial(client.call, "status"), client.status]
        requests = [gevent.spawn(request, work) for work in [*works, *[partial(add, key)] * calls]]
        gevent.spawn(lambda: None).join()  # All have begun.
        thread_starter()(partial(request, lambda: "a consumer's job"))
        child = os.fork()
        has_forked.set()
        if not child:
            in_child()
            gevent.sleep(0.3)
            gevent.killall(requests, gevent.Timeout(), block=False)
            gevent.sleep(0.01)
            sys.exit()
    gevent.joinall([paused, *requests], raise_error=True)
    assert os.waitpid(child, 0)[1] == 0
    assert runner_of(client).run(lambda tx: tx.get(key)).value == b"%d" % (calls + 1)


def fork_beside_main() -> None:
    """gevent ends a process through its main greenlet, which is in a call here."""
    forker = gevent.spawn(lambda: os.fork() or sys.exit(7))
    client.status()
    assert os.waitstatus_to_exitcode(os.waitpid(forker.get(), 0)[1]) == 7


client.call("status")  # Its thread must not be in the midst of an import at a fork.
for count in (3, 30):  # direct, and in batches
    fork_amid(count, lambda: None)
    fork_amid(count, partial(add, uuid4().hex))
fork_beside_main()
