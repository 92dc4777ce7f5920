"""The deadline of a call, which its client sets with the header `grpc-timeout`, such as `500m` for 500 ms.

`json_limit` ends a call in JSON at its deadline, for json_api.py.  grpc/connection.py does that for gRPC.  Both kinds
of calls use `last_grant_at`, so that a client that is about to give up does not win a lock without ever hearing of it.
"""

import asyncio
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Final

from actors.web.etcd import errors
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.grpc.limits import TIMEOUT_UNITS_S
from transport.util.text import shortened

if TYPE_CHECKING:
    from actors.web.etcd.auth import EtcdCaller

MARGIN_S: Final = 0.1
"""No lock is granted this close to a deadline, because the client's own deadline is earlier than the server's, and the
answer has yet to travel.  For a time-out below one second, the margin is a tenth of the time-out."""

_JSON_TIMEOUT: Final = re.compile(r"([0-9]{1,18})([HMSmun])")
_NO_LIMIT: Final = nullcontext()


def last_grant_at(deadline: float, timeout_s: float) -> float:
    """The time after which a call with this deadline wins no lock and no election."""
    return deadline - min(MARGIN_S, timeout_s / 10)


def json_limit(timeout: str | None, caller: EtcdCaller) -> AbstractContextManager[None]:
    """Ends its `with` block with an EtcdError after a request's `Grpc-Timeout`. As in etcd, 0 means no limit."""
    if not timeout:
        return _NO_LIMIT
    found = _JSON_TIMEOUT.fullmatch(timeout)
    if found is None:
        raise EtcdError(errors.INVALID_ARGUMENT, f"invalid grpc-timeout: {shortened(timeout)}")
    return _limit(int(found[1]) * TIMEOUT_UNITS_S[found[2]], caller) if int(found[1]) else _NO_LIMIT


@contextmanager
def _limit(timeout_s: float, caller: EtcdCaller) -> Iterator[None]:
    """Like `asyncio.timeout`, but for a plain `with`, which is cheaper for the many calls without a deadline."""
    task, is_over = asyncio.current_task(), False
    assert task is not None, "a request has a task"

    def expire() -> None:
        nonlocal is_over
        is_over = task.cancel()

    timer = asyncio.get_running_loop().call_later(timeout_s, expire)
    caller.last_grant_at = last_grant_at(timer.when(), timeout_s)
    try:
        yield
    except asyncio.CancelledError:
        # If the task was also cancelled for another reason, that cancellation has to go on.
        if is_over and task.cancelling() == 1:
            raise EtcdError(*errors.PAST_DEADLINE) from None
        raise
    finally:
        timer.cancel()
        # The `with` block may also have caught the cancellation, or replaced it with another error.
        if is_over:
            task.uncancel()
