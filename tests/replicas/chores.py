"""One module for the trial's worker and tasks.  Their containers run it with the argument `work` or `submit`."""

import signal
import sys

from quorate import Queue, Replicated, Table, command, consume, hosted, query


class Chores(Replicated, name="chores"):
    """No replica consumes this queue, so all progress is the worker's."""

    waiting: Queue[str]
    runs: Table[str, int]

    @command
    def submit(self, chore: str) -> None:
        self.waiting.append(chore)

    @command
    def do(self, chore: str) -> None:
        self.runs[chore] = self.runs.get(chore, 0) + 1

    @query
    def done(self) -> dict[str, int]:
        return dict(self.runs.items())


def work(chores):
    """Do chores until SIGTERM."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with consume(chores.waiting, chores.do):
        signal.pause()


def submit(chores):
    """Submit each line of the input."""
    for line in sys.stdin:
        chores.submit(line.strip())


if __name__ == "__main__":
    with hosted(timeout_s=60) as client:
        {"work": work, "submit": submit}[sys.argv[1]](Chores.on(client))
