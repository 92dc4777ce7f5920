"""Checks that enough file descriptors are free before several are opened.

libzmq ends the whole process when it finds none for its threads, and leaves a socket half made when it finds none for
the socket's monitor. So call `check_descriptors` before making a context or such a socket.
"""

import os

from transport.errors import QuorateError
from transport.system.descriptors import ZMQ_DESCRIPTORS_FACTOR, open_spare


class DescriptorsError(QuorateError):
    """Too few file descriptors are free."""


def check_descriptors(count: int, purpose: str) -> None:
    """Raise DescriptorsError unless the process can open `count` descriptors at this moment.

    Pass the number that libzmq needs on Linux. It is scaled up on systems where libzmq needs more.
    """
    count *= ZMQ_DESCRIPTORS_FACTOR
    opened: list[int] = []
    try:
        for _ in range(count):
            opened.append(open_spare())
    except OSError as error:
        raise DescriptorsError(
            f"{purpose} needs {count} file descriptors, but there is only room for {len(opened)} ({error.strerror}): "
            "raise the limit (`ulimit -n`), or close other files"
        ) from None
    finally:
        for descriptor in opened:
            os.close(descriptor)
