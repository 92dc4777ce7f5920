"""Does one client harm another?  Exits with 1 if so.

    python -m bench.neighbours [--seconds 3] [ROW ...]

Three servers have 1 GiB each.  In each row one client misbehaves at one port of the leader, while another user writes,
reads and watches there.  A ROW is a port, a misbehaviour, or both: grpc, unread-ranges, grpc/unread-ranges.

"CPU s" is the most processor time that the leader used during one call: judge by it on a busy machine.  "MiB" is the
leader's peak.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread
from typing import Any, Final, Literal

from attrs import frozen

from bench.adapters.port_clients import (
    BROKEN,
    PORTS,
    TIMEOUT_S,
    Call,
    Grpc,
    Http,
    ask,
    report,
    spelling,
    wait_until_ready,
)
from bench.adapters.secured_server import SecuredServer, secured_server, write_users
from bench.harness.usage import cpu_s, forget_peak_rss, peak_rss_mb

MEMORY_BYTES: Final = 1 << 30
CAPPED: Final = ("sh", "-c", f'ulimit -d {MEMORY_BYTES >> 10} && exec "$@"', "sh", sys.executable, "cli.py")
CALL_MAX_S: Final = 0.5
WATCH_MAX_S: Final = 1.0
LARGE_KEYS: Final = 30
LARGE: Final = b"x" * 1_000_000
SHOP: Final = "shop/large/"


@frozen
class Timing:
    """How long a put or a get took, and the server's processor time meanwhile."""

    took_s: float
    cpu_s: float


@frozen
class Misbehaviour:
    """A call that a client makes many times at once.

    is_refused: the answer to it alone; None if unchecked.  rounds: its row takes so many times --seconds.
    """

    call: Callable[[Any], Call]
    at_once: int
    manner: Literal["repeated", "unread", "unfinished", "pinging", "flooding", "in parts"]
    is_refused: bool | None = False
    user: str = "reader"
    ports: tuple[str, ...] = tuple(PORTS)
    rounds: int = 1


MISBEHAVIOURS: Final = {
    "too-many-operations": Misbehaviour(lambda port: port.too_many_operations(), 32, "repeated", True, "writer"),
    "largest-transactions": Misbehaviour(lambda port: port.largest_txn("shop/none"), 200, "repeated", user="writer"),
    "too-large": Misbehaviour(lambda port: port.put("shop/body", LARGE * 15), 100, "repeated", None, "writer"),
    # Only ZeroMQ reads on while the server does not.
    "flood": Misbehaviour(lambda port: port.put("shop/body", LARGE), 16, "flooding", True, ports=("native",)),
    "too-large-flood": Misbehaviour(
        lambda port: port.put("shop/body", LARGE * 15), 4, "flooding", None, ports=("native",)
    ),
    "batch-flood": Misbehaviour(
        lambda port: port.puts("shop/body", [LARGE] * 4), 4, "flooding", True, ports=("native",)
    ),
    "endless-parts": Misbehaviour(lambda port: port.put("shop/body", LARGE), 2, "in parts", True, ports=("native",)),
    "ranges": Misbehaviour(lambda port: port.range(SHOP), 200, "repeated"),
    "past-ranges": Misbehaviour(lambda port: port.range(SHOP, LARGE_KEYS), 200, "repeated"),
    "unread-ranges": Misbehaviour(lambda port: port.range(SHOP), 200, "unread"),
    "unread-watches": Misbehaviour(lambda port: port.watch(SHOP, 2), 1_000, "unread", None),
    "unread-observes": Misbehaviour(
        lambda port: port.observe(SHOP[:-1]), 1_000, "unread", None, ports=("json", "grpc")
    ),
    # ZeroMQ has no call that sends half a frame.
    "unfinished-bodies": Misbehaviour(
        lambda port: port.put("shop/body", LARGE), 300, "unfinished", user="writer", ports=("http", "json", "grpc")
    ),
    "pings": Misbehaviour(lambda port: port.get("shop/none"), 8, "pinging", ports=("grpc",)),
    "leases": Misbehaviour(lambda port: port.grant(), 64, "repeated", user="writer"),
    "forbidden-calls": Misbehaviour(lambda port: port.forbidden(), 64, "repeated", True),
    # These are last, since they leave the history full.  They take long enough for several snapshots.
    "medium-writes": Misbehaviour(
        lambda port: port.put("shop/body", LARGE[:200_000]), 64, "repeated", user="writer", rounds=3
    ),
    "large-writes": Misbehaviour(lambda port: port.put("shop/body", LARGE), 16, "repeated", user="writer", rounds=5),
}


def misbehave(server: SecuredServer, port: str, name: str, pipe: Pipe) -> None:
    """Go on until this process is killed.  First tell the pipe what is wrong with the call alone, or ""."""
    how, connect = MISBEHAVIOURS[name], PORTS[port]
    first = connect(server, how.user)
    call, problem = how.call(first), ""
    if how.is_refused is not None:
        first.send(call)
        if bool(why := first.refusal()) != how.is_refused:
            problem = f"the call alone got {why or 'no refusal'}"
    pipe.send(problem)
    each = 1 if how.manner in ("pinging", "flooding", "in parts") else min(how.at_once, first.calls_max)

    def use_one_connection() -> None:
        while True:
            with suppress(*BROKEN), closing(connect(server, how.user)) as connection:
                send: Any = connection.send
                for _ in range(each):
                    send(call, **({"missing": 1} if how.manner == "unfinished" else {}))
                while how.manner == "repeated":
                    connection.refusal()
                    send(call)
                while how.manner == "flooding":
                    send(call)
                while how.manner == "in parts":
                    send(call, parts=1_000)
                while how.manner == "pinging" and isinstance(connection, Grpc):
                    connection.ping()
                Event().wait()

    for _ in range(how.at_once // each):
        Thread(target=use_one_connection, daemon=True).start()
    pipe.poll(None)  # ends with the parent


@contextmanager
def misbehaving(server: SecuredServer, port: str, name: str) -> Iterator[None]:
    """Run the client in a process of its own, so that it does not slow the measurement."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["bench.adapters.port_clients"])
    ours, theirs = context.Pipe()
    process = context.Process(target=misbehave, args=(server, port, name, theirs))
    process.start()
    try:
        if problem := ours.recv() if ours.poll(TIMEOUT_S) else "the misbehaving client did not begin":
            raise ConnectionError(problem)
        yield
    finally:
        process.kill()
        process.join()


def work_steadily(server: SecuredServer, port: str, prefix: str, seconds: float, timings: list[Timing]) -> None:
    """Put, get and watch, and time each put and get.  Raises one of BROKEN at a refusal or a missing change."""
    after, heard = report(server, "/v1/kv?prefix=none")["revision"], bytearray()
    written: list[str] = []

    def watch() -> None:
        with suppress(*BROKEN), closing(PORTS[port](server, "steady")) as watcher:
            for data in watcher.follow(prefix, after):
                heard.extend(data)
                if spelling(watcher, prefix + "last") in heard[-4_096:]:
                    return

    watching = Thread(target=watch, daemon=True)
    watching.start()
    with closing(PORTS[port](server, "steady")) as writer:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            key = f"{prefix}{len(written):06}"
            # Small answers need no room at the server, so some are large.
            value = LARGE[: 100 if len(written) % 5 else 70_000]
            for call in (writer.put(key, value), writer.get(key)):
                began, used_s = time.monotonic(), cpu_s(server.pid)
                ask(writer, call)
                timings.append(Timing(time.monotonic() - began, cpu_s(server.pid) - used_s))
            written.append(key)
            time.sleep(0.05)
        ask(writer, writer.put(prefix + "last", b""))
        watching.join(WATCH_MAX_S)
        if missing := sum(spelling(writer, key) not in heard for key in [*written, prefix + "last"]):
            raise ConnectionError(f"the watcher lacks {missing} changes")


@contextmanager
def cluster() -> Iterator[list[SecuredServer]]:
    """Three servers with large keys.  The first has founded the cluster, and leads it."""
    with TemporaryDirectory(prefix="quorate-neighbours-") as name, ExitStack() as stack:
        folder = Path(name)
        write_users(folder)
        first = stack.enter_context(secured_server(folder, program=CAPPED))
        others = [
            stack.enter_context(secured_server(folder, "--peer", first.address, program=CAPPED)) for _ in range(2)
        ]
        for server in (first, *others):
            wait_until_ready(server, voters=3, timeout_s=90)
        with closing(Http(first, "admin")) as admin:
            for number in range(LARGE_KEYS):
                ask(admin, admin.put(f"{SHOP}{number}", LARGE))
        yield [first, *others]


def run_row(servers: list[SecuredServer], row: str, seconds: float) -> bool:
    """Print one row, and return whether nobody was harmed."""
    port, name = row.split("/")
    before = [report(server, "/v1/status") for server in servers]
    leader = servers[max(range(len(servers)), key=lambda at: before[at]["role"] == "leader")]
    forget_peak_rss(leader.pid)
    logged, misses = leader.log.stat().st_size, []
    timings: list[Timing] = []
    try:
        with misbehaving(leader, port, name):
            work_steadily(leader, port, f"till/{row}/", seconds * MISBEHAVIOURS[name].rounds, timings)
        if [report(server, "/v1/status")["term"] for server in servers] != [status["term"] for status in before]:
            misses.append("an election")
    except BROKEN as error:
        misses.append(str(error)[:160])
    if (slowest_s := max((one.took_s for one in timings), default=0)) > CALL_MAX_S:
        misses.append("a slow call")
    if b"MemoryError" in leader.log.read_bytes()[logged:]:
        misses.append("out of memory")
    peak_mb = peak_rss_mb(leader.pid) if leader.is_running() else 0
    figures = f"{len(timings):5} {slowest_s:10.3f} {max((one.cpu_s for one in timings), default=0):6.2f} {peak_mb:5.0f}"
    print(f"{row:28} {figures}  {'MISS: ' + '; '.join(misses) if misses else 'ok'}", flush=True)
    return not misses


def main() -> None:
    """Run the rows of the command line, or all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join([*PORTS, *MISBEHAVIOURS]))
    parser.add_argument("--seconds", type=float, default=3.0, help="of each row")
    options = parser.parse_args()
    names = {
        f"{port}/{name}": {port, name, f"{port}/{name}"} for name, how in MISBEHAVIOURS.items() for port in how.ports
    }
    if unknown := set(options.rows).difference(*names.values()):
        parser.error(f"there is no row {min(unknown)}: --help lists them")
    rows = [row for row in names if not options.rows or names[row].intersection(options.rows)]
    files = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 65_536)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    print(f"{'port/misbehaviour':28} calls  slowest s  CPU s   MiB", flush=True)
    misses = 0
    while rows:
        with cluster() as servers:
            while rows:
                misses += not run_row(servers, rows.pop(0), options.seconds)
                if not all(map(_settles, servers)):
                    print("MISS: a server has not recovered; the next rows get new servers")
                    misses += 1
                    break
    sys.exit(misses > 0)


def _settles(server: SecuredServer) -> bool:
    """Wait until a server is idle: the work that one row has left must not count for the next."""
    for _ in range(200):
        before = cpu_s(server.pid)
        time.sleep(0.05)
        if cpu_s(server.pid) == before:
            with suppress(*BROKEN):
                return bool(report(server, "/v1/kv?prefix=none"))
    return False


if __name__ == "__main__":
    main()
