"""The limit of open files: a server raises its own, and its children get the one that it was started with.

A child must not inherit the high limit, because programs that use select() fail with descriptors above 1,023, and some
programs close every possible descriptor as they start.
"""

from collections.abc import Sequence
from typing import Final

from transport.errors import QuorateError
from transport.system.resources import allow_open_files, open_file_limits

FILES_MIN: Final = 256
"""A server alone has about 40 open files, and needs two more for each link to a server and one for each client."""
FILES_MAX: Final = 65_536

_first_limit: int | None = None
"""The original open-file limit; None unless it was raised."""


def raise_open_files(at_most: int = FILES_MAX) -> None:
    """Allow this process as many open files as the system permits: clients soon use up the usual 1,024."""
    global _first_limit  # noqa: PLW0603 - a process has one limit
    soft, hard = open_file_limits()
    wanted = int(min(hard, at_most))
    if wanted < FILES_MIN:
        raise QuorateError(
            f"this process may have only {wanted} files open, and a server needs {FILES_MIN}: raise the limit (ulimit "
            "-n)"
        )
    if soft < wanted:
        allow_open_files(wanted)
        _first_limit = int(soft)


def with_first_limit(command: Sequence[str]) -> Sequence[str]:
    """Wrap the command to restore the original open-file limit.

    `preexec_fn` would fork the server with all its memory, which holds up the event loop.
    """
    from shutil import which

    if _first_limit is None or which(command[0]) is None:
        return command
    if prlimit := which("prlimit"):
        return [prlimit, f"--nofile={_first_limit}:", "--", *command]
    # A shell is only the second choice, because it drops environment variables with names such as a.b.
    return ["/bin/sh", "-c", f'ulimit -Sn {_first_limit} && exec "$@"', "sh", *command]
