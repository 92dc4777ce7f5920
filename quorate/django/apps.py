"""With "quorate.django" in INSTALLED_APPS, a web process starts the workers for its tasks at its first request.

Any earlier moment would also start them in management commands, in tests, and in a parent that only forks workers.
"""

from __future__ import annotations

from contextvars import Context
from threading import Lock

from django.apps import AppConfig
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import request_started
from django.utils.module_loading import import_string


class Workers(AppConfig):
    """Starts one worker for each queue of each of Quorate's backends in TASKS."""

    name, label = "quorate.django", "quorate"

    def ready(self) -> None:
        self._lock, self._unstarted = Lock(), []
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
        if not (isinstance(sender, type) and issubclass(sender, WSGIHandler | ASGIHandler)):
            return  # The request comes from Django's test client.
        with self._lock:
            while self._unstarted:
                backend, queue = self._unstarted[-1]
                # The tasks must not inherit this request's context, such as its database connection.
                worker = Context().run(backend.worker, queue)
                Context().run(worker.start)
                self._unstarted.pop()
        request_started.disconnect(self._start)
