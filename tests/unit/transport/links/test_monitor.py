"""A listener whose every accept fails, so that its monitor's events come as fast as they are read."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock, patch

import pytest
import zmq

from tests.unit.transport.links.harness import Server
from transport.links.listener import Listener

QUEUED_EVENTS = 2_000


@contextmanager
def failing_accepts(listener: Listener) -> Iterator[Mock]:
    """Yields the function that reads an event.  It fails the test in the end, so that an endless loop does not hang."""
    event = [struct.pack("=hi", zmq.EVENT_ACCEPT_FAILED, 0), b""]
    read = Mock(side_effect=[*[event] * (5 * QUEUED_EVENTS), AssertionError("the reading does not end")])
    with patch.object(listener._monitor, "_events", Mock(closed=False, recv_multipart=read)):
        yield read


async def test_a_handshake_reads_the_queued_events_and_goes_on() -> None:
    """Only the event loop can close files, so it must not wait for the failures to end."""
    async with Server() as server:
        (listener,) = server.links._acceptor._listeners.values()
        number = listener.admit_only_own_user()
        with failing_accepts(listener) as read:
            assert number()
        assert read.call_count >= QUEUED_EVENTS


async def test_binding_fails_instead_of_waiting_for_ever() -> None:
    async with Server() as server:
        (listener,) = server.links._acceptor._listeners.values()
        with failing_accepts(listener), pytest.raises(OSError, match="ulimit -n"):
            listener.bind_inside()
