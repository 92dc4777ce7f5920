"""On three replicas under load, a harmful release stops its own rollout, and no request fails."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from random import Random
from threading import Event, Lock

import pytest

from tests.ports import free_ports
from tests.support.command import PROGRAM, ROOT, typed
from tests.support.hosting import Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Replica:
    """A host under `quorate run`. As behind a load balancer, it gets requests whenever its probe passes."""

    def __init__(self, folder, stack):
        self.host, self._port, self._stack = Host(folder), free_ports(1), stack.enter_context(ExitStack())
        self._in_service, self._is_draining = Lock(), False

    def start(self, field):
        application = PROGRAM[0], "-m", "tests.support.probed_shop", field, str(self._port)
        self._process = self._stack.enter_context(self.host.running(PROGRAM[1], "run", "--", *application))
        self._is_draining = False

    def stop(self):
        self._is_draining = True
        with self._in_service:
            self._process.terminate()
            assert self._process.wait(DEADLINE_S) == 0, self.host.log
        self._stack.close()

    def _get(self, path):
        connection = HTTPConnection("127.0.0.1", self._port, timeout=DEADLINE_S)
        try:
            connection.request("GET", path)
            return connection.getresponse().read()
        finally:
            connection.close()

    def is_ready(self):
        with suppress(OSError):
            return self._get("/ready") == b"True"
        return False

    def deposit(self):
        """The sum; None if the replica is out of service. A failed request raises."""
        if not self._is_draining and self._in_service.acquire(blocking=False):
            try:
                return int(self._get("/deposit")) if self.is_ready() else None
            finally:
                self._in_service.release()
        return None


def test_a_release_that_renames_a_field_never_becomes_ready(tmp_path):
    sums, is_over = [], Event()

    def visit(seed):
        rng = Random(seed)
        while not is_over.wait(0.005):
            if total := rng.choice(replicas).deposit():
                sums.append(total)

    def serve_a_while():
        count = len(sums)
        wait_until("more requests are served", lambda: len(sums) > count + 200 or any(one.done() for one in visitors))

    with ExitStack() as stack:
        first, *_ = replicas = [Replica(tmp_path / name, stack) for name in "abc"]
        peers = " ".join(one.host.address for one in replicas)
        for one in replicas:
            one.host.variables |= {"PYTHONPATH": str(ROOT), "QUORATE_PEER": peers, "QUORATE_BOOTSTRAP_EXPECT": "3"}
            one.host.variables["QUORATE_NAME"] = one.host.folder.name
            one.start("balance")
        wait_until("all are ready", lambda: all(one.is_ready() for one in replicas))
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(is_over.set)
        visitors = [pool.submit(visit, seed) for seed in range(4)]
        serve_a_while()

        first.stop()
        first.start("cents")
        wait_until("the log says what to write", lambda: 'stored_as={"accounts.cents": "balance"}' in first.host.log)
        assert typed("health", "--ready", "--address", first.host.address).code == 0
        serve_a_while()
        assert not first.is_ready()

        first.stop()
        first.start("balance")
        wait_until("the rollback is ready", first.is_ready)
        serve_a_while()
        is_over.set()
        for one in visitors:
            one.result()
    print(f"{len(sums)} requests")
    assert sorted(sums) == [*range(1, len(sums) + 1)]
