"""Tools for testing a program that uses Quorate.

`MemoryClient` needs no server, and has a clock that your test controls. To test an application that calls `hosted()`,
see `quorate.pytest_plugin`. You can also run real servers inside the test process:

    from quorate.testing import quorate_servers

    def test_shop(quorate_servers):
        client = SyncClient(*quorate_servers.addresses)

The servers start in a second or two, and keep running until the last test has finished. You get one server, unless
your test asks for more with `@pytest.mark.parametrize("quorate_servers", [3], indirect=True)`. Without pytest, write
`with Servers(3) as servers`.

To run your own state machine, pass its class or `(3, Class)` as the parameter, or write `Servers(3, Class)`.
`check_state_machine` finds mistakes in that class that would make the servers differ.

`count_requests` counts the requests that the calls to a replicated class make. `check_shape` finds changes to such a
class that would harm its stored data.
"""

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree
from tempfile import mkdtemp
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from quorate.client import Client
from quorate.machine_check import check_state_machine as check_state_machine
from quorate.memory import MemoryClient as MemoryClient
from quorate.replicated.calls.costs import RequestCount as RequestCount
from quorate.replicated.calls.costs import count_requests as count_requests
from quorate.replicated.classes import Replicated, schema_of
from quorate.replicated.schema.shape_file import check_file
from storage.state_machine import StateMachine
from transport.system import require_posix
from transport.system.clock import real_monotonic
from transport.system.open_files import raise_open_files

if TYPE_CHECKING:
    from actors.config import NodeConfig

LOOK_S: Final = 0.01
READY_S: Final = 60.0
"""The startup timeout, generous enough for a busy machine."""
_OPEN_FILES: Final = 1024
"""Linux's usual limit.  The 256 of macOS are too few for a cluster and its clients in one process."""


class _RealTimeLoop(asyncio.SelectorEventLoop):
    """The servers' timers must keep running while a test has frozen the clock."""

    def time(self) -> float:
        return real_monotonic()


class Servers:
    """A cluster of `count` real servers for tests, which run on a background thread.

    Use it as `with Servers(3) as servers`. Entering the `with` block waits until every server is a voter and all
    features are available. The servers keep their data in a temporary directory.

    machine: The class of your own state machine, which the servers then run instead of the key-value store.

    The attribute `addresses` lists the servers' addresses, so you can connect with `SyncClient(*servers.addresses)`.
    """

    def __init__(self, count: int = 1, machine: Callable[[], StateMachine] | None = None) -> None:
        if callable(count):
            raise TypeError(
                "the first argument of Servers is the number of servers. Write Servers(1, Class), or "
                "Servers(machine=Class)"
            )
        if count < 1:
            raise ValueError(f"a cluster needs at least 1 server, not {count!r}")
        self.addresses = _free_addresses(count)
        self._machine = machine
        # `__enter__` sets these two. The thread runs all servers on one event loop, until `_end` is done.
        self._end: Future[None]
        self._thread: threading.Thread

    def __enter__(self) -> Self:
        require_posix("a server")
        raise_open_files(_OPEN_FILES)
        ready: Future[None] = Future()
        self._end = Future()
        self._thread = threading.Thread(target=self._run, args=(ready,), name="quorate servers", daemon=True)
        self._thread.start()
        ready.result()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._end.set_result(None)
        self._thread.join()

    def _run(self, ready: Future[None]) -> None:
        """The thread's work. An error during the start goes to `ready`, so that `__enter__` raises it."""
        try:
            # A TemporaryDirectory would not do, because a forked child would remove it when that child exits.
            folder = Path(mkdtemp(prefix="quorate-"))
            try:
                with asyncio.Runner(loop_factory=_RealTimeLoop) as runner:
                    runner.run(self._serve(folder, ready))
            finally:
                rmtree(folder, ignore_errors=True)
        except BaseException as error:
            if ready.done():
                raise
            ready.set_exception(error)

    async def _serve(self, folder: Path, ready: Future[None]) -> None:
        from actors.server.node import Node  # Tests in memory need none of a server's modules.

        nodes = [Node(self._config(folder, address), self._machine) for address in self.addresses]
        try:
            await asyncio.gather(*(node.start() for node in nodes))
            async with asyncio.timeout(READY_S), Client(*self.addresses, timeout_s=READY_S) as client:
                while sum(row["voter"] for row in await client.call("raft.peers")) < len(nodes):  # noqa: ASYNC110
                    await asyncio.sleep(LOOK_S)
            ready.set_result(None)
            await asyncio.wrap_future(self._end)
        finally:
            await asyncio.gather(*(node.stop() for node in nodes))

    def _config(self, folder: Path, address: str) -> NodeConfig:
        from actors.config import VOTERS_MAX_DEFAULT, NodeConfig

        others = [other for other in self.addresses if other != address]
        return NodeConfig(
            folder / address.rpartition(":")[2],  # Each data directory is named after its server's port.
            bind=address,
            http="off",
            peers=others,
            # The servers found the cluster together. A server without peers founds it alone, and needs no number.
            bootstrap_expect=len(self.addresses) if others else 0,
            max_voters=max(len(self.addresses), VOTERS_MAX_DEFAULT),
        )


def _free_addresses(count: int) -> list[str]:
    """Addresses with ports that are free now. All sockets stay open until the end, so that no port is given twice."""
    with ExitStack() as held:
        probes = [held.enter_context(socket.socket()) for _ in range(count)]
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        return [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]


try:
    import pytest
except ImportError:
    pass  # `Servers` does without it
else:

    @pytest.fixture(scope="session")
    def quorate_servers(request: pytest.FixtureRequest) -> Iterator[Servers]:
        """A pytest fixture that provides `Servers`, which keep running until the last test has finished.

        Import the fixture into your test module. It starts one server by default. To get three servers, mark your test
        with `@pytest.mark.parametrize("quorate_servers", [3], indirect=True)`. Instead of a number, the parameter can
        be the class of a state machine, or a pair such as `(3, Class)`.
        """
        given = getattr(request, "param", 1)
        if isinstance(given, tuple):
            arguments = given
        elif callable(given):
            arguments = (1, given)
        else:
            arguments = (given,)
        with Servers(*arguments) as servers:
            yield servers


def check_shape(cls: type[Replicated], path: str | os.PathLike[str], *, accept: Iterable[str] = ()) -> None:
    """Fail a test if a change to a class would harm the data that is already stored.

    Call it from a test, as in `check_shape(Desk, "desk.shape.json")`, and commit the file that the first run writes.
    The file records the types of the class, and sample rows from each version, on which the test runs the checks of
    a deploy. If a change is harmful, the AssertionError names each affected field, the harm, and what you can do
    about it.

    A harmless or accepted change updates the file. If the environment variable CI is set, the file is never written,
    and the test fails if the file is missing or out of date.

    accept: The ids of the findings that you want to allow, copied from the error message. An id accepts only that one
        change, so a later change to the same field is reported again. The ids in the `accept` of the class count too.
        If a deploy would refuse the change, its error has the same id.
    """
    # pytest then leaves this function out of the traceback.
    __tracebackhide__ = True
    if Replicated not in getattr(cls, "__mro__", ()):
        raise TypeError(f"check_shape takes a class that derives from Replicated, not {cls!r:.80}")
    if isinstance(accept, str):
        raise TypeError(f"accept must be a list, as in [{accept!r:.80}]")
    check_file(schema_of(cls), path, accept)
