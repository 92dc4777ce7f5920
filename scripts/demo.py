"""`make demo`: start three servers, kill the leader during writes, and look for every acknowledged write and booking.

The servers are real processes with real files, as with `cluster up`. All of them are removed at the end.
"""

import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import click
from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_fixed

from actors.config import DEFAULT_PORT
from commands.cluster import READY_POLL_S, StatusReader, cluster_view, rows, wait_until_ready
from commands.local_cluster import LocalCluster, LocalServer, PortTakenError, Settings
from quorate import Replicated, SyncClient, Table, command, query
from storage.kv.messages.protocol import Found, decode_result, get, put
from transport.client.errors import ClientError
from transport.client.one_server import OneServerClient
from transport.errors import QuorateError

SERVERS = 3
FIRST_KEYS = 300
WRITE_BEFORE_KILL_S = 1.0
WRITE_AFTER_RECOVERY_S = 1.0
# For one attempt of a write. It is short, so that the time without a leader is measured, and not the timeout.
TRY_TIMEOUT_S = 0.25
WAIT_TIMEOUT_S = 30.0
PORT_TRIES = 20
PORT_TRY_STEP = 100

reader = StatusReader(None)
patiently = Retrying(
    retry=retry_if_exception_type(QuorateError),
    stop=stop_after_delay(WAIT_TIMEOUT_S),
    wait=wait_fixed(READY_POLL_S),
    reraise=True,
)
"""Repeats a call that fails, because the servers of a busy machine may hold an election at any time."""


class DemoError(QuorateError):
    """Something did not happen that the demo promises."""


class SeatTakenError(Exception):
    """The seat has been booked before."""


class Desk(Replicated, name="desk"):
    """A program's own state: the ticket of each booked seat."""

    seats: Table[str, UUID]

    @command
    def book(self, seat: str) -> UUID:
        """Book a free seat, and return its ticket."""
        if seat in self.seats:
            raise SeatTakenError(seat)
        self.seats[seat] = uuid4()
        return self.seats[seat]

    @query
    def ticket(self, seat: str) -> UUID | None:
        """The ticket of a seat, or None if it is free."""
        return self.seats.get(seat)


def main() -> None:
    """Run the demo. The exit code is 0 if everything went as promised."""
    began = time.monotonic()
    try:
        with tempfile.TemporaryDirectory(prefix="quorate-demo-") as folder, running_cluster(Path(folder)) as cluster:
            show(cluster)
        say(f"Done in {time.monotonic() - began:.0f} s. Try it by hand: python cli.py cluster up 3")
    except QuorateError as error:
        say(f"demo: {error}")
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)


def show(cluster: LocalCluster) -> None:
    """The story, from the first key to the last check."""
    follower = with_role(cluster.servers, "follower")
    step(f"2. Writing {FIRST_KEYS} keys to {follower.name}, a follower: it hands them to the leader")
    expected = {f"first-{number:04}": f"value {number}" for number in range(FIRST_KEYS)}
    took = timed(lambda: write_all(follower, expected))
    check(cluster.servers, expected)
    say(f"   {FIRST_KEYS} durable writes in {took:.1f} s, one after the other; every server has them all")

    leader = with_role(cluster.servers, "leader")
    step("3. Booking a seat in a Python class of this program: class Desk(Replicated)")
    with SyncClient(leader.address, timeout_s=WAIT_TIMEOUT_S) as client:
        ticket = Desk.on(client).book("A7")
    say(f'   desk.book("A7") returns the ticket {ticket}')

    step(f"4. Killing {leader.name}, the leader, with SIGKILL, while a client goes on writing")
    survivors = [server for server in cluster.servers if server is not leader]
    with Writer(survivors[0]) as writer:
        writer.write_for(WRITE_BEFORE_KILL_S)
        cluster.kill(leader)
        killed = time.monotonic()
        refused_s = writer.next_acknowledged(after=killed) - killed
        writer.write_for(WRITE_AFTER_RECOVERY_S)
    successor = with_role(survivors, "leader")
    say(f"   writes were refused for {refused_s:.2f} s; then {successor.name} led, and took them")

    expected |= writer.acknowledged
    step(f"5. Looking for every one of the {len(expected)} acknowledged keys")
    check(survivors, expected)
    say(f"   all there, on {' and on '.join(server.name for server in survivors)}")

    step(f"6. Asking a new Desk, connected to {successor.name}")
    check_desk(successor, ticket)

    step(f"7. Starting {leader.name} again, with the line it was started with")
    took = timed(lambda: start_again(cluster))
    check([leader], expected, lambda client, request: client.read_stale(request).answer)
    say(f"   {took:.1f} s later it has caught up: all {len(expected)} keys are in its own copy")
    say(cluster_view(rows(cluster, reader)))


@contextmanager
def running_cluster(folder: Path) -> Iterator[LocalCluster]:
    """Three servers on the first free ports, stopped at the end whatever happens."""
    step(f"1. Starting {SERVERS} servers, each a process of its own")
    with LocalCluster(folder).locked(create=True) as cluster:
        try:
            start_on_free_ports(cluster)
            took = timed(lambda: wait(cluster))
            say(f"   they found each other and elected a leader in {took:.1f} s")
            say(cluster_view(rows(cluster, reader)))
            yield cluster
        finally:
            step("Stopping the servers and removing their files")
            cluster.down()


def start_on_free_ports(cluster: LocalCluster) -> None:
    """Start the servers, on other ports if the usual ones are taken."""
    for number in range(PORT_TRIES):
        try:
            cluster.up(SERVERS, Settings(DEFAULT_PORT + PORT_TRY_STEP * number))
        except PortTakenError as error:
            taken = error
        else:
            return
    raise taken


def start_again(cluster: LocalCluster) -> None:
    """Start what does not run, and wait until every server has applied what is committed."""
    cluster.up(SERVERS, cluster.settings)
    wait(cluster)
    goal = max(status(server)["commit_index"] for server in cluster.servers)
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while min(status(server)["applied_index"] for server in cluster.servers) < goal:
        if time.monotonic() > deadline:
            raise DemoError(f"a server has not caught up within {WAIT_TIMEOUT_S:g} s")
        time.sleep(READY_POLL_S)


class Writer:
    """A client in a thread that writes one key after the other, and notes which were acknowledged when."""

    def __init__(self, server: LocalServer) -> None:
        self.acknowledged: dict[str, str] = {}
        self._address = server.address
        self._changed = threading.Condition()
        self._last = 0.0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write, name="writer", daemon=True)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def write_for(self, seconds: float) -> None:
        """Wait while the thread writes."""
        self._stop.wait(seconds)

    def next_acknowledged(self, after: float) -> float:
        """Wait for a write that was acknowledged after this time; returns when that was."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._last > after, WAIT_TIMEOUT_S):
                raise DemoError(f"no write was accepted within {WAIT_TIMEOUT_S:g} s of the leader's death")
            return self._last

    def _write(self) -> None:
        with OneServerClient(self._address, timeout_s=TRY_TIMEOUT_S) as client:
            while not self._stop.is_set():
                number = len(self.acknowledged)
                key, value = f"second-{number:05}", f"value {number}"
                try:
                    client.propose(put(key, value.encode()))
                except ClientError:
                    # Even if it was applied, writing the same value again does no harm.
                    continue
                with self._changed:
                    self.acknowledged[key] = value
                    self._last = time.monotonic()
                    self._changed.notify_all()


def write_all(server: LocalServer, pairs: dict[str, str]) -> None:
    """Write every pair, each after the one before it was acknowledged."""
    with OneServerClient(server.address) as client:
        for key, value in pairs.items():
            patiently(client.propose, put(key, value.encode()))


def check(
    servers: Iterable[LocalServer],
    expected: dict[str, str],
    read: Callable[[OneServerClient, bytes], bytes] = OneServerClient.read,
) -> None:
    """Raise DemoError unless each server answers every key with its value."""
    for server in servers:
        with OneServerClient(server.address) as client:
            for key, value in expected.items():
                found = decode_result(read(client, get(key)))
                if not isinstance(found, Found) or found.value != value.encode():
                    raise DemoError(f"{server.name} answers {found} for {key}, acknowledged as {value!r}")


def check_desk(server: LocalServer, ticket: UUID) -> None:
    """Raise DemoError unless the booking has survived, and keeps its seat from being booked again."""
    with SyncClient(server.address, timeout_s=WAIT_TIMEOUT_S) as client:
        desk = Desk.on(client)
        if (found := desk.ticket("A7")) != ticket:
            raise DemoError(f"seat A7 has the ticket {found}, but was booked with {ticket}")
        say(f'   desk.ticket("A7") is still {found}')
        try:
            desk.book("A7")
        except SeatTakenError as error:
            say(f'   desk.book("A7") raises {error!r}')
        else:
            raise DemoError("seat A7 was booked twice")


def status(server: LocalServer) -> Mapping[str, Any]:
    """The status of a server. Raises DemoError if it does not answer."""
    said = reader.read(server)
    if said is None:
        raise DemoError(f"{server.name} does not answer")
    return said


def with_role(servers: Sequence[LocalServer], role: str) -> LocalServer:
    """The first of the servers that has this role."""

    def find() -> LocalServer:
        for server in servers:
            if status(server)["role"] == role:
                return server
        raise DemoError(f"no server is a {role}")

    return patiently(find)


def wait(cluster: LocalCluster) -> None:
    """Wait until all servers agree."""
    wait_until_ready(cluster, reader, SERVERS, WAIT_TIMEOUT_S)


def timed(work: Callable[[], object]) -> float:
    """How many seconds the work took."""
    began = time.monotonic()
    work()
    return time.monotonic() - began


def step(text: str) -> None:
    """Announce the next part of the story."""
    click.echo()
    click.secho(text, bold=True)


def say(text: str) -> None:
    """Print a line of the story."""
    click.echo(text)


if __name__ == "__main__":
    main()
