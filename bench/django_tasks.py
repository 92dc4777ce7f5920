"""The processor time of a Django task, from `enqueue` to its stored result, beside the previous release.

    python -m bench.django_tasks

Each release has three servers and one program of its own, and their times are added up. The program enqueues its tasks
one by one while its worker runs them.
"""

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

import psutil

from tests.support.cluster import Cluster
from tests.support.command import ROOT
from tests.support.releases import PREVIOUS, program_of

_ROUNDS, _TASKS = 5, 300
_PROGRAM = """
import sys, threading, time
import django
from django.conf import settings

settings.configure(TASKS={"default": {"BACKEND": "quorate.django.tasks.TaskBackend"}})
django.setup()
from django.tasks import default_task_backend, signals, task

@task
def add(one, other):
    return one + other

finished = threading.Semaphore(0)
signals.task_finished.connect(lambda **_: finished.release(), weak=False)
with default_task_backend.worker():
    for line in sys.stdin:
        began = time.process_time()
        results = [add.enqueue(number, 1) for number in range(int(line))]
        for _ in results:
            finished.acquire()
        took_s = time.process_time() - began
        results[-1].refresh()
        assert results[-1].return_value == len(results)
        print(took_s, flush=True)
"""


class _Site:
    """The servers and the program of one release."""

    def __init__(self, stack: ExitStack, folder: Path, code: Path) -> None:
        cluster = stack.enter_context(closing(Cluster(folder)))
        cluster.program = sys.executable, str(code / "cli.py")
        self._servers = cluster.form(3).servers
        variables = {
            "PYTHONPATH": str(code),
            "QUORATE_CLIENT_ONLY": "true",
            "QUORATE_ADDRESS": self._servers[0].address,
        }
        self._program = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-c", _PROGRAM],
                cwd=folder,
                env=os.environ | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        )

    def milliseconds(self) -> float:
        """Run some tasks, and return the time of each."""
        before_s = self._servers_s()
        assert self._program.stdin
        assert self._program.stdout
        print(_TASKS, file=self._program.stdin, flush=True)
        own_s = float(self._program.stdout.readline())
        return 1000 * (own_s + self._servers_s() - before_s) / _TASKS

    def _servers_s(self) -> float:
        return float(sum(sum(psutil.Process(server.pid).cpu_times()[:2]) for server in self._servers))


def main() -> None:
    """Measure both releases alternately."""
    with tempfile.TemporaryDirectory(prefix="quorate-tasks-") as name, ExitStack() as stack:
        folder = Path(name)
        program_of(folder / "code", PREVIOUS)
        sites = _Site(stack, folder / "now", ROOT), _Site(stack, folder / "before", folder / "code")
        _warm_up, *rounds = ([site.milliseconds() for site in sites] for _ in range(_ROUNDS + 1))
    now, before = map(median, zip(*rounds, strict=True))
    print(f"{now:.1f} ms for each task, and {before:.1f} ms on {PREVIOUS}: {now / before:.2f} times as much")


if __name__ == "__main__":
    main()
