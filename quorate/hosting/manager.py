"""Finds a worker's manager, and tells whether that is stopping.

The last worker has to know why it ends. If it is being replaced, the server must stay. If the program ends, the worker
must wait for the server to stop, since the end of a container's main process kills all others. Neither WSGI nor ASGI
gives the reason, so `ProcessManager.is_stopping` infers it from what gunicorn and uvicorn do. Under any other manager,
the server stops when the manager has ended.

`GunicornWorker` solves a second problem. gunicorn halts the whole program if a worker fails to boot, but a worker that
has failed only because the cluster was being restored from its backups should be replaced instead.
"""

import multiprocessing
import os
import signal
import sys
import traceback
from contextlib import suppress
from typing import Any, Final, NoReturn

from transport.system.forks import is_uwsgi_master
from transport.system.processes import facts_of, is_forked, own_listeners, sockets_of

_RELOADERS: Final = ("RUN_MAIN", "WERKZEUG_RUN_MAIN")
"""The development servers of Django and Flask set these variables for their worker."""


class ProcessManager:
    """The manager of this process."""

    def __init__(self, pid: int) -> None:
        self.name = process_name(pid)
        self._pid = pid
        self._listeners = own_listeners() & sockets_of(pid)
        """The listening sockets that this process shares with its manager."""

    def is_stopping(self) -> bool:
        """Whether the manager is known to be ending its workers for good."""
        # gunicorn's master closes its listening sockets before it stops the workers.
        if self._listeners - sockets_of(self._pid):
            return True
        # The rest is for uvicorn's own manager, which starts its workers with `multiprocessing`. It must not apply to
        # gunicorn's UvicornWorker, which has a server of uvicorn too, but is signalled for a mere reload as well.
        if multiprocessing.parent_process() is None:
            return False
        # uvicorn's handler for SIGTERM is a method of its server. At the end, uvicorn signals its workers, which sets
        # `should_exit`. A worker that has only reached its limit of requests ends without that flag.
        server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
        config = getattr(server, "config", None)
        # With `reload`, the parent is a reloader, which signals its worker in order to replace it.
        has_workers = getattr(config, "workers", 1) > 1 and not getattr(config, "reload", False)
        return has_workers and getattr(server, "should_exit", False) is True


def find_manager() -> ProcessManager | None:
    """The manager of this process; None if this is the main process of its program."""
    if is_uwsgi_master() and sys.modules["uwsgi"].masterpid():  # The id is 0 without --master.
        # uWSGI's master is its own manager, because a reload starts the program anew in this same process.
        return ProcessManager(os.getpid())
    parent = os.getppid()
    is_spawned = multiprocessing.parent_process() is not None or any(map(os.environ.get, _RELOADERS))
    with suppress(OSError):
        # `is_forked` means forked without a later exec, as gunicorn's workers are. A daemon is forked in that way too,
        # but has left the session of its parent, which will not replace it.
        if is_spawned or (is_forked() and os.getsid(parent) == os.getsid(0)):
            return ProcessManager(parent)
    return None


class GunicornWorker:
    """This process as a worker of gunicorn, which catches the error of a failed start and then halts the program."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker

    def has_failed(self, *, is_ready: bool) -> bool:
        """At the process's exit: whether this worker ends without having been asked to, and before it has served.

        gunicorn clears `alive` when it asks a worker to end. Its flag `booted` is not enough, because an ASGI lifespan
        runs after that is set. So the worker has served only if Quorate's server `is_ready` too. A child that the
        worker has forked runs the same exit handlers, which is why we compare the process ids.
        """
        worker = self._worker
        return bool(worker.pid == os.getpid() and worker.alive and not (worker.booted and is_ready))

    @staticmethod
    def end_to_be_replaced() -> NoReturn:
        """Exit with a code on which gunicorn starts another worker.  An exit handler has no other way to set one."""
        for stream in sys.stdout, sys.stderr:
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(1)


def find_gunicorn_worker() -> GunicornWorker | None:
    """The worker of gunicorn that has called this, if any.  gunicorn keeps it in no global."""
    if base := sys.modules.get("gunicorn.workers.base"):
        for stack_frame, _ in traceback.walk_stack(sys._getframe()):
            if stack_frame.f_code.co_name == "init_process" and isinstance(
                worker := stack_frame.f_locals.get("self"), base.Worker
            ):
                return GunicornWorker(worker)
    return None


def process_name(pid: int | str) -> str | None:
    """A process's id with its start time, since ids are used again; None if it has ended."""
    try:
        facts = facts_of(int(pid))
    except OSError, ValueError:
        return None
    return None if facts is None or facts.is_zombie else f"{pid}-{facts.started}"
