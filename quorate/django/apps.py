"""The two forms of the Django app, of which a project lists one in INSTALLED_APPS.

Both install the outbox. With "quorate.django", Django picks `Workers`, because that is the `default`, and each web
process then also runs tasks. The workers, one for each queue of tasks, start at the first request. Any earlier moment
would also start them in management commands, in tests, and in a parent process that only forks the web server's
processes.
"""

import asyncio
import signal
import sys
from contextvars import Context
from threading import Lock
from typing import TYPE_CHECKING, Any

from django.apps import AppConfig
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import request_started
from django.utils.module_loading import import_string

if TYPE_CHECKING:
    from quorate import consume


class OutboxOnly(AppConfig):
    """Installs the outbox for a project whose tasks run in separate processes."""

    name, label, default = "quorate.django", "quorate", False


class Workers(OutboxOnly):
    """Also starts one worker for each queue of each of Quorate's backends in TASKS."""

    default = True

    def ready(self) -> None:
        # `_unstarted` has a pair of a backend and a queue's name for each worker that is still to be started.
        self._lock, self._unstarted = Lock(), []
        self._started: list[consume] = []
        for alias, params in getattr(settings, "TASKS", {}).items():
            from quorate.django.tasks import TaskBackend  # A project without TASKS may lack its dependency.

            if issubclass(backend_class := import_string(params["BACKEND"]), TaskBackend):
                backend = backend_class(alias, params)
                if not backend.queues:
                    raise ImproperlyConfigured(
                        f"list the QUEUES of TASKS[{alias!r}], because each queue needs a worker"
                    )
                self._unstarted += [(backend, queue) for queue in backend.queues]
        request_started.connect(self._start)

    def _start(self, sender: object, **_: object) -> None:
        """Start the workers. This receives `request_started`, whose sender is the class of the request's handler."""
        if not (isinstance(sender, type) and issubclass(sender, WSGIHandler | ASGIHandler)):
            return  # The request comes from Django's test client.
        with self._lock:
            while self._unstarted:
                # The pair is removed only after its start, so the next request tries again if that raises.
                backend, queue = self._unstarted[-1]
                # The tasks must not inherit this request's context, such as its database connection.
                worker = Context().run(backend.worker, queue)
                Context().run(worker.start)
                self._unstarted.pop()
                if not self._started:  # One hook stops all workers, so we install it only for the first.
                    self._stop_with_uvicorn()
                self._started.append(worker)
        request_started.disconnect(self._start)

    def _stop_with_uvicorn(self) -> None:
        """Under uvicorn, let running tasks finish at the end of its shutdown, by wrapping its method `shutdown`.

        There is no official hook, because uvicorn skips Python's exit handlers and Django has no ASGI lifespan.
        """
        # uvicorn's handler for SIGTERM is a method of its server, which is how we find that object.
        server: Any = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
        if "uvicorn" not in sys.modules or not isinstance(server, sys.modules["uvicorn"].Server):
            return
        shutdown = server.shutdown

        async def shutdown_with_workers(*args: object, **kwargs: object) -> None:
            await shutdown(*args, **kwargs)
            if not server.force_exit:  # A second Ctrl-C sets this.
                await asyncio.gather(*(asyncio.to_thread(worker.stop) for worker in self._started))

        server.shutdown = shutdown_with_workers
