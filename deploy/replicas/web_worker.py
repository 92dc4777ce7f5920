"""uvicorn's worker for gunicorn, with a limit on its wait for open requests at a stop.

Without one, a single stream keeps the lifespan from ending until the worker is killed. gunicorn has no option for it.
"""

import os

from uvicorn_worker import UvicornWorker


class Worker(UvicornWorker):
    """Reads the variable that the `uvicorn` command reads. The default fits the default of QUORATE_GRACE."""

    CONFIG_KWARGS = UvicornWorker.CONFIG_KWARGS | {
        "timeout_graceful_shutdown": int(os.environ.get("UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN", "3"))
    }
