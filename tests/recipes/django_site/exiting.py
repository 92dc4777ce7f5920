"""With `exit`, Python exits under a task that then needs a thread. With `resume`, another worker must finish it."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import django
from web import tasks

from quorate.replicated.workers.stops import is_exiting
from tests.support.waiting import wait_until

began = Event()


@tasks.task
def use_a_pool():
    began.set()
    pool = ThreadPoolExecutor()
    if sys.argv[1] == "exit":
        wait_until("Python exits", is_exiting)
        pool.shutdown()  # Some Pythons refuse the pool's thread by themselves.
    pool.submit(int).result()


if __name__ == "__main__":
    django.setup()
    tasks.default_task_backend.worker().start()
    if sys.argv[1] == "exit":
        Path("id").write_text(use_a_pool.enqueue().id)
        wait_until("the task runs", began.is_set)
    else:
        result = use_a_pool.get_result(Path("id").read_text())
        wait_until("the task has finished", lambda: result.refresh() or result.is_finished)
        assert (result.status, result.attempts) == ("SUCCESSFUL", 2), result.errors
