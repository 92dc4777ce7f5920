"""Puts a test in the place of a holder that was paused until its lock had ended."""

from contextlib import contextmanager, suppress
from contextvars import Context
from uuid import uuid4

import pytest

from quorate import LeaseLost
from quorate.held_locks import HeldLock


@contextmanager
def lost_lock(client):
    """The servers have ended the lock, and its holder has not noticed."""
    with pytest.MonkeyPatch.context() as patch, suppress(LeaseLost), client.lock(uuid4().hex) as lock:
        patch.setattr(HeldLock, "check", lambda _: None)
        Context().run(client.kv.delete, lock.key)
        yield lock
