"""The limit of open files, and a file in memory.  Windows can import this module, but not use it."""

import atexit
import logging
import os
from contextlib import suppress
from math import inf
from tempfile import mkstemp
from typing import Any, Final

resource: Any = None
with suppress(ImportError):  # Tools that freeze a program find an import statement, but no `import_module`.
    import resource

_OPEN_MAX: Final = 10_240
"""macOS calls its hard limit unlimited, and may yet refuse more than this."""


def open_file_limits() -> tuple[float, float]:
    """The soft and the hard limit of open files, or infinity."""
    soft, hard = (
        inf if limit == resource.RLIM_INFINITY else limit for limit in resource.getrlimit(resource.RLIMIT_NOFILE)
    )
    return soft, hard


def allow_open_files(wanted: int) -> None:
    """Raise the soft limit to `wanted`, or as near as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except ValueError:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, _OPEN_MAX)), hard))


def secret_file(content: bytes) -> str:
    """The path of a file that lasts as long as this process, and is for its user alone.  On Linux it is on no disk."""
    if create := getattr(os, "memfd_create", None):
        descriptor = create("key")
        os.chmod(descriptor, 0o600)
        os.write(descriptor, content)
        return f"/proc/{os.getpid()}/fd/{descriptor}"
    descriptor, path = mkstemp(prefix="quorate-key-")
    atexit.register(_remove, path, os.getpid())
    with open(descriptor, "wb") as file:
        file.write(content)
    logging.getLogger("quorate.events").warning(  # noqa: TID251 - telemetry imports this folder
        "this system has no files in memory, so handlers get their key in %s, which a killed server leaves behind", path
    )
    return path


def _remove(path: str, owner: int) -> None:
    """Remove the file at the exit of the process `owner`, but not at the exit of its forked children."""
    if os.getpid() == owner:
        with suppress(OSError):
            os.unlink(path)
