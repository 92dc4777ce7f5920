"""A soak: a cluster of three beside other work that fills every processor: `python -m tests.soak --minutes 30`.

Clients watch by the library and by server-sent events, hand locks over, keep leases and let them end, come and go, and
some are killed. Others read much and slowly, write large values, back up and leave sessions behind. Nothing else goes
wrong. So every change, every free lock and every ended lease has to be told within a second, nothing may be lost or
told twice, servers may not grow in memory, open files or on the disk, and nobody may call an election.

Prints a line a minute, and in the end how late everything was and how large the servers were. Ends with 0 if all of it
held, 1 if not, 2 for wrong usage, and 130 when interrupted. A failed soak leaves its history and the servers' logs and
files in its report.
"""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Final

import click
from attrs import define, field

from quorate import Client
from storage.kv.messages.protocol import TXN_OPS_MAX
from storage.kv.state.history import BYTES_MAX, CHANGES_MAX
from storage.sessions import SessionLimits
from tests.histories.verdict import judge
from tests.soak.crowd import Crowd
from tests.soak.lateness import FREE, Failed, Kind, Lateness
from tests.soak.load import ARCHIVE_KEYS, ARCHIVE_VALUE, LARGE_VALUE, Load, archived, open_sessions
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.tool import run_tool
from transport.util.text import counted

EXIT_FAILED: Final = 1
SERVERS: Final = 3
HISTORY_FILE: Final = "history.jsonl"
LOOK_S: Final = 0.1
SAMPLE_S: Final = 5.0
MINUTE_S: Final = 60.0
ANSWER_MAX_S: Final = 10.0
OTHER_WORK: Final = "while True: pass"

SESSIONS_AT_ONCE: Final = 4_096
"""What servers remember at most is filled before anything is measured: whatever grows then grows for ever."""

MIB: Final = 2**20
GROWTH_MAX: Final = {"MiB of memory": 16.0, "open files": 8.0, "MiB on the disk": 32.0}
"""By how much a server may be larger in the last third of the run than in the first.

Resident memory wanders by about 10 MiB between two thirds while the live heap stays the same: the allocator keeps
some of what was freed. Steady growth stands out most against that between the thirds that are farthest apart.
A file has room for the most that it ever held, and how much log lies between two snapshots is chance.
"""


def size_of(server: Server) -> dict[str, float]:
    """How large a server is now, by what may not grow."""
    process = Path(f"/proc/{server.pid}")
    pages = int((process / "statm").read_text("ascii").split()[1])
    on_disk = 0
    for path in server.data_dir.rglob("*"):
        with suppress(FileNotFoundError):
            on_disk += path.stat().st_size
    sizes = pages * os.sysconf("SC_PAGE_SIZE") / MIB, len(os.listdir(process / "fd")), on_disk / MIB
    return dict(zip(GROWTH_MAX, sizes, strict=True))


@define
class Soak:
    """One run. sizes: of each server, from the beginning; elections: how many terms began since then."""

    cluster: Cluster
    lateness: Lateness
    minutes: float
    seed: int
    sizes: dict[Server, list[dict[str, float]]] = field(factory=dict, init=False)
    elections: int = field(default=0, init=False)

    async def run(self) -> None:
        """Until time is up. Raises Failed when a promise is broken."""
        revision = await self._fill()
        crowd = Crowd(self.cluster.servers, self.lateness, self.seed, revision)
        load = Load(self.cluster.servers, self.lateness, self.seed, self.cluster.folder)
        term = self._term()
        at_work = asyncio.create_task(_run_both(crowd, load))
        try:
            began = time.monotonic()
            sample, minute = began + SAMPLE_S, began + MINUTE_S
            while (now := time.monotonic()) < began + self.minutes * MINUTE_S:
                await asyncio.sleep(LOOK_S)
                self.lateness.look()
                if at_work.done():
                    at_work.result()
                if now >= sample:
                    sample += SAMPLE_S
                    self._sample()
                if now >= minute:
                    minute += MINUTE_S
                    click.echo(f"minute {round((now - began) / MINUTE_S)}: {self._line(crowd)}")
                    # What is recorded stays: to look at it again and again would make this program late.
                    gc.freeze()
                    await asyncio.to_thread(self._check_term, term)
            await asyncio.to_thread(self._check_term, term)
            self.lateness.look()
            self.check_growth()
        finally:
            at_work.cancel()
            with suppress(asyncio.CancelledError):
                await at_work

    async def _fill(self) -> int:
        """Fill what servers remember, and return the store's revision."""
        async with Client(*(server.address for server in self.cluster.servers), timeout_s=60.0) as client:
            for first in range(0, ARCHIVE_KEYS, TXN_OPS_MAX):
                numbers = range(first, first + TXN_OPS_MAX)
                await client.kv.put_many({archived(number): ARCHIVE_VALUE for number in numbers})
            for _ in range(SessionLimits().sessions_max // SESSIONS_AT_ONCE):
                await open_sessions(client, SESSIONS_AT_ONCE)
            for number in range(CHANGES_MAX // TXN_OPS_MAX):
                revision = await client.kv.put_many({f"fill/{key}": f"{number}" for key in range(TXN_OPS_MAX)})
            for _ in range(BYTES_MAX // len(LARGE_VALUE) + 1):
                revision = await client.kv.put("fill/large", LARGE_VALUE)
            await client.kv.delete("fill/large")
        return revision

    # --- elections --------------------------------------------------------------------------------------------------

    def _term(self) -> int:
        return max(int(server.ask("status", timeout_s=ANSWER_MAX_S)["term"]) for server in self.cluster.servers)

    def _check_term(self, term: int) -> None:
        with self.lateness.has_to_work("to ask for the term"):
            now = self._term()
            self.elections = now - term
            if self.elections:
                self.lateness.fail(f"an election without a cause: term {now} after {term}")

    # --- growth -----------------------------------------------------------------------------------------------------

    def _sample(self) -> None:
        for server in self.cluster.servers:
            if not server.is_running:
                self.lateness.fail(f"{server} has ended by itself")
                return
            self.sizes.setdefault(server, []).append(size_of(server))

    def _thirds(self) -> Iterator[tuple[Server, str, float, float]]:
        """How large each server was, by what: in the first third of the run, and in the last one."""
        for server, sizes in self.sizes.items():
            third = len(sizes) // 3
            for what in GROWTH_MAX if third else ():
                first, last = sizes[:third], sizes[2 * third :]
                yield server, what, median(one[what] for one in first), median(one[what] for one in last)

    def check_growth(self) -> None:
        """Raises Failed if a server has grown by more than it may."""
        for server, what, first, last in self._thirds():
            if last > first + GROWTH_MAX[what]:
                raise Failed(f"{server} grows: {last - first:.1f} {what} more in the last third of the run")

    def table(self) -> str:
        """How large the servers were, and how well they led."""
        rows = ["| | first third | last third | may grow by |", "|---|---|---|---|"]
        for server, what, first, last in self._thirds():
            rows.append(f"| {server}: {what} | {first:.1f} | {last:.1f} | {GROWTH_MAX[what]:g} |")
        slowest_s = max(self.lateness.seconds[Kind.WRITE], default=0.0)
        return "\n".join([*rows, "", f"elections: {self.elections}; slowest write: {slowest_s * 1000:.0f} ms"])

    def _line(self, crowd: Crowd) -> str:
        limited = {kind: seconds for kind, seconds in self.lateness.seconds.items() if kind not in FREE}
        latest, kind = max((max(seconds, default=0.0), kind) for kind, seconds in limited.items())
        sizes = [each[-1] for each in self.sizes.values()]
        return (
            f"{sum(map(len, limited.values())):,} times told, {latest * 1000:.0f} ms late at most ({kind}); "
            f"{counted(crowd.came, 'client')} came and went; "
            + "; ".join(f"{what} {', '.join(f'{one[what]:.0f}' for one in sizes)}" for what in GROWTH_MAX)
        )


async def _run_both(crowd: Crowd, load: Load) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(crowd.run())
        group.create_task(load.run())


@contextmanager
def other_work() -> Iterator[None]:
    """Fill every processor."""
    workers = [subprocess.Popen([sys.executable, "-c", OTHER_WORK]) for _ in range(os.cpu_count() or 1)]
    try:
        yield
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()


@click.command(help=__doc__)
@click.option("--minutes", type=click.FloatRange(min=0.1), default=30.0, show_default=True, help="How long.")
@click.option(
    "--late",
    "late_s",
    type=click.FloatRange(min=0.1),
    default=1.0,
    show_default=True,
    help="Nobody may be told more seconds late. Give more on a machine that others keep busy too.",
)
@click.option("--seed", type=click.IntRange(min=0), help="Of what clients do; random if not given.")
@click.option(
    "--report", type=click.Path(path_type=Path), default=Path("soak-report"), show_default=True, help="The folder."
)
@click.pass_context
def soak(ctx: click.Context, minutes: float, late_s: float, seed: int | None, report: Path) -> None:
    """Run it and end with the exit code."""
    if report.exists():
        raise click.UsageError(f"{report} is there from an earlier run: remove it, or give another --report")
    seed = secrets.randbits(32) if seed is None else seed
    click.echo(
        f"seed {seed}: {SERVERS} servers for {minutes:g} minutes beside other work on {os.cpu_count()} processors"
    )
    cluster, lateness = Cluster(report / "cluster"), Lateness(late_s)
    run = Soak(cluster, lateness, minutes, seed)
    why = ""
    try:
        with other_work():
            for _ in range(SERVERS):
                cluster.add("--history-age", "0").start()  # so that the history is full from the beginning
            cluster.agree()
            asyncio.run(run.run())
    except Failed as failure:
        why = str(failure)
    finally:
        cluster.close()
    history = lateness.recorder.history()
    verdict = judge(history)
    click.echo(f"{lateness.table()}\n\n{run.table()}\n{verdict.held}")
    why = why or "; ".join(map(str, verdict.violations[:1]))
    if why:
        history.save(report / HISTORY_FILE)
        click.echo(f"FAILED: {why}; see {report}, and python -m tests.histories {report / HISTORY_FILE}")
        ctx.exit(EXIT_FAILED)
    shutil.rmtree(report)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; returns its exit code."""
    return run_tool(soak, "tests.soak", arguments)


if __name__ == "__main__":
    # A signal to it is meant for its servers too, which are in sessions of their own.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
